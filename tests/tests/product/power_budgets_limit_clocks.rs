//! A power budget reaches the clocks through NVML, and holds after a restart without coordinators.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::Path;

use anyhow::Result;
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::{python, workspace_root};
use serde_json::json;

const FULL_CLOCK: u32 = 1980;

/// Returns the clocks of both GPUs after the calls in a log of the stub.
fn clocks(log: &Path) -> [u32; 2] {
    let log = fs::read_to_string(log).unwrap_or_default();
    ["GPU-0", "GPU-1"].map(|gpu| {
        let last = log.lines().rfind(|line| line.contains(gpu));
        last.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or(FULL_CLOCK)
    })
}

/// Lets two unequal, busy GPUs follow their clock limits. Returns their draw.
fn follow_clocks(folder: &Path) -> Result<u32> {
    let clocks = clocks(&folder.join("nvml.log"));
    let watts = [80 + clocks[0] / 4, 80 + clocks[1] / 5];
    let gpus = [0, 1].map(|gpu| {
        let power = watts[gpu] * 1000;
        json!({ "uuid": format!("GPU-{gpu}"), "used": 0, "busy": 100, "clock": clocks[gpu], "power": power, "power_instant": power })
    });
    fs::write(folder.join("next.json"), json!({ "gpus": gpus }).to_string())?;
    fs::rename(folder.join("next.json"), folder.join("nvml.json"))?;
    Ok(watts.iter().sum())
}

/// Starts a node whose engine takes both GPUs, and copies the stub's log to `at-start.log` as it starts.
fn start(folder: &Path) -> Result<TestCluster> {
    follow_clocks(folder)?;
    let script = workspace_root().join("tests/scripts/stand_in_roles.py");
    let copy = r#"cp "$0/nvml.log" "$0/copy" && mv "$0/copy" "$0/at-start.log"; exec "$@""#;
    let command = json!(["sh", "-c", copy, folder, python()?, "-B", script, "{port}", folder, "8", "vllm"]);

    let engine = folder.join("engine.toml");
    let model = write_tiny_model(folder)?;
    fs::write(
        &engine,
        toml::to_string(&json!({ "engines": [{ "name": "vllm", "dialect": "vllm", "command": command }] }))?,
    )?;

    let [library, script, engine] =
        [nvml_stub()?, folder.join("nvml.json"), engine].map(|path| path.display().to_string());
    let options = ["--coordinators=1", "--nodes=1", "--model", &model, "--engine", &engine];
    let cluster = TestCluster::start_in(
        new_data_dir()?,
        &options,
        &[("HELIXFLOW_NVML_LIBRARY", &library), ("HELIXFLOW_NVML_STUB", &script)],
    )?;

    let file = json!({ "deployments": { "m": { "model": model, "engine": "vllm", "gpus": 2 } } });
    stdout_of(cluster.run_with_input(&["apply", "-f", "-", "--prune", "--wait"], &file.to_string())?)?;
    Ok(cluster)
}

#[test]
fn the_budget_of_a_file_holds_for_the_models_of_that_file() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = start(folder.path())?;
    let region = cluster.status()?["nodes"][0]["region"].as_str().unwrap_or_default().to_owned();
    stdout_of(cluster.run(&["model", "remove", "m"])?)?;

    let keys =
        json!({ "model": folder.path().join("tiny.gguf"), "engine": "vllm", "gpus": 1, "replicas": 2 });
    let file = json!({ "deployments": { "n": keys }, "power_budgets": { region: "100W" } }).to_string();
    let plan = stdout_of(cluster.run_with_input(&["apply", "-f", "-", "--dry-run"], &file)?)?;
    assert!(!plan.contains("place n "), "{plan}");
    assert!(!cluster.run_with_input(&["apply", "-f", "-", "--wait"], &file)?.status.success());
    assert_eq!(cluster.status()?["models"][0]["replicas"], json!([]));

    Ok(())
}

#[test]
fn a_budget_holds_the_gpus_of_a_replica_at_one_clock_and_outlasts_a_restart() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = start(folder.path())?;
    let log = folder.path().join("nvml.log");
    let region = cluster.status()?["nodes"][0]["region"].as_str().unwrap_or_default().to_owned();
    let settle = |watts: std::ops::Range<u32>| {
        cluster.wait_for(&format!("a draw of {watts:?} W at one clock"), |_| {
            follow_clocks(folder.path()).is_ok_and(|draw| watts.contains(&draw))
                && matches!(clocks(&log), [one, other] if one == other)
        })
    };
    check_refusal(&cluster.run(&["power", "set", "elsewhere", "1kW"])?, 1, &["has no node"])?;
    let apply = |budgets: &str| {
        cluster.run_with_input(
            &["apply", "-f", "-"],
            &format!("deployments: {{}}\npower_budgets:\n  {budgets}\n"),
        )
    };
    check_refusal(&apply("a: much")?, 1, &[":3: power_budgets.a", "12.5kW"])?;
    stdout_of(apply(&format!("{region}: 0.7 kW"))?)?;
    check_refusal(&apply("elsewhere: 1kW")?, 1, &[":3: power_budgets.elsewhere", "has no node"])?;
    let refused = format!("deployments: {{m: {{fallback: absent}}}}\npower_budgets: {{{region}: 1kW}}");
    assert!(!cluster.run_with_input(&["apply", "-f", "-"], &refused)?.status.success());
    settle(630..700)?;
    assert_eq!(cluster.json(&["export", "--json"])?["power_budgets"], json!({ &region: 700 }));
    assert!(stdout_of(cluster.run(&["status"])?)?.contains("of 700 W"));

    let at_start = folder.path().join("at-start.log");
    cluster.wait_for("the saved share", |_| cluster.data_dir().join("node-1/power.json").exists())?;

    // The engine outlives its node, so the limits must never be lifted.
    let earlier_calls = fs::read_to_string(&log)?.len();
    cluster.restart("node-1")?;
    settle(630..700)?;

    let later_calls = fs::read_to_string(&log)?.split_off(earlier_calls);
    assert!(!later_calls.to_lowercase().contains("reset"), "{later_calls}");

    cluster.freeze("coordinator-1", true)?;
    cluster.hold_restarts(true)?;
    cluster.kill_with_engines("node-1")?;
    drop(fs::remove_file(&at_start));
    fs::write(&log, "")?;
    cluster.hold_restarts(false)?;
    cluster.wait_for("the engine's start", |_| at_start.exists())?;
    assert!(clocks(&at_start).iter().all(|clock| *clock < 1600), "{}", fs::read_to_string(at_start)?);
    cluster.freeze("coordinator-1", false)?;

    stdout_of(cluster.run(&["power", "set", &region, "100"])?)?;
    cluster.wait_for("a warning", |_| {
        cluster.status().is_ok_and(|status| status["warnings"].to_string().contains("cannot be met, since"))
    })?;
    stdout_of(cluster.run(&["power", "remove", &region])?)?;
    settle(1051..1052)?;
    cluster.configure("node-1", "power_limit_watts = 500")?;
    settle(450..500)
}
