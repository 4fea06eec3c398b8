//! `helixflow chaos run` on real processes: it reports passes and failures correctly, and leaves no fault behind when it is
//! killed.
//!
//! `make chaos` runs all shipped experiments.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::program::{TestProcess, check_refusal, run, stderr_of, stdout_of};
use helixflow_tests::{binary, http, python, workspace_root};
use serde_json::{Value, json};

/// Time limit of a wait, on a machine whose cores are all busy.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(50);

fn write(folder: &Path, name: &str, content: impl AsRef<[u8]>) -> Result<String> {
    fs::write(folder.join(name), content)?;
    Ok(folder.join(name).to_string_lossy().into_owned())
}

/// Returns an experiment with these further keys, whose faults begin at once and last this long.
fn experiment(keys: &str, seconds: u32, faults: &[(&str, &str)]) -> String {
    let fault = |(kind, target): &(&str, &str)| {
        format!("[[faults]]\nkind = \"{kind}\"\ntarget = \"{target}\"\nat_s = 0.5\nfor_s = {seconds}\n")
    };
    format!(
        "hypothesis = \"a < b\"\nload = {{ pause_s = 0.1 }}\n{keys}\n{}",
        String::from_iter(faults.iter().map(fault))
    )
}

#[test]
fn what_holds_passes_and_what_does_not_is_aborted_and_fails() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    let output = folder.path().to_string_lossy();
    let model = write(dir, "tiny.gguf", byte_model::gguf_file())?;
    let sound = experiment("bounds = { elections = { min = 1 } }", 4, &[("partition", "leader")]);
    // As an editor on Windows saves it.
    let sound = write(dir, "sound.toml", format!("\u{feff}{}", sound.replace('\n', "\r\n")))?;
    let keys = "cluster = { coordinators = 1, nodes = 1, replicas = 1 }\n\
                bounds = { failed_requests = { max = 0 } }\nabort = { failed_requests = 0 }";
    let alone = write(dir, "alone.toml", experiment(keys, 3600, &[("pause", "node")]))?;
    let ran = run(&[
        "chaos",
        "run",
        &sound,
        &alone,
        "engine-wedged",
        "--runs",
        "1",
        "--model",
        &model,
        "--output",
        &output,
        "--json",
    ])?;
    let results: Value = serde_json::from_slice(&ran.stdout).with_context(|| stderr_of(&ran))?;
    let failures = |index: usize| results[index]["runs"][0]["failures"].as_object().context("failures");
    assert!(failures(0)?.is_empty(), "{:?}", failures(0));
    assert_eq!(Vec::from_iter(failures(1)?.keys()), ["aborted", "failed_requests"]);
    assert_eq!(ran.status.code(), Some(1));

    fs::remove_file(dir.join("report.html"))?;
    assert_eq!(run(&["chaos", "report", &output])?.status.code(), Some(1));
    let page = fs::read_to_string(dir.join("report.html"))?;
    let junit = fs::read_to_string(dir.join("junit.xml"))?;
    assert!(
        page.matches("<svg").count() == 2 && page.contains("a &lt; b") && page.contains("an election begins")
    );
    assert!(junit.contains(r#"tests="3" failures="1" errors="0" skipped="1""#), "{junit}");
    Ok(())
}

/// Returns which of the four faults of the next test the cluster has.
fn faults(cluster: &TestCluster) -> Result<[bool; 4]> {
    let proc =
        |id, file| anyhow::Ok(fs::read_to_string(format!("/proc/{}/{file}", cluster.process(id)?.pid))?);
    let limits = proc("coordinator-1", "limits")?;
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).context("a limit")?;
    let (_, gpus) = http::get(&cluster.process("node-2")?.http.context("an HTTP port")?, "/simulated")?;
    Ok([
        proc("node-1", "status")?.contains("(stopped)"),
        serde_json::from_str::<Value>(&gpus)?[0]["faults"][0] == "fan",
        cluster.data_dir().join("node-2/faults.json").exists(),
        files.trim_start().starts_with("0 "),
    ])
}

