//! `helixflow bench` and NVIDIA's AIPerf report matching results when they send the same kind of load to one cluster at the
//! same time.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::binary;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{TestProcess, stdout_of};
use serde_json::{Value, json};

const RATE: &str = "1.5";
const SECONDS: &str = "90";
const TOKENS: &str = "16";

fn bench(cluster: &TestCluster, seconds: &str) -> Result<Value> {
    let mut command = Command::new(binary()?);
    command.args(["bench", "--json", "--rate", RATE, "--duration", seconds, "--tokens", TOKENS]);
    command.args(["--prompt-words", "50", "--data-dir"]).arg(cluster.data_dir());
    Ok(serde_json::from_str(&stdout_of(command.output()?)?)?)
}

fn start_aiperf(cluster: &TestCluster, prompt_tokens: u64) -> Result<TestProcess> {
    let program = std::env::var_os("HELIXFLOW_TEST_AIPERF").context("use make verify-aiperf")?;
    let api = cluster.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    TestProcess::start(
        Command::new("timeout")
            .arg("400")
            .arg(program)
            .args(["profile", "--endpoint-type", "completions", "--streaming", "--url", &api])
            .args(["--model", "smollm2-135m-instruct", "--tokenizer", "HuggingFaceTB/SmolLM2-135M-Instruct"])
            .args(["--request-rate", RATE, "--benchmark-duration", SECONDS, "--num-dataset-entries", "1000"])
            .args(["--isl", &prompt_tokens.to_string(), "--osl", TOKENS, "--extra-inputs", "ignore_eos:true"])
            // It would look for metrics of GPUs and servers at ports that may belong to others.
            .args(["--no-gpu-telemetry", "--no-server-metrics", "--ui", "none", "--output-artifact-dir"])
            .arg(cluster.data_dir()),
    )
}

/// Returns the median of one of AIPerf's metrics between the ends of its 95 % interval.
fn median(folder: &Path, metric: &str) -> Result<[f64; 3]> {
    let records = std::fs::read_to_string(folder.join("profile_export.jsonl"))?;
    let value = |line| serde_json::from_str::<Value>(line).ok()?["metrics"][metric]["value"].as_f64();
    let mut values: Vec<f64> = records.lines().filter_map(value).collect();
    ensure!(values.len() > 50, "AIPerf has {} values of {metric}", values.len());

    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    let half = (0.98 * (values.len() as f64).sqrt()).ceil() as usize;
    Ok([middle - half, middle, middle + half].map(|index| values[index]))
}

#[test]
#[ignore = "needs AIPerf: make verify-aiperf"]
fn both_see_no_request_fail_and_the_same_times() -> Result<()> {
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
    let trial = bench(&cluster, "8")?;
    let [tokens, requests] = ["prompt_tokens", "requests"].map(|key| trial[key].as_f64().unwrap_or_default());
    let mut aiperf = start_aiperf(&cluster, (tokens / requests).round() as u64)?;

    // It writes this file just before its first request.
    cluster.wait_for("AIPerf to begin", |cluster| cluster.data_dir().join("inputs.json").exists())?;
    let ours = bench(&cluster, SECONDS)?;
    ensure!(aiperf.0.wait()?.success(), "AIPerf failed: see above");

    let theirs: Value =
        serde_json::from_slice(&std::fs::read(cluster.data_dir().join("profile_export_aiperf.json"))?)?;
    assert_eq!((&theirs["error_summary"], &ours["failed"]), (&json!([]), &json!({})));

    let mut agree = true;
    for (figure, metric) in [
        ("first_token_p50", "time_to_first_token"),
        ("per_token_p50", "inter_token_latency"),
        ("completion_p50", "request_latency"),
    ] {
        let ours =
            ["low", "value", "high"].map(|key| ours["figures"][figure][key].as_f64().unwrap_or(f64::NAN));
        let theirs = median(cluster.data_dir(), metric)?;
        println!("{figure} in ms, between the ends of its interval: ours {ours:.1?}, AIPerf {theirs:.1?}");
        agree &= ours[0] <= theirs[2] && theirs[0] <= ours[2];
    }

    ensure!(agree, "the intervals of a figure have nothing in common");
    Ok(())
}
