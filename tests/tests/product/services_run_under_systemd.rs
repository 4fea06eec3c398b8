//! The systemd units are valid, and the daemons implement systemd's protocol against a mock: readiness, watchdog, stopping,
//! credentials and socket activation.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test plays the part of systemd for real processes"
)]

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::free_ports;
use helixflow_tests::program::{TestProcess, check_refusal, run, run_with, stdout_of};
use helixflow_tests::{binary, tool};

/// The most exposure of the coordinator's unit that `systemd-analyze security` may find.
const MAX_EXPOSURE: &str = "20";

/// Installs both services into a folder.
fn install(root: &str) -> Result<()> {
    for service in ["coordinator", "node"] {
        stdout_of(run(&["install", service, "--root", root])?)?;
    }
    Ok(())
}

fn analyze(arguments: &[&str]) -> Result<std::process::Output> {
    Ok(Command::new(tool("systemd-analyze")?).args(arguments).output()?)
}

#[test]
fn needrestart_leaves_the_services_alone() -> Result<()> {
    let root = tempfile::tempdir()?;
    install(root.path().to_str().context("a path")?)?;

    // needrestart evaluates its configuration as Perl, and skips each unit for which a matching pattern has the value 0.
    let config = std::fs::read_to_string(root.path().join("etc/needrestart/conf.d/helixflow-services.conf"))?;
    let print_skipped = r#"
        %rules = %{$nrconf{override_rc}};
        print join " ", grep { $unit = $_; grep { $unit =~ $_ && !$rules{$_} } keys %rules } @ARGV
    "#;

    let units = ["ssh.service", "helixflow-coordinator.service", "helixflow-node.service"];
    let skipped =
        stdout_of(Command::new("perl").args(["-e", &(config + print_skipped)]).args(units).output()?)?;
    assert_eq!(skipped, "helixflow-coordinator.service helixflow-node.service");
    Ok(())
}

#[test]
fn the_units_are_sound_and_the_coordinator_is_confined() -> Result<()> {
    let root = tempfile::tempdir()?;
    let path = root.path().to_str().context("a path")?;
    install(path)?;
    let units = root.path().join("etc/systemd/system");

    // The units start the installed binary, which this machine does not have.
    let installed = format!("={path}/usr/local/bin/helixflow ");
    for entry in std::fs::read_dir(&units)? {
        let unit = entry?.path();
        let text = std::fs::read_to_string(&unit)?;
        ensure!(!text.contains("=helixflow "), "{} names no path", unit.display());
        std::fs::write(&unit, text.replace("=/usr/local/bin/helixflow ", &installed))?;
    }

    for unit in [
        "helixflow-coordinator.service",
        "helixflow-coordinator.socket",
        "helixflow-engines.service",
        "helixflow-node.service",
        "helixflow.target",
    ] {
        let found = analyze(&["verify", "--man=no", units.join(unit).to_str().context("a path")?])?;
        // It also names what is wrong with other units of this machine.
        ensure!(
            !String::from_utf8_lossy(&found.stderr).contains("helixflow"),
            "{unit}: {}",
            String::from_utf8_lossy(&found.stderr)
        );
    }

    let unit = units.join("helixflow-coordinator.service");
    let threshold = format!("--threshold={MAX_EXPOSURE}");
    let security = analyze(&["security", "--offline=true", &threshold, unit.to_str().context("a path")?])?;
    ensure!(security.status.success(), "{}", String::from_utf8_lossy(&security.stdout));

    for service in ["coordinator", "node"] {
        stdout_of(run(&["uninstall", service, "--root", path])?)?;
    }

    check_refusal(&run(&["uninstall", "node", "--root", path])?, 1, &["nothing to remove"])?;

    let left = Command::new("find").arg(path).args(["-type", "f"]).output()?;
    ensure!(left.stdout.is_empty(), "left behind: {}", String::from_utf8_lossy(&left.stdout));

    Ok(())
}

/// A daemon that a stand-in for systemd has started.
struct Service {
    process: TestProcess,
    messages: UnixDatagram,
}

impl Service {
    /// Starts a coordinator as systemd does: with its configuration as a credential, and with an open port.
    fn start(folder: &Path, port: &TcpListener) -> Result<Self> {
        let socket = folder.join("notify");
        let messages = UnixDatagram::bind(&socket)?;
        messages.set_read_timeout(Some(Duration::from_secs(60)))?;

        // Only a shell can give a process a socket of this number and its own process id.
        let script = "exec 3<&\"$1\" && shift && LISTEN_PID=$$ LISTEN_FDS=1 exec \"$@\"";
        rustix::io::fcntl_setfd(port, rustix::io::FdFlags::empty())?;

        let mut command = Command::new("bash");
        command.args(["-c", script, "bash", &port.as_raw_fd().to_string()]).arg(binary()?);
        command.args(["coordinator", "run", "--config"]).arg(folder.join("coordinator.toml"));
        command.env("NOTIFY_SOCKET", &socket).env("WATCHDOG_USEC", "600000");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { process: TestProcess::start(&mut command)?, messages })
    }

    fn message(&self) -> Result<String> {
        let mut buffer = [0; 256];
        let length = self.messages.recv(&mut buffer).context("no message in time")?;
        Ok(String::from_utf8_lossy(&buffer[..length]).trim().to_owned())
    }

    fn signal(&self, name: &str) -> Result<()> {
        let sent = Command::new("kill").args([name, &self.process.0.id().to_string()]).status()?;
        ensure!(sent.success(), "the signal was not sent");
        Ok(())
    }
}

#[test]
fn a_coordinator_tells_when_it_is_ready_makes_progress_and_stops() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let dir = folder.path().to_string_lossy().into_owned();
    let port = free_ports()?;
    let port_text = port.to_string();
    let init = ["init", "--region", "eu-1", "--dir", &dir, "--advertise", "127.0.0.1", "--port", &port_text];
    stdout_of(run_with(&init, "", &[("HOME", &dir), ("XDG_CONFIG_HOME", "")])?)?;

    let listener = TcpListener::bind(("0.0.0.0", port))?;
    let mut service = Service::start(folder.path(), &listener)?;
    assert_eq!(service.message()?, "READY=1");

    // The process accepts on the socket that was open before it began.
    let mut connection = TcpStream::connect(("127.0.0.1", port))?;
    connection.set_read_timeout(Some(Duration::from_secs(30)))?;
    std::io::Write::write_all(&mut connection, b"GET / HTTP/1.1\r\n\r\n")?;
    let mut answer = [0; 1];
    ensure!(connection.read(&mut answer).is_ok(), "the inherited port is not served");

    for _ in 0..3 {
        assert_eq!(service.message()?, "WATCHDOG=1");
    }

    service.signal("-TERM")?;

    // The default drain timeout, and two minutes.
    while service.message()? != "STOPPING=1\nEXTEND_TIMEOUT_USEC=720000000" {}

    ensure!(service.process.0.wait()?.success(), "it did not end well");
    Ok(())
}

#[test]
fn the_installation_can_be_seen_before_it_is_made() -> Result<()> {
    let shown = stdout_of(run(&["install", "coordinator", "--dry-run"])?)?;
    for part in
        ["write  /usr/local/bin/helixflow", "helixflow-coordinator.service", "run    systemctl daemon-reload"]
    {
        ensure!(shown.contains(part), "{part} is missing: {shown}");
    }

    Ok(())
}
