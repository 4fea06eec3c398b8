//! Conversations return to the replica that has them, whichever gateway they reach. Gateways learn what an engine has evicted, and
//! requests wait in the node instead of in the engine.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TestCluster, new_data_dir};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};

/// Several report intervals, and more than the gateways' uncertainty about the time of a use.
pub(crate) const REPORT_DELAY: Duration = Duration::from_millis(1500);

/// A conversation whose first message has about 700 tokens.
pub(crate) struct Conversation {
    model: &'static str,
    name: String,
    pub(crate) messages: Vec<Value>,
}

impl Conversation {
    pub(crate) fn new(model: &'static str, name: &str) -> Self {
        let content = format!("{name}. {}", "The tide is low. ".repeat(135));
        Self { model, name: name.to_owned(), messages: vec![json!({ "role": "user", "content": content })] }
    }

    pub(crate) fn request_id(&self) -> String {
        format!("{}-{}", self.name, self.messages.len())
    }

    /// Sends the next turn with these header lines, and returns its prompt tokens and the cached ones.
    pub(crate) fn ask(&mut self, cluster: &TestCluster, gateway: &str, headers: &str) -> Result<[u64; 2]> {
        let api = cluster.process(gateway)?.api.context("an HTTP API")?;
        let body =
            json!({ "model": self.model, "messages": self.messages, "max_tokens": 8, "temperature": 0 })
                .to_string();
        let (_, answer) = http::exchange(
            &api,
            &format!(
                "POST /v1/chat/completions HTTP/1.0\r\nhost: {api}\r\ncontent-type: application/json\r\nx-request-id: {}\r\n{headers}\
             content-length: {}\r\n\r\n{body}",
                self.request_id(),
                body.len()
            ),
        )?;

        let answer: Value = serde_json::from_str(&answer)?;
        let count = |path| answer.pointer(path).and_then(Value::as_u64).with_context(|| answer.to_string());
        let counts = [count("/usage/prompt_tokens")?, count("/usage/prompt_tokens_details/cached_tokens")?];
        let content = &answer["choices"][0]["message"]["content"];
        self.messages.extend([
            json!({ "role": "assistant", "content": content }),
            json!({ "role": "user", "content": "Go on." }),
        ]);

        Ok(counts)
    }
}

/// Fills the cache of a cluster's only replica, which holds about four conversations. For each turn, the node must predict the engine's
/// cached tokens exactly, and the gateway their share within two blocks. Returns both shares in percent. An evicted conversation keeps at most
/// `common` percent: the blocks that it has in common with the others.
pub(crate) fn predictions_agree_with_the_engine(
    cluster: &TestCluster,
    model: &'static str,
    common: u64,
) -> Result<Vec<[u64; 2]>> {
    let node = cluster.process("node-1")?.http.context("a metrics port")?;
    let predicted = || -> Result<u64> {
        let metrics = http::get(&node, "/metrics")?.1;
        let series =
            metrics.lines().find(|line| line.starts_with("helixflow_replica_predicted_cached_tokens_total{"));
        Ok(series.and_then(|line| line.rsplit(' ').next()).context("the metric")?.parse()?)
    };

    let mut conversations = ["a", "b", "c", "d", "e", "f"].map(|name| Conversation::new(model, name));
    let mut shares = Vec::new();
    for number in [0, 0, 1, 2, 3, 4, 5, 0, 5, 2] {
        let id = conversations[number].request_id();
        let before = predicted()?;
        let [prompt, cached] = conversations[number].ask(cluster, "coordinator-1", "")?;
        let explained = stdout_of(cluster.run(&["explain", &id])?)?;
        let expected =
            explained.split_once(" % of the prompt").and_then(|(before, _)| before.rsplit(' ').next());
        let expected = expected.map_or(Ok(0), str::parse::<u64>)?;
        let share = 100 * cached / prompt;

        ensure!(
            predicted()? - before == cached,
            "{id}: the node predicted {} of {cached}",
            predicted()? - before
        );

        ensure!(
            expected.abs_diff(share) <= 100 * 256 / prompt,
            "{id}: {cached} of {prompt} tokens were cached: {explained}"
        );

        shares.push([expected, share]);
        thread::sleep(REPORT_DELAY);
    }

    ensure!(
        shares[1][1] > 70 && shares[7].iter().all(|share| *share <= common) && shares[8][1] > 70,
        "{shares:?}"
    );

    Ok(shares)
}

