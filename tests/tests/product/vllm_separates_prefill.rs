//! Real vLLM transfers KV caches with NIXL on the CPU, and its answers are those of a single engine.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TIMEOUT, TestCluster, write_tiny_model};
use helixflow_tests::program::stdout_of;
use helixflow_tests::{http, scrape};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::vllm_computes_for_nodes::{REPOSITORY, start_with};

const LEASE_S: u64 = 24;
const TOPICS: [&str; 4] =
    ["The tide is low. ", "Snow falls on hills. ", "A dog barks twice. ", "Bread needs more salt. "];

/// A vLLM server, and its core.
struct Engine {
    address: String,
    processes: Vec<i32>,
}

fn descendants(pid: i32) -> Vec<i32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String =
        threads.filter_map(|task| fs::read_to_string(task.path().join("children")).ok()).collect();
    std::iter::once(pid)
        .chain(children.split_whitespace().flat_map(str::parse).flat_map(descendants))
        .collect()
}

impl Engine {
    /// Finds the node's engine with this `kv_role`.
    fn find(cluster: &TestCluster, role: &str) -> Result<Self> {
        let engine = |pid: i32| {
            let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
            let port = command.split('\0').skip_while(|argument| *argument != "--port").nth(1)?;
            (command.contains(role) && command.split('\0').nth(1) == Some("-m"))
                .then(|| Self { address: format!("127.0.0.1:{port}"), processes: descendants(pid) })
        };

        descendants(cluster.process("node-1")?.pid.cast_signed())
            .into_iter()
            .find_map(engine)
            .context("an engine")
    }

    fn signal(&self, signal: Signal) {
        // A child may have ended with its parent.
        self.processes
            .iter()
            .copied()
            .filter_map(Pid::from_raw)
            .for_each(|pid| kill_process(pid, signal).unwrap_or_default());
    }

    fn metric(&self, name: &str, label: &str) -> Result<f64> {
        let all = scrape::metrics(&self.address)?;
        Ok(scrape::total(
            &all.lines().filter(|line| line.contains(label)).collect::<Vec<_>>().join("\n"),
            name,
        ))
    }
}

/// Returns the greedy answer on a topic, and the length of its prompt. The second topic is a chat.
fn ask(cluster: &TestCluster, model: &str, topic: usize) -> Result<(Value, Value)> {
    let text = TOPICS[topic].repeat(60) + "\n\nWhat is this about?";
    let (path, key, input) = match topic {
        1 => ("/v1/chat/completions", "messages", json!([{ "role": "user", "content": text }])),
        _ => ("/v1/completions", "prompt", json!(text)),
    };
    let request =
        json!({ "model": model, key: input, "temperature": 0, "max_tokens": 12, "ignore_eos": true });
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let (status, body) = http::post_json_within(TIMEOUT, &address, path, &request.to_string())?;
    ensure!(status == 200, "{body}");

    let answer: Value = serde_json::from_str(&body)?;
    Ok((answer["choices"].clone(), answer["usage"]["prompt_tokens"].clone()))
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn answers_stay_right_with_a_transfer_after_its_lease_and_without_the_prefill_replica() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let over_tcp = r#"environment = { UCX_TLS = "tcp", UCX_NET_DEVICES = "lo","#;
    let edit = |file: String| file.replace("environment = {", over_tcp) + "chat_renderer = \"engine\"\n";
    let cluster = start_with("1", &[&write_tiny_model(folder.path())?], edit)?;
    let single = json!({ "model": REPOSITORY, "engine": "vllm-cpu", "context": 1024 });
    let mut file = json!({ "deployments": { "single": single, "m": single } });
    file["deployments"]["m"]["prefill"] = json!({ "min_tokens": 100, "lease_s": LEASE_S });
    stdout_of(cluster.run_with_input(&["apply", "-f", "-", "--prune"], &file.to_string())?)?;

    for count in 1..=3 {
        let is_ready = |replica: &&Value| replica["phase"] == "ready" && replica["model"] != "tiny";
        let ready = |cluster: &TestCluster| {
            Some(cluster.status().ok()?["nodes"][0]["replicas"].as_array()?.iter().filter(is_ready).count())
        };
        cluster.wait_for("a further engine", |cluster| ready(cluster) >= Some(count))?;
    }

    let expected =
        (0..TOPICS.len()).map(|topic| ask(&cluster, "single", topic)).collect::<Result<Vec<_>>>()?;
    let prefill = Engine::find(&cluster, "kv_producer")?;
    let decode = Engine::find(&cluster, "kv_consumer")?;
    let transferred = || decode.metric("vllm:prompt_tokens_by_source_total", "external_kv_transfer");
    for (topic, expected) in expected.iter().enumerate().take(2) {
        let before = transferred()?;
        assert_eq!(ask(&cluster, "m", topic)?, *expected);

        println!(
            "{} of {} prompt tokens were transferred: {}",
            transferred()? - before,
            expected.1,
            expected.0
        );

        assert_eq!(Some(transferred()? - before), expected.1.as_f64());
    }

    let computed = || prefill.metric("vllm:prompt_tokens_total", "");
    let faults: [&dyn Fn(); 2] =
        [&|| thread::sleep(Duration::from_secs(LEASE_S + 2)), &|| prefill.signal(Signal::KILL)];
    for (topic, fault) in (2..).zip(faults) {
        let before = computed()?;
        decode.signal(Signal::STOP);

        let answer = thread::scope(|scope| {
            let answer = scope.spawn(|| ask(&cluster, "m", topic));
            let issued = cluster.wait_for("a ticket", |_| computed().is_ok_and(|now| now > before + 100.0));
            fault();
            decode.signal(Signal::CONT);
            issued.and(answer.join().unwrap())
        })?;
        assert_eq!([&answer, &ask(&cluster, "m", topic)?], [&expected[topic]; 2]);
    }

    let node = scrape::metrics(&cluster.process("node-1")?.http.context("metrics")?)?;
    assert_eq!(scrape::total(&node, "helixflow_replica_kv_transfer_failures_total"), 2.0);

    Ok(())
}
