//! Real SGLang runs on the CPU as an attached engine, with the shipped engine file.
//!
//! `make verify-sglang` installs SGLang and puts it on the PATH.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::http;
use helixflow_tests::program::stdout_of;
use helixflow_tests::sse::EventStream;
use helixflow_tests::stream_hold::HeldStreams;
use helixflow_tests::tiny_repository::tiny_repository;
use serde_json::{Value, json};

use crate::a_real_model_calls_tools::{MODEL as TOOL_MODEL, check_tool_loops};
use crate::adapters_are_served_as_models::write_adapter;
use crate::conversations_stay_with_their_caches::predictions_agree_with_the_engine;
use crate::idle_models_return_quickly::wait_for_sleepers;
use crate::sampling_parameters_take_effect::{check_sampling, check_scores_are_close};
use crate::vllm_computes_for_nodes::{LONG_TEXT, REPOSITORY, post, question, tenants_share_no_cached_tokens};

const COMPLETIONS: &str = "/v1/completions";
const CHAT: &str = "/v1/chat/completions";

/// Starts a cluster without models, whose engines have KV caches of this size.
pub(crate) fn start(nodes: &str, kv_tokens: &str) -> Result<TestCluster> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("engine.toml");
    let model = helixflow_tests::cluster::write_tiny_model(folder.path())?;

    // The memory saver needs a GPU.
    fs::write(&file, "[[engines]]\nextends = 'sglang'\nsleep_arguments = ['--enable-weights-cpu-backup']\n")?;
    let engine = format!("--engine={}", file.display());
    let options = [
        "--coordinators=1",
        "--gpus=2",
        "--threads=1",
        "--memory=32000",
        "--allow-faults",
        "--nodes",
        nodes,
        "--model",
        &model,
        &engine,
    ];

    let cluster = TestCluster::start_in(folder, &options, &[("KV_TOKENS", kv_tokens)])?;
    stdout_of(cluster.run(&["model", "remove", "tiny"])?)?;
    Ok(cluster)
}

fn deploy(cluster: &TestCluster, name: &str, mut keys: Value) -> Result<()> {
    keys["engine"] = json!("sglang");
    keys["context"] = json!(1024);
    let file = json!({ "deployments": { name: keys } }).to_string();
    stdout_of(cluster.run_with_input(&["apply", "-f", "-", "--wait"], &file)?).map(drop)
}

fn greedy(model: &str, prompt: impl Into<Value>, tokens: u32) -> Value {
    json!({ "model": model, "prompt": prompt.into(), "max_tokens": tokens, "temperature": 0, "ignore_eos": true })
}

fn text(answer: &Value) -> Result<String> {
    let choice = &answer["choices"][0];
    let text = choice["text"].as_str().or_else(|| choice["message"]["content"].as_str());
    text.map(str::to_owned).with_context(|| answer.to_string())
}

/// The SGLang that a node of the test's cluster has started, for requests that bypass HelixFlow.
struct Engine {
    pid: String,
    /// The arguments and the environment variables.
    words: Vec<String>,
}

impl Engine {
    fn of(cluster: &TestCluster, node: &str) -> Result<Self> {
        let find = |entry: fs::DirEntry| {
            fs::read_link(entry.path().join("fd/2"))
                .ok()
                .filter(|log| log.starts_with(cluster.data_dir().join(node)))?;

            let read = |file: &str| fs::read_to_string(entry.path().join(file)).unwrap_or_default();
            let words: Vec<_> =
                ["cmdline", "environ"].map(read).concat().split(['\0', '=']).map(str::to_owned).collect();
            let pid = entry.file_name().into_string().ok()?;
            words.get(1)?.ends_with("/sglang").then_some(Self { pid, words })
        };
        fs::read_dir("/proc")?.flatten().find_map(find).context("the node runs no SGLang")
    }