/// Starts a cluster with one replica. Also returns the file in which its engines log their requests.
fn start(coordinators: &str, cache_tokens: u32) -> Result<(TestCluster, PathBuf)> {
    let folder = new_data_dir()?;
    let scripts = workspace_root().join("tests/scripts");
    let [model, settings, file] =
        ["agent", "settings.json", "engine.toml"].map(|name| folder.path().join(name));
    let write = "import agent_routers, pathlib, sys; agent_routers.write_model(pathlib.Path(sys.argv[1]))";
    stdout_of(Command::new(python()?).current_dir(&scripts).args(["-B", "-c", write]).arg(&model).output()?)?;
    fs::write(&settings, json!({ "cache_tokens": cache_tokens }).to_string())?;

    let script = scripts.join("agent_engine.py");
    let flags = ["--port", "{port}", "--served-model-name", "{name}", "{sequences}"];
    let command: Vec<Value> = [json!(python()?), json!(script), json!(settings)]
        .into_iter()
        .chain(flags.map(Value::from))
        .collect();
    fs::write(
        &file,
        toml::to_string(&json!({ "engines": [{ "extends": "vllm", "command": command, "sequences": 2 }] }))?,
    )?;

    let [model, file] = [model, file].map(|path| path.display().to_string());
    let options =
        ["--coordinators", coordinators, "--nodes=1", "--gpus=3", "--model", &model, "--engine", &file];
    Ok((TestCluster::start_in(folder, &options, &[])?, settings.with_extension("log")))
}

/// Returns the requests of clients that the engines have computed.
fn computed(log: &Path) -> Result<Vec<Value>> {
    let entries =
        fs::read_to_string(log)?.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    Ok(entries.into_iter().filter(|entry| entry["tokens"].as_u64() > Some(500)).collect())
}

#[test]
fn evictions_are_known_and_a_backlog_waits_in_the_node_with_its_priority() -> Result<()> {
    let (cluster, log) = start("1", 3000)?;
    predictions_agree_with_the_engine(&cluster, "agent", 0)?;
    fs::write(&log, "")?;
    thread::scope(|scope| {
        let cluster = &cluster;
        let low = "helixflow-priority: low\r\n";
        let ask =
            |name| scope.spawn(move || Conversation::new("agent", name).ask(cluster, "coordinator-1", low));
        ["1", "2", "3", "4", "5", "6", "7", "8"]
            .map(ask)
            .into_iter()
            .try_for_each(|thread| thread.join().ok().context("a panic")?.map(drop))
    })?;

    let requests = computed(&log)?;
    assert!(
        requests.len() == 8
            && requests.iter().all(|request| request["open"].as_u64() <= Some(2) && request["priority"] == 1),
        "{requests:?}"
    );

    Ok(())
}

#[test]
fn a_conversation_finds_its_cache_through_every_gateway() -> Result<()> {
    let (cluster, log) = start("3", 100_000)?;
    stdout_of(cluster.run(&["model", "scale", "agent", "3"])?)?;
    cluster.wait_for("three replicas", |cluster| {
        let status = cluster.status().unwrap_or_default();
        status["nodes"][0]["replicas"]
            .as_array()
            .is_some_and(|all| all.iter().filter(|replica| replica["phase"] == "ready").count() == 3)
    })?;

    let mut conversations = ["a", "b", "c", "d", "e", "f"].map(|name| Conversation::new("agent", name));
    for (turn, gateway) in ["coordinator-1", "coordinator-2", "coordinator-3"].into_iter().enumerate() {
        thread::sleep(REPORT_DELAY);
        for conversation in &mut conversations {
            let [prompt, cached] = conversation.ask(&cluster, gateway, "")?;
            assert_eq!(
                cached > prompt * 8 / 10,
                turn > 0,
                "turn {turn} of {}: {cached} of {prompt}",
                conversation.name
            );
        }
    }

    let replicas: BTreeSet<_> = computed(&log)?.iter().map(|call| call["port"].as_u64()).collect();
    assert!(replicas.len() > 1, "new sessions spread");

    the_forecast_has_the_requests_of_all_gateways(&cluster, 3 * conversations.len())
}

fn the_forecast_has_the_requests_of_all_gateways(cluster: &TestCluster, requests: usize) -> Result<()> {
    let forecast = cluster.wait_for_some("the counts of all gateways", |cluster| {
        let forecast = cluster.json(&["model", "capacity", "agent", "--json"]).ok()?[0].take();
        (forecast["requests"] == requests).then_some(forecast)
    })?;

    let scenario = |change: &str| {
        let mut scenarios = forecast["scenarios"].as_array().into_iter().flatten();
        scenarios.find(|scenario| scenario["change"] == change).context("a scenario")
    };

    // Each engine has reported the whole blocks of its 100,000 tokens.
    assert_eq!(scenario("none")?["cache_tokens"], 3 * 99_968);
    assert_eq!(scenario("replica")?["cache_tokens"], 4 * 99_968);
    assert_eq!(scenario("none")?["prefill_ratio"], 1.0, "{forecast}");

    let table = stdout_of(cluster.run(&["model", "capacity"])?)?;
    assert!(table.contains("more people fit") && table.contains("with 4 replicas"), "{table}");

    check_refusal(&cluster.run(&["model", "capacity", "absent"])?, 1, &["absent is not served"])
}
