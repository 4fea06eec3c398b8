//! The commands of `docs/start/tutorial.md` run as they are written, and print what it shows, on a machine with stand-ins for the driver,
//! Docker, systemd, the hub and vLLM.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TIMEOUT;
use helixflow_tests::families::families;
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::stdout_of;
use helixflow_tests::stand_in_hub::{HubFile, StandInHub, TOKEN};
use helixflow_tests::{binary, python, stand_in_facts, workspace_root};
use serde_json::json;

use crate::models_are_served_by_their_names::repository;

const MODEL: &str = "MiniMaxAI/MiniMax-M2.5";
const TEST: &str = "the_tutorial_works_as_written::from_a_bare_machine_to_an_answer";
/// The variable that names the machine's folder when the test runs again inside it.
const MACHINE: &str = "HELIXFLOW_TEST_MACHINE";
const GPU_BYTES: u64 = 81_559 << 20;

/// Returns each command of the page's `console` blocks with the output that is shown for it.
fn steps(page: &str) -> Vec<(String, String)> {
    let blocks = page.split("```console\n").skip(1).filter_map(|block| block.split("```").next());
    let step = |text: &str| {
        let end = text
            .match_indices('\n')
            .map(|(at, _)| at)
            .find(|at| !text[..*at].ends_with('\\'))
            .unwrap_or(text.len());
        (text[..end].trim_start_matches("$ ").to_owned(), text[end..].to_owned())
    };
    blocks.flat_map(|block| block.split("\n$ ")).map(step).collect()
}

/// Returns whether the output has the shown lines in their order. An ellipsis stands for any text.
pub(crate) fn shows(output: &str, shown: &str) -> bool {
    let plain = |text: &str| text.replace(char::is_whitespace, "");
    let output = plain(output);
    shown
        .split(['\n', '…'])
        .map(plain)
        .try_fold(output.as_str(), |rest, part| Some(rest.split_once(&part)?.1))
        .is_some()
}

/// Gives the machine eight H100s, of which a foreign process fills this many.
fn set_gpus(folder: &Path, occupied: u64) -> Result<()> {
    let gpu = |index| json!({ "uuid": format!("GPU-{index}"), "name": "NVIDIA H100 80GB HBM3", "total": GPU_BYTES, "used": if index < occupied { 60_u64 << 30 } else { 0 }, "reasons": 0, "busy": 0 });
    fs::write(folder.join("next.json"), json!({ "gpus": (0..8).map(gpu).collect::<Vec<_>>() }).to_string())?;
    Ok(fs::rename(folder.join("next.json"), folder.join("nvml.json"))?)
}

/// An admin's shell, which keeps its variables between commands.
struct Shell {
    folder: PathBuf,
    hub: String,
}

