//! A replica that answers wrongly or far too slowly is found by the leader's checks, and gets the cheapest remedy that helps.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Context, Result};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::stdout_of;
use serde_json::{Value, json};

use crate::a_team_proves_its_model::test_model;
use crate::reasoning_and_calls_are_parsed::TEMPLATE;

const QUESTION: &str = "What is the capital of France?";

/// The model `m` with one replica on each node.
struct CheckedModel {
    fleet: Fleet,
}

impl CheckedModel {
    fn start(nodes: u32) -> Result<Self> {
        Self::start_with_interval(nodes, 1)
    }

    /// Returns once the version has passed its checks.
    fn start_with_interval(nodes: u32, seconds: u32) -> Result<Self> {
        let mut setup = FleetSetup::new()?;
        let file = setup.folder().join("m.gguf");
        fs::write(&file, byte_model::with_context(TEMPLATE, 1024).to_bytes())?;
        setup.model = file.display().to_string();

        let command = setup.stand_in("model_engine.py", &["8", "vllm", "--max-model-len", "{context}"])?;
        setup.set_engines(&[
            json!({ "name": "vllm", "dialect": "vllm", "models": ["m"], "command": command }),
        ])?;

        let sizes = [format!("--nodes={nodes}"), format!("--replicas={nodes}")];
        let options = ["--coordinators=1", &sizes[0], &sizes[1]];
        let model = Self { fleet: setup.start(&options)? };
        model.fleet.cluster.configure_coordinators(&format!("replica_check_interval_s = {seconds}"))?;

        // An engine gets a check again only if its version has passed it, and the restart has caused one more at most.
        let before = model.checks(1);
        model.fleet.cluster.wait_for("repeated checks", |_| {
            (0..nodes).for_each(|_| drop(model.ask(QUESTION)));
            model.checks(1) >= before + 2
        })?;

        Ok(model)
    }

    /// Returns the process id of a node's engine. Nodes get their ids as they join, so the name of a node's process may have another number.
    fn pid(&self, node: u32) -> Result<String> {
        let address = &self.fleet.cluster.status()?["nodes"][node as usize - 1]["grpc"];
        let processes = self.fleet.cluster.record()?.processes;
        let process =
            processes.iter().find(|process| *address == process.grpc).context("the node's process")?;

        Ok(fs::read_to_string(self.fleet.folder().join(format!("pid-{}", process.id)))?)
    }

    /// Gives the present engine of a node a fault.
    fn order(&self, node: u32, fault: &str) -> Result<()> {
        self.fleet.order(&format!("faults-of-{}", self.pid(node)?), fault).map(drop)
    }

    /// Returns the log of a node's engine, which has each prompt.
    fn log(&self, node: u32) -> String {
        let log = self.fleet.cluster.run(&["logs", &format!("node-{node}"), "--tail=1000"]);
        log.and_then(stdout_of).unwrap_or_default()
    }

    /// Counts the checks of tool calls that a node's engine has had.
    fn checks(&self, node: u32) -> usize {
        self.log(node).matches("weather in Paris").count()
    }

    /// Returns the answer, or else the error.
    fn ask(&self, question: &str) -> Result<String> {
        let request =
            json!({ "model": "m", "messages": [{ "role": "user", "content": question }], "max_tokens": 64 });
        let (_, answer) = self.fleet.post("/v1/chat/completions", &request)?;

        let text =
            answer["choices"][0]["message"]["content"].as_str().or(answer["error"]["message"].as_str());
        Ok(text.with_context(|| answer.to_string())?.to_owned())
    }

    fn events(&self) -> String {
        self.fleet.cluster.run(&["events"]).and_then(stdout_of).unwrap_or_default()
    }

    /// Keeps every replica in use until an event has this text.
    fn ask_until(&self, text: &str) -> Result<()> {
        let has_event = |_: &_| {
            (0..4).for_each(|_| drop(self.ask(QUESTION)));
            self.events().contains(text)
        };
        self.fleet.cluster.wait_for(text, has_event).with_context(|| self.events())
    }

    fn problems(&self) -> Result<String> {
        Ok(self.fleet.cluster.status()?["warnings"].to_string())
    }

    fn engine_starts(&self) -> usize {
        self.fleet.count_notes("worker-")
    }
}