    fn setting(&self, name: &str) -> Result<&String> {
        self.words.iter().skip_while(|word| *word != name).nth(1).with_context(|| name.to_owned())
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let key = self.setting(if path.starts_with("/v1") { "--api-key" } else { "SGLANG_ADMIN_API_KEY" })?;
        let address = format!("127.0.0.1:{}", self.setting("--port")?);
        let body = body.to_string();
        let headers =
            format!("host: {address}\r\nauthorization: Bearer {key}\r\ncontent-type: application/json");
        let request =
            format!("POST {path} HTTP/1.0\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        Ok(serde_json::from_str(&http::exchange(&address, &request)?.1)?)
    }
}

/// The engines have room for 600 tokens, which is less than the context.
fn check_the_end_of_the_cache(cluster: &TestCluster) -> Result<()> {
    for length in [585, 594] {
        let answer = post(cluster, COMPLETIONS, &greedy(REPOSITORY, vec![500; length], 100))?;
        ensure!(answer["usage"]["total_tokens"] == 595, "{answer}");
    }

    let answer = post(cluster, COMPLETIONS, &greedy(REPOSITORY, vec![500; 595], 1))?;
    ensure!(answer["error"]["code"] == "PROMPT_TOO_LONG", "{answer}");

    Ok(())
}

#[test]
#[ignore = "needs SGLang: make verify-sglang"]
fn the_greedy_text_is_that_of_sglang_itself_also_after_a_kill() -> Result<()> {
    let cluster = start("2", "600")?;
    deploy(&cluster, REPOSITORY, json!({ "model": REPOSITORY, "replicas": 2 }))?;
    let engine = Engine::of(&cluster, "node-1")?;
    let mut story = greedy(REPOSITORY, "Once upon a time", 40);
    let mut chat = question("What is the capital of France?");
    chat["max_tokens"] = json!(16);
    assert_eq!(text(&post(&cluster, CHAT, &chat)?)?, text(&engine.post(CHAT, &chat)?)?);
    let expected = text(&engine.post(COMPLETIONS, &story)?)?;
    assert_eq!(text(&post(&cluster, COMPLETIONS, &story)?)?, expected);

    check_sampling(&cluster)?;
    check_scores_are_close(&cluster)?;
    check_the_end_of_the_cache(&cluster)?;
    tenants_share_no_cached_tokens(&cluster, question(&LONG_TEXT.repeat(10)))?;
    let logprob = |temperature: f64| {
        let mut request = greedy(REPOSITORY, "The capital of France is", 1);
        request["temperature"] = json!(temperature);
        request["logprobs"] = json!(2);

        let answer = post(&cluster, COMPLETIONS, &request)?;
        answer["choices"][0]["logprobs"]["top_logprobs"][0][" Paris"]
            .as_f64()
            .with_context(|| answer.to_string())
    };
    assert!((logprob(0.0)? - logprob(0.5)?).abs() < 1e-3);

    story["stream"] = json!(true);
    story["stream_options"] = json!({ "include_usage": true });
    let mut held = Some(HeldStreams::after(&cluster, 10)?);
    let (continued, last) = EventStream::open(&cluster, COMPLETIONS, &story, &[])?.completion(|events| {
        let Some(held) = held.take_if(|_| events >= 5) else { return Ok(()) };
        stdout_of(Command::new("kill").args(["-9", &Engine::of(&cluster, &held.node()?)?.pid]).output()?)
            .map(drop)
    })?;
    assert!(continued == expected && last["other_numerics_from"].is_u64(), "{continued:?} {last}");
    Ok(())
}

#[test]
#[ignore = "needs SGLang: make verify-sglang"]
fn granite_completes_tool_loops_in_each_api() -> Result<()> {
    let cluster = start("1", "4096")?;
    deploy(&cluster, TOOL_MODEL, json!({ "model": TOOL_MODEL }))?;
    check_tool_loops(&cluster)
}

#[test]
#[ignore = "needs SGLang: make verify-sglang"]
fn cached_tokens_are_predicted_and_two_adapters_answer_before_and_after_sleep() -> Result<()> {
    let cluster = start("1", "3072")?;
    let folder = tempfile::tempdir()?;
    let keys = json!({ "model": REPOSITORY, "sleep": true, "lora": { "max_rank": 8 } });
    deploy(&cluster, REPOSITORY, keys.clone())?;
    println!(
        "cached, by the gateway and by SGLang: {:?} %",
        predictions_agree_with_the_engine(&cluster, REPOSITORY, 4)?
    );

    let engine = Engine::of(&cluster, "node-1")?;
    let request = |model: &str| greedy(model, "Once upon a time,", 12);
    let add = |name: &str, seed, module: &str| {
        let keys = json!({ "base_model_name_or_path": REPOSITORY, "target_modules": [module] });
        let path = write_adapter(&folder.path().join(name), 576, seed, &keys)?;
        stdout_of(cluster.run(&["model", "add", &path, "--name", name, "--base", REPOSITORY])?).map(|_| path)
    };
    let mut expected = vec![text(&engine.post(COMPLETIONS, &request(REPOSITORY))?)?];
    for (name, seed) in [("a", 1), ("b", 2)] {
        engine.post(
            "/load_lora_adapter",
            &json!({ "lora_name": name, "lora_path": add(name, seed, "o_proj")? }),
        )?;

        let own = text(&engine.post(COMPLETIONS, &request(&format!("{REPOSITORY}:{name}")))?)?;
        assert!(!expected.contains(&own), "{own}");

        expected.push(own);
    }
    let answer = |model: &str| text(&post(&cluster, COMPLETIONS, &request(model))?);
    let answers = || [REPOSITORY, "a", "b"].map(answer).into_iter().collect::<Result<Vec<_>>>();
    assert_eq!(answers()?, expected);

    add("broken", 3, "q_proj")?;
    let error = answer("broken").unwrap_err().to_string();
    println!("{error}");
    assert!(error.contains("UNKNOWN_ADAPTER") && !error.contains("node-1/"), "{error}");

    stdout_of(cluster.run(&["model", "scale", REPOSITORY, "0"])?)?;
    wait_for_sleepers(&cluster, 1)?;
    deploy(&cluster, REPOSITORY, keys)?;
    assert_eq!((answers()?, Engine::of(&cluster, "node-1")?.pid), (expected, engine.pid));
    Ok(())
}

#[test]
#[ignore = "needs SGLang: make verify-sglang"]
fn a_model_on_two_nodes_gives_the_text_of_one_engine() -> Result<()> {
    let cluster = start("2", "2048")?;
    let folder = tempfile::tempdir()?;
    tiny_repository().iter().try_for_each(|(name, content)| fs::write(folder.path().join(name), content))?;

    let answer = |tensor: u32, pipeline: u32| {
        let name = format!("m{tensor}{pipeline}");
        let nodes = tensor * pipeline;
        let keys = json!({ "model": folder.path(), "nodes": nodes, "tensor_parallel_size": tensor, "pipeline_parallel_size": pipeline });
        deploy(&cluster, &name, keys)?;
        let answer = text(&post(&cluster, COMPLETIONS, &greedy(&name, "the tide is low", 32))?)?;
        stdout_of(cluster.run(&["model", "remove", &name])?).map(|_| answer)
    };
    let expected = answer(1, 1)?;
    assert!(expected.len() > 16, "{expected:?}");

    let removed_flag = json!({ "model": folder.path(), "engine_args": ["--disable-cuda-graph"] });
    let refusal = deploy(&cluster, "refused", removed_flag).unwrap_err().to_string();
    assert!(refusal.contains("has no flag --disable-cuda-graph"), "{refusal}");
    assert_eq!([answer(2, 1)?, answer(1, 2)?], [expected.clone(), expected]);

    Ok(())
}
