//! However a model's only replica is unwell, the commands, the JSON, the console and the metrics say what a request gets.
//!
//! The tests of the policy have every condition. These are the ones that a node's own report does not show as a phase.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http::post_json_within;
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::stdout_of;
use helixflow_tests::scrape::{metrics, total};
use serde_json::{Value, json};

use crate::gpu_faults_keep_their_cause::{script, variables};
use crate::reasoning_and_calls_are_parsed::TEMPLATE;
use crate::the_console_guards_its_routes::{call, sign_in};

const SCRIPT: &str = "nvml.json";
/// The time after which a client gives up on a request that the gateway holds.
const PATIENCE: Duration = Duration::from_secs(2);

/// One node with one GPU, which the only replica of `m` uses.
struct Machine {
    fleet: Fleet,
    session: String,
}

impl Machine {
    fn start() -> Result<Self> {
        let mut setup = FleetSetup::new()?;
        let file = setup.folder().join("m.gguf");
        fs::write(&file, byte_model::with_context(TEMPLATE, 1024).to_bytes())?;
        setup.model = file.display().to_string();

        let command = setup.stand_in("model_engine.py", &["8", "vllm", "--max-model-len", "{context}"])?;
        setup.set_engines(&[
            json!({ "name": "vllm", "dialect": "vllm", "models": ["m"], "command": command }),
        ])?;
        setup.order(SCRIPT, &script(json!({})))?;

        let library = nvml_stub()?.display().to_string();
        let gpus = setup.folder().join(SCRIPT).display().to_string();
        let fleet =
            setup.start_with_variables(&["--coordinators=1", "--nodes=1"], &variables(&library, &gpus))?;
        fleet.cluster.configure_coordinators("replica_check_interval_s = 3")?;
        fleet
            .cluster
            .wait_for("a leader", |cluster| cluster.json(&["status", "--confirmed", "--json"]).is_ok())?;

        let session = sign_in(&fleet.cluster, "ada", "admin")?;
        Ok(Self { fleet, session })
    }

    fn set_gpu(&self, values: Value) -> Result<()> {
        // By rename, since the driver process may read the script at any moment.
        let next = self.fleet.order("next-script", &script(values))?;
        Ok(fs::rename(next, self.fleet.folder().join(SCRIPT))?)
    }

    fn text(&self, arguments: &[&str]) -> Result<String> {
        stdout_of(self.fleet.cluster.run(arguments)?)
    }

    fn answers(&self) -> bool {
        let messages = json!([{ "role": "user", "content": "What is the capital of France?" }]);
        let request = json!({ "model": "m", "messages": messages, "max_tokens": 64 }).to_string();

        let answer = self
            .fleet
            .api()
            .and_then(|api| post_json_within(PATIENCE, &api, "/v1/chat/completions", &request));
        answer.is_ok_and(|(status, _)| status == 200)
    }

    fn wait_until_ready(&self) -> Result<()> {
        let cluster = &self.fleet.cluster;
        cluster.wait_for("an answer", |_| self.answers())?;
        cluster.wait_for("a fresh report", |cluster| {
            cluster.status().is_ok_and(|status| status["models"][0]["ready_replicas"] == 1)
        })?;

        self.assert_views(true)
    }

    /// Waits until the replica has a condition, and checks that every view shows it as not ready.
    fn assert_unwell(&self, kind: &str) -> Result<()> {
        let condition = self.fleet.cluster.wait_for_some(kind, |cluster| {
            // Each wrong answer brings the next check forward.
            self.answers();

            let status = cluster.status().ok()?;
            let conditions = status["models"][0]["replicas"][0]["status"]["conditions"].as_array()?;
            conditions
                .iter()
                .find(|condition| condition["kind"].as_str().is_some_and(|own| own.starts_with(kind)))
                .cloned()
        })?;
        assert_eq!(condition["blocks_requests"], true, "{condition}");

        self.fleet.cluster.wait_for("a refusal", |_| !self.answers())?;
        self.assert_views(false)
    }

    fn assert_views(&self, is_ready: bool) -> Result<()> {
        let cluster = &self.fleet.cluster;
        let count = u8::from(is_ready);

        let table = self.text(&["status"])?;
        assert!(table.contains(&format!(" {count}/1 ")), "{table}");

        let list = self.text(&["model", "list", "--served"])?;
        assert!(list.contains(&format!("{count} of 1 ready")), "{list}");

        let model = &cluster.status()?["models"][0];
        assert_eq!(model["ready_replicas"], count, "{model}");
        assert_eq!(model["replicas"][0]["status"]["is_ready"], is_ready, "{model}");

        let (_, console) = call(&self.fleet.api()?, "GET /console/models", &self.session, "", &json!({}))?;
        assert_eq!(console["models"][0]["ready_replicas"], count, "{console}");

        let scraped = metrics(&cluster.process("coordinator-1")?.http.context("no HTTP port")?)?;
        assert_eq!(total(&scraped, "helixflow_model_ready_replicas").to_string(), count.to_string());

        let timeout = if is_ready { "--timeout=60" } else { "--timeout=1" };
        let applied =
            cluster.run_with_input(&["apply", "-f", "-", "--wait", timeout], &self.text(&["export"])?)?;
        assert_eq!(applied.status.success(), is_ready, "{applied:?}");
        Ok(())
    }
}

#[test]
fn every_view_says_what_a_request_gets() -> Result<()> {
    let machine = Machine::start()?;
    let cluster = &machine.fleet.cluster;
    machine.wait_until_ready()?;

    machine.set_gpu(json!({ "xids": [119] }))?;
    machine.assert_unwell("GpuQuarantined")?;
    assert!(
        machine
            .text(&["model", "list", "--served"])?
            .contains("replica-1 of m has a quarantined GPU on node-1")
    );

    cluster.json(&["node", "recheck", "node-1", "--json"])?;
    machine.wait_until_ready()?;

    // The condition is `NodeSilent`, and a moment later `NodeLost`.
    cluster.freeze("node-1", true)?;
    machine.assert_unwell("Node")?;
    cluster.freeze("node-1", false)?;
    machine.wait_until_ready()?;

    // The restart that follows must not end before the views are compared.
    machine.fleet.order("start-s", "600")?;
    machine.fleet.order("faults", "garbage")?;
    machine.assert_unwell("ChecksFailed")
}
