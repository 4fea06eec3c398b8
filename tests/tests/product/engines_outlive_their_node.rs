//! A node that crashes or is restarted adopts its engines, and nothing is left behind when it stays away.
//!
//! The engine is the stand-in. `make verify-vllm` and `make verify-containers` do the same with real vLLM and real Docker.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster, is_alive};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{check_refusal, run, stdout_of};
use helixflow_tests::sse::EventStream;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::tiny_repository::tiny_adapter;
use serde::Serialize;
use serde_json::{Value, json};

use crate::idle_models_return_quickly::wait_for_sleepers;

const TOKENS: usize = 30;

fn start(nodes: &str) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    setup.set_engines(&[json!({
        "extends": "vllm",
        "command": setup.stand_in("stand_in_engine.py", &["8", "vllm", "--enable-prompt-tokens-details"])?,
        "models": [TINY_MODEL],
        "environment": { "LEVEL": "one" },
    })])?;

    setup.start(&["--coordinators=1", nodes, "--gpus=2", "--allow-faults"])
}

/// Returns the engines that run, each by the id of its worker.
fn engines(fleet: &Fleet) -> BTreeSet<u32> {
    fleet.notes("worker-").iter().flat_map(|pid| pid.parse()).filter(|pid| is_alive(*pid)).collect()
}

fn ask(fleet: &Fleet, model: &str, prompt: impl Serialize) -> Result<Value> {
    let (status, answer) =
        fleet.complete(&json!({ "model": model, "prompt": prompt, "max_tokens": TOKENS }))?;
    ensure!(status == 200, "{status} {answer}");

    Ok(answer)
}

fn output_of(cluster: &TestCluster, command: &str) -> String {
    cluster.run(&[command]).and_then(stdout_of).unwrap_or_default()
}

fn edit_config(fleet: &Fleet, edit: impl Fn(String) -> String) -> Result<()> {
    let path = fleet.cluster.data_dir().join("node-1/config.toml");
    Ok(fs::write(&path, edit(fs::read_to_string(&path)?))?)
}

/// Streams an answer, in whose middle `fault` hits its node. Returns the last event.
pub(crate) fn stream_through(
    cluster: &TestCluster,
    mut request: Value,
    fault: impl Fn(&str) -> Result<()>,
) -> Result<Value> {
    request["max_tokens"] = json!(TOKENS);
    request["ignore_eos"] = json!(true);
    request["stream"] = json!(true);
    request["stream_options"] = json!({ "include_usage": true });

    let held = HeldStreams::after(cluster, 3)?;
    let mut stream = EventStream::open(cluster, "/v1/completions", &request, &[])?;
    stream.next_event()?;

    let node = cluster.process(&held.node()?)?;
    fault(&node.id)?;
    cluster.wait_for("the end of the node's process", |_| !is_alive(node.pid))?;
    held.release();

    let (_, last) = stream.completion(|_| Ok(()))?;
    ensure!(last["usage"]["completion_tokens"] == TOKENS, "the answer is not whole: {last}");
    Ok(last)
}

