//! An engine that is alive may still get nowhere: it holds a request without scheduling it, or repeats one line while it starts.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use helixflow_tests::cluster::TINY_MODEL;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http::post_json_within;
use helixflow_tests::tiny_repository::tiny_repository;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::{Value, json};

/// Starts one node with the stand-in. `keys` are further keys of the engine.
fn start(mut keys: Value) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    keys["name"] = json!("stand-in");
    keys["dialect"] = json!("vllm");
    keys["models"] = json!([TINY_MODEL]);
    keys["command"] = setup.stand_in("stand_in_engine.py", &["8"])?;
    setup.set_engines(&[keys])?;

    setup.start(&["--coordinators=1", "--nodes=1"])
}

fn wait_for_replica(fleet: &Fleet, text: &str) -> Result<()> {
    fleet.cluster.wait_for(text, |cluster| {
        cluster.status().is_ok_and(|status| status["nodes"][0]["replicas"].to_string().contains(text))
    })
}

#[test]
fn a_request_that_its_engine_never_schedules_is_cancelled_and_sent_again() -> Result<()> {
    let fleet = start(json!({ "stall_limit_s": 5 }))?;
    fleet.order("park", "")?;

    let (status, answer) =
        fleet.complete(&json!({ "model": TINY_MODEL, "prompt": "unlucky", "max_tokens": 4 }))?;
    assert_eq!(status, 200, "{answer}");

    fleet.cluster.wait_for("the cancellation", |_| fleet.count_notes("cancelled-while-parked") == 1)?;
    assert_eq!(fleet.count_notes("worker-"), 1, "engine starts");

    Ok(())
}

#[test]
fn a_node_without_file_descriptors_is_the_problem_and_keeps_its_engine() -> Result<()> {
    let fleet = start(json!({}))?;
    let request = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 1 });
    assert_eq!(fleet.complete(&request)?.0, 200);

    let node = Pid::from_raw(fleet.cluster.process("node-1")?.pid.try_into()?).context("a process id")?;
    let exhausted = Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) };
    let usual = prlimit(Some(node), Resource::Nofile, exhausted)?;

    // Several requests at once need more connections than the node has open.
    let api = fleet.api()?;
    let long = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 32 }).to_string();
    let ask = || drop(post_json_within(Duration::from_secs(1), &api, "/v1/completions", &long));

    fleet.cluster.wait_for("the problem", |cluster| {
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(ask);
            }
        });
        cluster.status().is_ok_and(|status| status["problems"].to_string().contains("NodeOutOfFiles"))
    })?;

    prlimit(Some(node), Resource::Nofile, usual)?;
    assert_eq!(fleet.complete(&request)?.0, 200);
    assert_eq!(fleet.count_notes("worker-"), 1, "engine starts");
    Ok(())
}

#[test]
fn a_start_that_repeats_one_line_shows_it_and_is_ended() -> Result<()> {
    let fleet = start(json!({ "start_stall_limit_s": 4 }))?;
    fleet.order("hang-at-start", "")?;
    fleet.cluster.reboot("node-1")?;

    wait_for_replica(&fleet, "s ago: INFO")?;
    fleet.cluster.wait_for("the next start", |_| fleet.count_notes("worker-") == 3)
}

#[test]
fn a_model_starts_once_its_share_is_mounted() -> Result<()> {
    let fleet = start(json!({}))?;
    let share = fleet.folder().join("share");
    let unmounted = fleet.folder().join("unmounted");

    fs::create_dir(&share)?;
    for (name, content) in tiny_repository() {
        fs::write(share.join(name), content)?;
    }

    let applied = fleet.apply(&json!({ "m": { "model": share, "engine": "stand-in" } }), &["--prune"])?;
    assert!(applied.status.success(), "{applied:?}");

    // A mount point is an empty folder.
    fs::rename(&share, &unmounted)?;
    fs::create_dir(&share)?;
    fleet.cluster.reboot("node-1")?;
    wait_for_replica(&fleet, r#""phase":"failed""#)?;

    fs::rename(&unmounted, &share)?;
    wait_for_replica(&fleet, r#""phase":"ready""#)
}