#[test]
fn a_replica_that_writes_garbage_leaves_the_routing_and_is_restarted() -> Result<()> {
    let model = CheckedModel::start(2)?;
    let sound = model.pid(1)?;

    model.order(2, "garbage")?;
    model.ask_until("with an answer that only repeats itself, several times in a row")?;
    model.fleet.cluster.wait_for("the routing", |_| {
        (0..20).all(|_| model.ask(QUESTION).is_ok_and(|text| text == "Paris."))
    })?;

    model.ask_until("no longer fails its checks")?;
    assert!(model.events().contains("(evidence: failed checks)"), "{}", model.events());
    assert_eq!((model.engine_starts(), model.pid(1)?), (3, sound));

    let usage: Value = serde_json::from_str(&stdout_of(model.fleet.cluster.run(&["usage", "--json"])?)?)?;
    assert!(!usage.to_string().contains("nobody"), "nobody pays for a check: {usage}");
    Ok(())
}

#[test]
fn bad_blocks_are_cleared_without_a_restart_and_stay_so_when_the_node_restarts() -> Result<()> {
    let model = CheckedModel::start(1)?;
    assert_eq!(model.ask(QUESTION)?, "Paris.");

    model.order(1, "bad-blocks")?;
    model.ask_until("no longer fails its checks")?;
    model
        .fleet
        .cluster
        .wait_for("a sound answer", |_| model.ask(QUESTION).is_ok_and(|text| text == "Paris."))?;

    model.fleet.cluster.restart("node-1")?;
    model
        .fleet
        .cluster
        .wait_for("the adoption", |_| model.ask(QUESTION).is_ok_and(|text| text == "Paris."))?;

    assert_eq!(model.events().matches("leaves the routing").count(), 1, "{}", model.events());
    assert_eq!(model.engine_starts(), 1);
    Ok(())
}

#[test]
fn the_only_replica_is_restarted_once_and_then_reported() -> Result<()> {
    let model = CheckedModel::start(1)?;

    model.fleet.order("faults", "errors")?;
    model.ask_until("with an error of its engine, and is not restarted because a restart has not helped")?;

    assert!(model.problems()?.contains("a restart has not helped"), "{}", model.problems()?);
    assert_eq!(model.engine_starts(), 2);
    Ok(())
}

#[test]
fn a_client_who_asks_for_garbage_convicts_nobody() -> Result<()> {
    let model = CheckedModel::start(1)?;

    model.fleet.cluster.wait_for("the checks that follow suspicious answers", |_| {
        model.ask("Write only exclamation marks.").is_ok_and(|text| text.starts_with("!!!!"))
            && model.checks(1) > 8
    })?;

    assert!(!model.events().contains("ChecksFailed"), "{}", model.events());
    Ok(())
}

#[test]
fn a_far_slower_replica_is_reported_and_gets_no_more_requests() -> Result<()> {
    let model = CheckedModel::start_with_interval(2, 3)?;
    model.order(2, "crawls")?;

    let request = json!({ "model": "m", "prompt": "a story", "max_tokens": 12, "ignore_eos": true });
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    drop(model.fleet.complete(&request));
                }
            });
        }

        let is_reported =
            |_: &_| model.problems().is_ok_and(|text| text.contains("times as long for a token"));
        let reported = model.fleet.cluster.wait_for("the problem", is_reported);
        is_done.store(true, Relaxed);
        reported
    })?;

    let events = stdout_of(model.fleet.cluster.run(&["events", "node-2"])?)?;
    assert!(events.contains("so its conversations move"), "{events}");

    (0..10).try_for_each(|_| model.ask("a late question").map(drop))?;
    assert!(!model.log(2).contains("a late question"));
    assert_eq!(model.engine_starts(), 2);
    Ok(())
}

#[test]
fn model_test_names_the_replicas_that_fail() -> Result<()> {
    let model = CheckedModel::start(3)?;

    // Replicas that fail alike are not restarted, so they are still there for the test.
    model.order(1, "garbage")?;
    model.order(3, "garbage")?;
    model.ask_until("several replicas fail alike")?;

    let checks = test_model(&model.fleet.cluster, &["m", "--timeout=10"])?;
    let row = &checks["chat, each replica"];
    assert!(row.starts_with("failed") && row.contains("model restart m replica-"), "{row}");
    assert_eq!(
        ["on node-1: it gave", "node-2", "on node-3: it gave"].map(|text| row.contains(text)),
        [true, false, true],
        "{row}"
    );
    Ok(())
}