#[test]
fn a_long_conversation_stays_on_its_engine_through_a_crash_and_a_restart() -> Result<()> {
    let fleet = start("--nodes=2")?;
    let cluster = &fleet.cluster;
    let before = engines(&fleet);

    // Another replica would take so long for this prompt that the stream waits for its own.
    let prompt = vec![100; 20_000];
    let request = json!({ "model": TINY_MODEL, "prompt": prompt });
    stream_through(cluster, request.clone(), |node| cluster.kill(node).map(drop))?;
    stream_through(cluster, request, |node| cluster.signal_restart(node))?;

    let repeated = ask(&fleet, TINY_MODEL, prompt)?;
    assert!(
        repeated["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64() >= Some(19_900),
        "{repeated}"
    );
    assert_eq!(engines(&fleet), before);

    let restarts = cluster
        .output()
        .lines()
        .filter(|line| line.contains("restarting it"))
        .map(|line| &line[..6])
        .collect::<BTreeSet<_>>()
        .len();
    assert_eq!(restarts, 1, "both streams began on one node: {}", cluster.output());
    assert!(!output_of(cluster, "events").contains("evidence"), "nothing was stopped");

    Ok(())
}

#[test]
fn an_engine_with_changed_settings_keeps_running_until_its_node_is_stopped() -> Result<()> {
    let fleet = start("--nodes=1")?;
    let cluster = &fleet.cluster;
    let before = engines(&fleet);

    // Of these two, only the environment concerns a model that generates.
    edit_config(&fleet, |text| text.replace("\"one\"", "\"two\"").replace("\"pooling\"", "\"other\""))?;
    cluster.restart("node-1")?;

    let advice = "the engine of tiny on node-1 awaits a restart, after a change of `environment`\n";
    cluster.wait_for("the advice", |cluster| output_of(cluster, "status").contains(advice))?;
    assert_eq!(engines(&fleet), before);

    let node = cluster.process("node-1")?;
    cluster.hold_restarts(true)?;
    cluster.terminate("node-1")?;
    cluster.wait_for("the node's end", |_| !is_alive(node.pid))?;
    assert_eq!(engines(&fleet), [].into(), "SIGTERM frees the GPUs before the node exits");

    cluster.hold_restarts(false)?;
    cluster.wait_for("the end of the advice", |cluster| {
        !output_of(cluster, "status").contains("awaits a restart")
    })
}

#[test]
fn an_engine_that_is_still_loading_is_adopted() -> Result<()> {
    let fleet = start("--nodes=1")?;
    fleet.order("start-s", "4")?;
    fleet.cluster.reboot("node-1")?;
    fleet.cluster.wait_for("the second start", |_| fleet.count_notes("worker-") == 2)?;

    fleet.cluster.restart("node-1")?;
    fleet.cluster.wait_for("an answer", |_| ask(&fleet, TINY_MODEL, "a").is_ok())?;
    assert_eq!(fleet.count_notes("worker-"), 2);

    Ok(())
}

#[test]
fn a_sleeper_wakes_with_its_adapter_after_the_restart_of_its_node() -> Result<()> {
    let fleet = start("--nodes=1")?;
    let cluster = &fleet.cluster;
    let deployment = json!({ "model": fleet.model, "engine": "vllm", "sleep": true, "lora": {} });
    stdout_of(fleet.apply(&json!({ "m": deployment }), &["--prune"])?)?;

    fleet.hub.publish("o/a", tiny_adapter(256, 0, &json!({ "answer": "adapted" })));
    stdout_of(cluster.run(&["model", "add", "o/a", "--base", "m"])?)?;
    let check_adapter = || {
        assert_eq!(ask(&fleet, "o/a", "?")?["choices"][0]["text"], "adapted");
        anyhow::Ok(fleet.notes("lora-"))
    };
    let loaded = check_adapter()?;

    cluster.restart("node-1")?;
    assert_eq!(check_adapter()?, loaded, "the adapter is not loaded again");

    stdout_of(cluster.run(&["model", "scale", "m", "0"])?)?;
    wait_for_sleepers(cluster, 1)?;
    cluster.restart("node-1")?;
    stdout_of(cluster.run(&["model", "scale", "m", "1"])?)?;
    cluster.wait_for("the wake", |_| ask(&fleet, "m", "a").is_ok())?;

    cluster.restart("node-1")?;
    assert_eq!(check_adapter()?, loaded);
    assert_eq!(fleet.count_notes("worker-"), 2, "the engines of tiny and of m");
    assert_eq!(fleet.notes("conflict-"), [""; 0], "a request has reached a sleeping engine");

    Ok(())
}

#[test]
fn an_engine_stops_by_itself_if_its_node_stays_away() -> Result<()> {
    let fleet = start("--nodes=1")?;
    let cluster = &fleet.cluster;

    // The key applies to the engine that runs.
    edit_config(&fleet, |text| format!("orphan_timeout_s = 1\n{text}"))?;
    cluster.restart("node-1")?;

    cluster.hold_restarts(true)?;
    cluster.kill("node-1")?;
    cluster.wait_for("the engine's end", |_| engines(&fleet).is_empty())?;

    cluster.hold_restarts(false)?;
    let reason = "was stopped after its node had been away for 1 s (evidence: an absent node)";
    cluster.wait_for("the reason", |cluster| output_of(cluster, "status").contains(reason))
}

#[test]
fn the_engine_of_a_model_that_is_removed_meanwhile_is_stopped() -> Result<()> {
    let fleet = start("--nodes=1")?;
    let cluster = &fleet.cluster;
    let config = cluster.data_dir().join("node-1/config.toml").display().to_string();
    check_refusal(&run(&["node", "stop-engines", "--config", &config])?, 1, &["in use by another process"])?;

    cluster.hold_restarts(true)?;
    cluster.kill("node-1")?;
    stdout_of(cluster.run(&["model", "remove", TINY_MODEL])?)?;
    assert_eq!(engines(&fleet).len(), 1);

    cluster.hold_restarts(false)?;
    let records = cluster.data_dir().join("node-1/engines");
    cluster.wait_for("the end of the engine and of its record", |_| {
        engines(&fleet).is_empty() && fs::read_dir(&records).is_ok_and(|mut all| all.next().is_none())
    })
}

#[test]
fn an_engine_whose_guard_was_killed_with_the_node_is_replaced_and_not_left_behind() -> Result<()> {
    let fleet = start("--nodes=1")?;
    let cluster = &fleet.cluster;
    let before = engines(&fleet);

    let folder = fs::read_dir(cluster.data_dir().join("node-1/engines"))?.next().context("an engine")??;
    let record: Value = serde_json::from_slice(&fs::read(folder.path().join("engine.json"))?)?;

    cluster.hold_restarts(true)?;
    cluster.kill("node-1")?;
    ensure!(Command::new("kill").args(["-KILL", &record["guard"].to_string()]).status()?.success());
    cluster.hold_restarts(false)?;

    cluster.wait_for("another engine", |_| {
        let now = engines(&fleet);
        now.len() == 1 && now.is_disjoint(&before)
    })
}
