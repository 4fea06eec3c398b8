//! `helixflow top` on a real pseudo-terminal, created by `script` from util-linux: it draws the cluster, reacts to keys, and
//! restores the terminal however it ends.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test controls a real terminal and a socket in real time"
)]

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use helixflow_tests::binary;
use helixflow_tests::program::{check_refusal, run};
use helixflow_tests::shared_cluster::READ_ONLY_CLUSTER;

/// The time limit for `top` to draw something, or to end.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The escape sequences that enter and leave xterm's alternate screen, and that show the cursor.
const ENTER_SCREEN: &str = "\u{1b}[?1049h";
const LEAVE_SCREEN: &str = "\u{1b}[?1049l";
const SHOW_CURSOR: &str = "\u{1b}[?25h";

/// `top` on a terminal of 80 columns and 24 lines.
struct Terminal {
    script: Child,
    output: Receiver<Vec<u8>>,
    text: String,
}

impl Terminal {
    /// Starts `top` on the shared cluster.
    fn start() -> Result<Self> {
        Self::start_with(&format!(
            "--interval 0.2 --data-dir '{}'",
            READ_ONLY_CLUSTER.get()?.data_dir().display()
        ))
    }

    /// Starts `top` with these options. The shell prints its process id before and its exit code after its output.
    fn start_with(options: &str) -> Result<Self> {
        let top = format!("exec '{}' top {options}", binary()?.display());
        let command =
            format!("stty rows 24 cols 80; sh -c 'echo pid=$$; {}'; echo rc=$?", top.replace('\'', "\""));
        let mut script = Command::new("script")
            .args(["-q", "-f", "-c", &command, "/dev/null"])
            .env("TERM", "xterm-256color")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting `script`")?;

        let mut stdout = script.stdout.take().context("`script` has no standard output")?;
        let (send, output) = channel();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(1..) = stdout.read(&mut bytes).inspect(|read| {
                // Sending fails once the test has ended.
                let _ = send.send(bytes[..*read].to_vec());
            }) {}
        });

        Ok(Self { script, output, text: String::new() })
    }

    /// Reads until the output contains this text.
    fn wait_for(&mut self, expected: &str) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while !self.text.contains(expected) {
            match self.output.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(bytes) => self.text.push_str(&String::from_utf8_lossy(&bytes)),
                Err(RecvTimeoutError::Timeout) => {
                    bail!("no {expected:?} within {TIMEOUT:?} in {:?}", self.text)
                }
                Err(RecvTimeoutError::Disconnected) => bail!("no {expected:?} in {:?}", self.text),
            }
        }

        Ok(())
    }

    fn press(&mut self, keys: &str) -> Result<()> {
        self.script
            .stdin
            .as_mut()
            .context("`script` has no standard input")?
            .write_all(keys.as_bytes())
            .context("pressing keys")
    }

    /// Returns the process id of `top`.
    fn pid(&mut self) -> Result<String> {
        self.wait_for("pid=")?;
        self.wait_for("\n")?;
        let rest = self.text.split("pid=").nth(1).context("no process id")?;
        Ok(rest.chars().take_while(char::is_ascii_digit).collect())
    }

    /// Waits until `top` ends with this exit code, and checks that it restored the terminal.
    fn check_end(mut self, code: &str) -> Result<()> {
        self.wait_for(&format!("rc={code}"))?;
        let after = self.text.rsplit_once(ENTER_SCREEN).context("`top` did not draw")?.1;
        ensure!(after.contains(LEAVE_SCREEN) && after.contains(SHOW_CURSOR), "not restored: {after:?}");
        Ok(())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // `top` ends with its terminal.
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

#[test]
fn top_draws_the_cluster_reacts_to_keys_and_quits() -> Result<()> {
    for quit in ["q", "\u{3}", "\u{1b}"] {
        let mut terminal = Terminal::start()?;
        for text in [ENTER_SCREEN, "leader", "coordinator-1", "node-1", "smollm2-135m-instruct", "h heat"] {
            terminal.wait_for(text)?;
        }

        terminal.press("n")?;
        terminal.wait_for("[n name]")?;
        terminal.press(quit)?;
        terminal.check_end("0")?;
    }

    Ok(())
}

#[test]
fn the_terminal_is_restored_after_a_signal() -> Result<()> {
    let mut terminal = Terminal::start()?;
    terminal.wait_for("node-1")?;
    let pid = terminal.pid()?;
    ensure!(Command::new("kill").args(["-TERM", &pid]).status()?.success(), "no process {pid}");
    terminal.check_end("130")
}

#[test]
fn top_ends_with_an_error_if_the_coordinator_does_not_answer_in_time() -> Result<()> {
    // It accepts connections but never answers.
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let mut terminal = Terminal::start_with(&format!("--endpoint {} --timeout 1", silent.local_addr()?))?;
    terminal.wait_for("rc=1")?;
    ensure!(!terminal.text.contains(ENTER_SCREEN), "`top` drew on the terminal: {:?}", terminal.text);

    let reason = "did not answer in time";
    ensure!(terminal.text.contains(reason), "the error lacks the reason: {:?}", terminal.text);

    Ok(())
}

#[test]
fn without_a_terminal_the_error_of_top_suggests_status() -> Result<()> {
    check_refusal(&run(&["top"])?, 1, &["is not a terminal", "helixflow status"])
}