impl Shell {
    /// Runs a command until it prints what is shown. Only one that changes nothing is repeated.
    fn run(&self, command: &str, shown: &str) -> Result<()> {
        let script = format!(
            "[ -e variables ] && . ./variables; set -e; exec 2>&1\n{}\nexport -p > variables",
            command.replace("hf_...", TOKEN)
        );

        let began = Instant::now();
        let is_repeated = command.starts_with("helixflow status");
        loop {
            let mut shell = Command::new("bash");
            let path = format!("{}:{}", binary()?.with_file_name("").display(), std::env::var("PATH")?);
            shell
                .args(["-c", &script])
                .current_dir(&self.folder)
                .env("PATH", path)
                .env("HF_ENDPOINT", &self.hub);

            let output = shell
                .env("HELIXFLOW_NVML_LIBRARY", nvml_stub()?)
                .env("HELIXFLOW_NVML_STUB", self.folder.join("nvml.json"))
                .output()?;
            let text = String::from_utf8_lossy(&output.stdout);
            if output.status.success() && shows(&text, shown) {
                return Ok(());
            }

            let log = || fs::read_to_string(self.folder.join("node.log")).unwrap_or_default();
            ensure!(
                is_repeated && began.elapsed() < TIMEOUT,
                "`{command}` printed\n{text}\ninstead of{shown}\n{}",
                log()
            );

            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

fn follow_the_page(folder: PathBuf) -> Result<()> {
    let hub = StandInHub::start()?;
    let mut model = families().into_iter().find(|family| family.repo == MODEL).context(MODEL)?;
    hub.publish(MODEL, repository(&model));
    hub.state().gated.push(MODEL.to_owned());
    set_gpus(&folder, 0)?;
    stand_in_facts::install(&folder, "0.36.0", &[("MiniMaxM2ForCausalLM", "minimax_m2")], "")?;

    let shell = Shell { folder, hub: hub.endpoint.clone() };
    let steps = steps(&fs::read_to_string(workspace_root().join("docs/start/tutorial.md"))?);
    ensure!(steps.len() >= 10, "{steps:?}");

    for (command, shown) in &steps {
        shell.run(command, shown)?;

        // The dry run has seen the real size, which the download cannot have.
        if command.contains("--dry-run") {
            model.weight_files.iter_mut().for_each(|(_, size)| *size = 1024);

            let whole = |(path, file): (String, HubFile)| {
                let size = file.size as usize;
                (
                    path,
                    HubFile::from(
                        file.start
                            .iter()
                            .copied()
                            .chain(std::iter::repeat(0))
                            .take(size)
                            .collect::<Vec<u8>>(),
                    ),
                )
            };
            hub.publish(MODEL, repository(&model).into_iter().map(whole));
        }
    }

    let started = fs::read_to_string(shell.folder.join("docker.log"))?;
    ensure!(
        started.contains("--gpus=\"device=GPU-0")
            && !started.contains("GPU-7")
            && started.contains("vllm/vllm-openai"),
        "{started}"
    );

    let questions = fs::read_to_string(shell.folder.join("questions.log"))?;
    let has_gpu: Vec<bool> = questions.lines().map(|line| line.contains("--gpus=")).collect();
    ensure!(has_gpu == [false, true], "the node asks once, and `check` on a GPU: {questions}");
    ensure!(started.contains("--enable-prompt-token-ids"), "{started}");

    a_second_machine_joins_and_an_occupied_gpu_is_left_alone(&shell)
}

fn a_second_machine_joins_and_an_occupied_gpu_is_left_alone(shell: &Shell) -> Result<()> {
    let join = "helixflow join gpu-1:7100 --token $(helixflow token create --role node) --region default --dir second";
    shell.run(
        &format!(
            "{join} --engine sglang --label pool=agents,rack=2 --weights-dir disk; cat second/node.toml"
        ),
        "engines = [\"sglang\"]…/disk\"…hf-token…pool = \"agents\"",
    )?;

    shell.run("stat -c %A second/hf-token /etc/helixflow/hf-token", "-rw-------\n-rw-------")?;
    set_gpus(&shell.folder, 8)?;
    shell.run("helixflow status", "GPU 7: …no-new-shards, another process fills its memory")?;
    shell.run(&format!("helixflow model add {MODEL} --name other --dry-run"), "no node has a free GPU")
}

#[test]
fn from_a_bare_machine_to_an_answer() -> Result<()> {
    if let Some(folder) = std::env::var_os(MACHINE) {
        return follow_the_page(folder.into());
    }

    if !Command::new("unshare")
        .args(["--map-root-user", "--mount", "--net", "true"])
        .status()
        .is_ok_and(|status| status.success())
    {
        eprintln!("skipped: this user cannot create namespaces");
        return Ok(());
    }

    let folder = tempfile::tempdir()?;
    let mut machine = Command::new(workspace_root().join("tests/scripts/stand_in_machine.sh"));
    machine.arg(folder.path()).arg(python()?).arg(std::env::current_exe()?).args([
        "--exact",
        TEST,
        "--nocapture",
    ]);

    let output = stdout_of(
        machine.env(MACHINE, folder.path()).env("HELIXFLOW_TEST_NVML_STUB", nvml_stub()?).output()?,
    )?;
    ensure!(output.contains("1 passed"), "the test did not run in its machine");

    Ok(())
}
