//! A node with `read_only_gpus` makes no call that changes a GPU, and records the limits that it would have set.
//!
//! The GPU comes from the NVML stub library, which logs each such call; the processes and their files are real.
#![expect(clippy::disallowed_methods, reason = "a test of real processes writes real files")]

use std::fs;
use std::path::Path;

use anyhow::Result;
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::gpu_recording::Recording;
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::stdout_of;
use serde_json::{Value, json};
use tempfile::TempDir;

/// The degrees that a GPU has left until its firmware throttles it.
const COOL: u32 = 45;
const HOT: u32 = 0;

/// Lets the stub show one busy GPU that draws 600 W.
fn set_gpu(folder: &Path, margin: u32) -> Result<()> {
    let gpu = json!({
        "uuid": "GPU-0", "used": 0, "busy": 100, "clock1": 1980, "reasons": 0,
        "power": 600_000, "power_instant": 600_000, "temperature0": 87 - margin, "margin": margin,
    });

    // By rename, since the driver process may read the script at any moment.
    fs::write(folder.join("next.json"), json!({ "gpus": [gpu] }).to_string())?;
    Ok(fs::rename(folder.join("next.json"), folder.join("nvml.json"))?)
}

fn start(folder: &Path, data_dir: TempDir, further_options: &[&str]) -> Result<TestCluster> {
    let model = write_tiny_model(folder)?;
    let options = [&["--coordinators=1", "--nodes=1", "--model", &model], further_options].concat();

    let library = nvml_stub()?.display().to_string();
    let script = folder.join("nvml.json").display().to_string();
    let variables = [("HELIXFLOW_NVML_LIBRARY", library.as_str()), ("HELIXFLOW_NVML_STUB", script.as_str())];

    TestCluster::start_in(data_dir, &options, &variables)
}

/// Returns the stub's log of the calls that change a setting.
fn changes(folder: &Path) -> String {
    fs::read_to_string(folder.join("nvml.log")).unwrap_or_default()
}

fn wait_for_gpu(cluster: &TestCluster, what: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    cluster.wait_for_some(what, |cluster| {
        let gpu = cluster.status().ok()?["nodes"][0]["boards"][0].clone();
        holds(&gpu).then_some(gpu)
    })
}

fn wait_for_withheld_limit(cluster: &TestCluster) -> Result<Value> {
    wait_for_gpu(cluster, "a withheld limit", |gpu| gpu["withheld_clock_mhz"].is_u64())
}

#[test]
fn heat_changes_no_setting() -> Result<()> {
    let folder = tempfile::tempdir()?;
    set_gpu(folder.path(), COOL)?;
    let cluster = start(folder.path(), new_data_dir()?, &["--read-only-gpus"])?;

    set_gpu(folder.path(), HOT)?;
    let gpu = wait_for_withheld_limit(&cluster)?;
    assert_eq!(gpu["clock_control"], "monitor-only");
    assert_eq!(gpu["target_clock_mhz"], Value::Null);

    let status = stdout_of(cluster.run(&["status"])?)?;
    assert!(status.contains("would be limited to"), "{status}");

    let recording = Recording::of_first_node(&cluster, "GPU-0")?;
    let decisions = recording.decisions();
    assert!(decisions.iter().any(|decision| decision.withheld_clock.is_some()), "{decisions:?}");
    assert_eq!(recording.replay(), decisions);

    cluster.stop()?;
    assert_eq!(changes(folder.path()), "");
    Ok(())
}

#[test]
fn a_power_budget_changes_no_setting_until_the_option_is_turned_off() -> Result<()> {
    let folder = tempfile::tempdir()?;
    set_gpu(folder.path(), COOL)?;
    let cluster = start(folder.path(), new_data_dir()?, &["--read-only-gpus"])?;

    let cool = wait_for_gpu(&cluster, "a monitored GPU", |gpu| gpu["clock_control"] == "monitor-only")?;
    assert_eq!(cool["withheld_clock_mhz"], Value::Null);

    stdout_of(cluster.run(&["power", "set", "local", "400W"])?)?;
    wait_for_withheld_limit(&cluster)?;

    // A start without the option must not fall back to changing the GPU.
    let (_, data_dir) = cluster.stop()?;
    let cluster = start(folder.path(), data_dir, &[])?;
    wait_for_withheld_limit(&cluster)?;

    let (_, data_dir) = cluster.stop()?;
    assert_eq!(changes(folder.path()), "");

    let cluster = start(folder.path(), data_dir, &["--read-only-gpus=false"])?;
    cluster.wait_for("a locked clock", |_| changes(folder.path()).contains("nvmlDeviceSetGpuLockedClocks"))
}
