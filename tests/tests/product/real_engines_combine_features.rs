//! Real vLLM and SGLang on two nodes sleep, wake and load adapters, and vLLM also with prefill replicas of each shape.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::scrape;
use helixflow_tests::tiny_repository::{tiny_repository, tiny_repository_without_padding};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::adapters_are_served_as_models::write_adapter;
use crate::idle_models_return_quickly::put_to_sleep;
use crate::vllm_computes_for_nodes::post;
use crate::vllm_runs_on_several_nodes::engine_processes;
use crate::{sglang_computes_for_nodes, vllm_runs_on_several_nodes};

/// Several prompts, so that each data-parallel rank is likely to get one.
const PROMPTS: u32 = 4;
const PROMPT_TOKENS: u32 = 300;
const TENSOR: [u32; 3] = [2, 1, 1];
const PIPELINE: [u32; 3] = [1, 2, 1];
const DATA: [u32; 3] = [1, 1, 2];

/// The model `m` with sleep mode and an adapter.
struct Subject<'a> {
    cluster: &'a TestCluster,
    engine: &'a str,
    folder: TempDir,
    /// The answers of a single engine.
    expected: Vec<String>,
}

impl<'a> Subject<'a> {
    fn new(cluster: &'a TestCluster, engine: &'a str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::create_dir(folder.path().join("m"))?;

        let files = if engine == "sglang" { tiny_repository_without_padding() } else { tiny_repository() };
        files
            .iter()
            .try_for_each(|(name, content)| fs::write(folder.path().join("m").join(name), content))?;
        write_adapter(&folder.path().join("adapter"), 256, 1, &json!({ "target_modules": ["o_proj"] }))?;

        let subject = Self { cluster, engine, folder, expected: Vec::new() };
        subject.deploy(json!({ "gpus": 1 }))?;

        let expected = subject.answers()?;
        ensure!(
            expected.chunks(2).all(|pair| pair[0] != pair[1]),
            "the adapter changes nothing: {expected:?}"
        );

        Ok(Self { expected, ..subject })
    }

    fn deploy(&self, mut keys: Value) -> Result<()> {
        keys["model"] = json!(self.folder.path().join("m"));
        keys["engine"] = json!(self.engine);
        keys["context"] = json!(512);
        keys["sleep"] = json!(true);
        keys["lora"] = json!({ "max_rank": 8, "max_per_batch": 1 });

        if self.engine == "vllm" && keys["pipeline_parallel_size"] != 2 {
            keys["engine_args"] = json!(["--enforce-eager"]);
        }

        let file = json!({ "deployments": { "m": keys, "adapter": { "model": self.folder.path().join("adapter"), "base": "m" } } });
        stdout_of(self.cluster.run_with_input(&["apply", "-f", "-", "--wait"], &file.to_string())?).map(drop)
    }

    /// Returns the greedy text of the base and of the adapter for each prompt.
    fn answers(&self) -> Result<Vec<String>> {
        let answer = |model: &str, number: u32| {
            let prompt: Vec<u32> =
                (0..PROMPT_TOKENS).map(|position| (position * position / 7 + number) % 26).collect();
            let request = json!({ "model": model, "prompt": prompt, "max_tokens": 12, "temperature": 0, "ignore_eos": true });
            let answer = post(self.cluster, "/v1/completions", &request)?;
            answer["choices"][0]["text"].as_str().map(str::to_owned).with_context(|| answer.to_string())
        };
        (0..PROMPTS).flat_map(|number| ["m", "adapter"].map(|model| answer(model, number))).collect()
    }

    /// Returns the prompt tokens that vLLM has received from other engines, by its own metrics.
    fn transferred(&self) -> f64 {
        let port = |pid: u32| {
            let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
            command.split('\0').skip_while(|argument| *argument != "--port").nth(1).map(str::to_owned)
        };

        let ports: BTreeSet<_> = engine_processes(self.cluster).into_iter().filter_map(port).collect();
        let all: String =
            ports.iter().flat_map(|port| scrape::metrics(&format!("127.0.0.1:{port}"))).collect();
        let lines: Vec<_> = all.lines().filter(|line| line.contains("external_kv_transfer")).collect();
        scrape::total(&lines.join("\n"), "vllm:prompt_tokens_by_source_total")
    }

    fn check_answers(&self, keys: &Value) -> Result<()> {
        let before = self.transferred();
        let answers = self.answers()?;
        ensure!(answers == self.expected, "{answers:?} instead of {:?}", self.expected);

        let transferred = self.transferred() - before;
        let all = f64::from(2 * PROMPTS * PROMPT_TOKENS);
        ensure!(
            keys["prefill"].is_null() || transferred >= all,
            "{transferred} of {all} tokens were transferred"
        );

        Ok(())
    }

    fn check(&self, keys: &Value) -> Result<()> {
        ["adapter", "m"]
            .iter()
            .try_for_each(|name| self.cluster.run(&["model", "remove", name]).map(drop))?;

        self.cluster.wait_for("the end of all engines", |cluster| engine_processes(cluster).is_empty())?;
        self.deploy(keys.clone())?;
        self.check_answers(keys)?;

        let before = engine_processes(self.cluster);
        put_to_sleep(self.cluster, "m")?;
        self.deploy(keys.clone())?;
        ensure!(engine_processes(self.cluster).is_subset(&before), "an engine has started instead of waking");

        self.check_answers(keys).context("after sleep")
    }
}

fn shape([tensor, pipeline, data]: [u32; 3]) -> Value {
    json!({ "nodes": tensor * pipeline * data, "tensor_parallel_size": tensor, "pipeline_parallel_size": pipeline, "data_parallel_size": data })
}

fn with_prefill(decode: [u32; 3], prefill: [u32; 3]) -> Value {
    let mut keys = shape(decode);
    keys["prefill"] = shape(prefill);
    keys["prefill"]["min_tokens"] = json!(1);
    keys
}

fn check_all(cluster: &TestCluster, engine: &str, cases: &[Value]) -> Result<()> {
    let subject = Subject::new(cluster, engine)?;
    cases.iter().try_for_each(|keys| subject.check(keys).with_context(|| keys.to_string()))
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_groups_give_the_texts_of_one_engine_with_prefill_replicas() -> Result<()> {
    let cases = [with_prefill(TENSOR, TENSOR), with_prefill(DATA, DATA), with_prefill([1; 3], TENSOR)];
    check_all(&vllm_runs_on_several_nodes::start()?.cluster, "vllm", &cases)
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_groups_give_the_texts_of_one_engine_as_pipelines() -> Result<()> {
    check_all(&vllm_runs_on_several_nodes::start()?.cluster, "vllm", &[shape(PIPELINE)])
}

#[test]
#[ignore = "needs SGLang: make verify-sglang"]
fn sglang_groups_give_the_texts_of_one_engine() -> Result<()> {
    check_all(&sglang_computes_for_nodes::start("2", "2048")?, "sglang", &[TENSOR, PIPELINE].map(shape))
}