#[test]
fn a_running_cluster_is_touched_only_after_a_confirmation_and_keeps_no_fault_of_a_killed_harness()
-> Result<()> {
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    let output = folder.path().to_string_lossy();
    let model = write(dir, "tiny.gguf", byte_model::gguf_file())?;
    let cluster =
        TestCluster::start(&["--coordinators", "1", "--nodes", "2", "--model", &model, "--allow-faults"])?;
    let all = [
        ("pause", "node-1"),
        ("failed-fan", "node-2"),
        ("partition", "node-2"),
        ("no-file-descriptors", "leader"),
    ];
    let file = write(dir, "all.toml", experiment("blast_radius = { processes = 3 }", 3600, &all))?;
    let plan = stdout_of(cluster.run(&["chaos", "run", &file, "--dry-run"])?)?;
    assert!(plan.contains("no-file-descriptors of coordinator-1"), "{plan}");
    let too_wide = write(dir, "wide.toml", experiment("", 1, &all))?;
    for (name, hint) in [
        (&*file, "--yes"),
        (&too_wide, "blast radius is 1"),
        ("certificate-revoked", "cannot be undone"),
        ("region-lost", "region a"),
    ] {
        check_refusal(&cluster.run(&["chaos", "run", name, "--output", &output])?, 1, &[hint])?;
    }
    assert_eq!(faults(&cluster)?, [false; 4]);

    let mut command = Command::new(binary()?);
    command.args(["chaos", "run", &file, "--yes", "--output", &output, "--data-dir"]).arg(cluster.data_dir());
    let harness = TestProcess::start(command.stderr(Stdio::null()))?;
    cluster.wait_for("all faults", |cluster| faults(cluster).is_ok_and(|faults| faults == [true; 4]))?;
    drop(harness);
    cluster.wait_for("their end", |cluster| faults(cluster).is_ok_and(|faults| faults == [false; 4]))?;
    let tenants = |cluster: &TestCluster| stdout_of(cluster.run(&["tenant", "list", "--json"])?);
    cluster.wait_for("the tenant's removal", |cluster| {
        tenants(cluster).is_ok_and(|all| !all.contains("helixflow-chaos"))
    })?;
    let next = write(dir, "next.toml", experiment("", 1, &[("stuck-sensor", "node")]))?;
    stdout_of(cluster.run(&["chaos", "run", &next, "--yes", "--output", &output])?).map(drop)
}

/// Writes a model and an engine for it, which notes its process id. Returns their files.
fn model_and_engine(folder: &Path) -> Result<[String; 2]> {
    let script = workspace_root().join("tests/scripts/stand_in_engine.py");
    let shell = r#"echo $$ > "$3/engine.pid" && exec "$0" "$@""#;
    let command = json!(["sh", "-c", shell, python()?, script, "{port}", folder]);
    let engine =
        json!({ "name": "stand-in", "dialect": "completions", "command": command, "models": ["bytes"] });
    let engine = write(folder, "engine.toml", toml::to_string(&json!({ "engines": [engine] }))?)?;
    Ok([write(folder, "bytes.gguf", byte_model::gguf_file())?, engine])
}

fn is_stopped(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains("(stopped)"))
}

/// Kills a harness with these further arguments while it wedges the engine in this folder. Returns the engine's process id.
fn kill_while_wedged(folder: &Path, arguments: &[&str]) -> Result<u32> {
    let keys = "cluster = { coordinators = 1, nodes = 1, replicas = 1 }";
    let file = write(folder, "wedge.toml", experiment(keys, 3600, &[("wedged-engine", "node")]))?;
    let mut command = Command::new(binary()?);
    command.args(["chaos", "run", &file, "--output"]).arg(folder).args(arguments);

    let _harness = TestProcess::start(&mut command)?;
    let engine = || fs::read_to_string(folder.join("engine.pid")).ok()?.trim().parse::<u32>().ok();
    wait_until("a wedged engine", || engine().is_some_and(is_stopped))?;
    engine().context("the engine's process id")
}

