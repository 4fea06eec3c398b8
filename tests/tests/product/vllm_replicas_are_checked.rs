//! The checks of replicas on two real vLLM engines on the CPU, with the default settings: they find damaged weights, and nothing else.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]
#![expect(clippy::print_stdout, reason = "the figures are those of the manual")]

use std::fs;
use std::path::PathBuf;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::{http, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::a_real_model_calls_tools::MODEL as TOOL_MODEL;
use crate::vllm_computes_for_nodes::{REPOSITORY, path};

/// The longest wait for an answer, and for the repair of a replica.
const PATIENCE: Duration = Duration::from_mins(15);
const LOAD_TIME: Duration = Duration::from_mins(30);

/// Two replicas of one model.
struct Replicas {
    cluster: TestCluster,
    model: String,
    api: String,
    folder: TempDir,
}

impl Replicas {
    fn start(repository: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let example = fs::read_to_string(workspace_root().join("cluster-configs/engines/vllm-cpu.toml"))?;
        let script = workspace_root().join("tests/scripts/vllm_command.py");
        let order = folder.path().join("damage");

        // With the default size of a step, a CPU would show no sign of life for minutes.
        let engine = example
            .replace("/opt/vllm/bin/python", &path("HELIXFLOW_TEST_VLLM")?.to_string_lossy())
            .replace(
                r#""-m", "vllm.entrypoints.openai.api_server", "--model""#,
                &format!(r#""-B", {}, "serve""#, json!(script)),
            )
            .replace(r#""--enforce-eager""#, r#""--enforce-eager", "--max-num-batched-tokens", "256""#)
            .replace("environment = { ", &format!("environment = {{ DAMAGE_ORDER = {}, ", json!(order)));

        let file = folder.path().join("engine.toml");
        fs::write(&file, engine)?;

        let engine = format!("--engine={}", file.display());
        let options = [
            "--coordinators=1",
            "--nodes=2",
            "--replicas=2",
            "--context=4096",
            &engine,
            "--model",
            repository,
        ];
        let cluster = TestCluster::start(&options)?;

        let model =
            cluster.status()?["nodes"][0]["replicas"][0]["model"].as_str().context("a replica")?.to_owned();
        let api = cluster.process("coordinator-1")?.api.context("an HTTP API")?;
        Ok(Self { cluster, model, api, folder })
    }

    /// Returns the status and the body of a chat's answer.
    fn chat(&self, text: &str, mut request: Value) -> Result<(u16, Value)> {
        request["model"] = json!(self.model);
        request["messages"] = json!([{ "role": "user", "content": text }]);

        let (status, body) =
            http::post_json_within(PATIENCE, &self.api, "/v1/chat/completions", &request.to_string())?;
        Ok((status, serde_json::from_str(&body).with_context(|| body.clone())?))
    }

    /// Returns the text of an answer that is wrong, or the error.
    fn spoiled_answer(&self) -> Result<Option<String>> {
        let (_, answer) =
            self.chat("What is the capital of Italy?", json!({ "max_tokens": 48, "temperature": 0 }))?;
        let message = &answer["choices"][0]["message"];

        let is_sound = message["content"].as_str().is_some_and(|text| text.contains("Rome"));
        Ok((!is_sound).then(|| if message.is_null() { answer.to_string() } else { message.to_string() }))
    }

    /// Returns the number of events with this reason.
    fn events(&self, reason: &str) -> Result<usize> {
        Ok(stdout_of(self.cluster.run(&["events"])?)?.matches(reason).count())
    }

    fn damage_order(&self) -> PathBuf {
        self.folder.path().join("damage")
    }

    /// Damages one engine while a client asks without a pause, and waits until it serves again.
    fn repair(&self, damage: &str) -> Result<()> {
        let convictions = self.events("ChecksFailed")?;
        let recoveries = self.events("ChecksPassed")?;
        let draft = self.folder.path().join("draft");
        fs::write(&draft, damage)?;
        fs::rename(draft, self.damage_order())?;

        while self.damage_order().exists() {
            sleep(Duration::from_millis(50));
        }
        let began = Instant::now();

        let mut answers = Vec::new();
        let withdrawn = scope(|scope| -> Result<Duration> {
            let watcher = scope.spawn(|| -> Result<Duration> {
                while self.events("ChecksFailed")? == convictions {
                    ensure!(began.elapsed() < PATIENCE, "the replica is still in the routing");
                    sleep(Duration::from_secs(1));
                }
                Ok(began.elapsed())
            });

            while self.events("ChecksPassed")? == recoveries && began.elapsed() < PATIENCE {
                answers.push((began.elapsed(), self.spoiled_answer()?));
            }
            watcher.join().ok().context("the watcher has panicked")?
        })?;

        let spoiled: Vec<_> =
            answers.iter().filter_map(|(sent, text)| Some((*sent, text.as_ref()?))).collect();
        println!(
            "{damage}: out of the routing after {withdrawn:.0?}, sound again after {:.0?}; {} of {} answers were spoiled, such as {:?}",
            began.elapsed(),
            spoiled.len(),
            answers.len(),
            spoiled.first().map(|(_, text)| text),
        );

        ensure!(self.events("ChecksPassed")? > recoveries, "the replica has not recovered");
        ensure!(spoiled.iter().all(|(sent, _)| *sent < withdrawn), "a later answer is spoiled: {spoiled:?}");
        Ok(())
    }
}

#[test]
#[ignore = "needs vLLM: make verify-replica-checks"]
fn damaged_weights_take_a_replica_out_until_its_restart() -> Result<()> {
    let replicas = Replicas::start(REPOSITORY)?;

    // The version has to pass its checks first.
    let warm_until = Instant::now() + Duration::from_secs(30);
    while Instant::now() < warm_until {
        assert_eq!(replicas.spoiled_answer()?, None);
    }

    for (restarts, damage) in (1..).zip(["nan", "noise"]) {
        replicas.repair(damage)?;
        assert_eq!(replicas.events("ReplicaRestarted")?, restarts);
    }
    Ok(())
}

/// Returns the text and the options of a client's request with this number, and the status that it must get.
fn request_of(client: &str, number: usize) -> (String, Value, u16) {
    let tool = json!({ "name": "read_file", "parameters": { "type": "object", "properties": { "path": { "type": "string" } } } });
    let tools = json!([{ "type": "function", "function": tool }]);

    match client {
        "chats" => (format!("Tell me a fact about the number {number}."), json!({ "max_tokens": 60 }), 200),
        "tools" => {
            (format!("Read the file src/{number}.rs."), json!({ "max_tokens": 60, "tools": tools }), 200)
        }
        // The token 0 of Granite is "!".
        "endless !" => ("Go on.".to_owned(), json!({ "max_tokens": 200, "logit_bias": { "0": 100 } }), 200),
        "invalid requests" if number.is_multiple_of(2) => {
            ("Hello".to_owned(), json!({ "temperature": 7 }), 400)
        }
        "invalid requests" => ("tide ".repeat(10_000), json!({}), 400),
        _ => (format!("{number}. {}", "The tide is low. ".repeat(750)), json!({ "max_tokens": 4 }), 200),
    }
}

#[test]
#[ignore = "needs vLLM, and takes half an hour: make verify-replica-checks"]
fn a_hostile_load_on_sound_replicas_raises_no_alarm() -> Result<()> {
    let replicas = Replicas::start(TOOL_MODEL)?;
    let end = Instant::now() + LOAD_TIME;

    let run = |client: &str| -> Result<()> {
        let mut times = Vec::new();
        while Instant::now() < end {
            let (text, request, expected) = request_of(client, times.len());
            let sent = Instant::now();
            let (status, answer) = replicas.chat(&text, request)?;

            ensure!(status == expected, "{client}: {status} {answer}");
            ensure!(client != "endless !" || answer.to_string().contains(&"!".repeat(100)), "{answer}");
            times.push(sent.elapsed());
            sleep(Duration::from_secs(2));
        }

        println!(
            "{client}: {} requests, the longest took {:.0?}",
            times.len(),
            times.iter().max().context("a request")?
        );
        Ok(())
    };

    let clients = ["chats", "tools", "endless !", "invalid requests", "long prompts"];
    scope(|scope| {
        let threads = clients.map(|client| scope.spawn(move || run(client)));
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("a client has panicked")?)
    })?;

    // The silence would prove nothing if the version had never passed its checks.
    let checks =
        crate::a_team_proves_its_model::test_model(&replicas.cluster, &[&replicas.model, "--context=512"])?;
    for check in ["chat, each replica", "tool call, each replica"] {
        assert!(checks[check].starts_with("passed: all 2"), "{checks:#?}");
    }

    let warnings = replicas.cluster.json(&["events", "--warnings", "--json"])?.to_string();
    ensure!(!warnings.contains("message"), "{warnings}");
    Ok(())
}