fn wait_until(what: &str, holds: impl Fn() -> bool) -> Result<()> {
    let began = Instant::now();
    while !holds() {
        anyhow::ensure!(began.elapsed() < TIMEOUT, "waited {TIMEOUT:?} for {what}");
        std::thread::sleep(POLL);
    }
    Ok(())
}

#[test]
fn the_wedged_engine_of_a_running_cluster_goes_on_when_the_harness_is_killed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [model, engine] = model_and_engine(folder.path())?;
    let cluster =
        TestCluster::start(&["--coordinators", "1", "--nodes", "1", "--model", &model, "--engine", &engine])?;
    let pid =
        kill_while_wedged(folder.path(), &["--yes", "--data-dir", &cluster.data_dir().to_string_lossy()])?;
    wait_until("the end of the fault", || !is_stopped(pid))?;
    stdout_of(cluster.run(&["generate", "a", "--max-tokens", "2"])?)?;
    assert!(is_alive(pid), "the guard lets it go on before its node replaces it");

    Ok(())
}

#[test]
fn the_wedged_engine_of_its_own_cluster_ends_with_a_killed_harness() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [model, engine] = model_and_engine(folder.path())?;
    let pid = kill_while_wedged(folder.path(), &["--model", &model, "--engine", &engine])?;
    wait_until("the engine's end", || !is_alive(pid))
}

#[test]
fn a_wrong_experiment_is_refused_with_what_to_write() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let valid = experiment("", 1, &[("pause", "node")]);
    for (text, hint) in [
        (valid.replace("\"pause\"", "\"freeze\""), "`pause`"),
        (valid.replace("\"node\"", "\"gpu\""), "region:NAME"),
        (valid.replace("for_s = 1", "for_s = nan"), "faults.for_s"),
        (valid.replace("for_s = 1", ""), "faults.for_s"),
        (valid.replace("for_s", "during"), "unknown field `during`"),
        (format!("bounds = {{ errors = {{ max = 0 }} }}\n{valid}"), "failed_requests"),
        (format!("bounds = {{ elections = 0 }}\n{valid}"), "{ max = 0 }"),
        (format!("bounds = {{ elections = {{ min = 2, max = 1 }} }}\n{valid}"), "in this order"),
        (String::new(), "hypothesis"),
        (valid.replace("\"node\"", "\"node-9\""), "node-3"),
        (valid.replace("\"node\"", "\"nodes\""), "blast radius is 1"),
    ] {
        check_refusal(
            &run(&["chaos", "run", &write(folder.path(), "wrong.toml", text)?, "--dry-run"])?,
            1,
            &[hint],
        )?;
    }

    check_refusal(&run(&["chaos", "run", "node-kiled"])?, 1, &["helixflow chaos list"])
}

#[test]
fn a_baseline_is_not_overwritten_and_what_it_lacks_is_named() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let output = folder.path().to_string_lossy();
    let baseline = write(folder.path(), "baseline.toml", "")?;
    write(folder.path(), "results.json", "[]")?;
    check_refusal(&run(&["chaos", "report", &output, "--baseline", &baseline])?, 1, &["overwrite"])?;

    let dry_run = ["chaos", "run", "node-killed", "--dry-run", "--baseline", &baseline];
    check_refusal(&run(&[&dry_run[..], &["--output", &output]].concat())?, 1, &["overwrite"])?;
    let elsewhere = run(&dry_run)?;
    assert!(
        elsewhere.status.success() && stderr_of(&elsewhere).contains("node-killed is not in"),
        "{elsewhere:?}"
    );

    Ok(())
}
