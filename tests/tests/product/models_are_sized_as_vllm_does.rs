//! Published models get the GPUs, the context and the KV cache that `docs/reference/measurements.md` lists, and those agree with vLLM's
//! own formulas.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::families::{Family, families};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::stand_in_hub::StandInHub;
use helixflow_tests::workspace_root;
use serde_json::{Value, json};

use crate::models_are_served_by_their_names::{repository, start};
use crate::vllm_computes_for_nodes::run_script;

/// The memory of an H100, an H200 and an L4 in MiB, as their driver reports it.
const GPU_MIB: [u64; 3] = [81_559, 143_771, 23_034];
const MODELS: [&str; 10] = [
    "Qwen/Qwen2.5-7B-Instruct",
    "meta-llama/Llama-3.1-8B-Instruct",
    "google/gemma-3-4b-it",
    "openai/gpt-oss-20b",
    "Qwen/Qwen3-32B",
    "meta-llama/Llama-3.3-70B-Instruct",
    "MiniMaxAI/MiniMax-M2.5",
    "zai-org/GLM-4.7",
    "deepseek-ai/DeepSeek-V3",
    "zai-org/GLM-5.2-FP8",
];

fn family(repo: &str) -> Result<Family> {
    families().into_iter().find(|family| family.repo == repo).with_context(|| format!("no family has {repo}"))
}

/// Starts machines with eight GPUs each and the shipped vLLM configuration, whose program never starts.
fn machines(hub: &StandInHub, count: u32, gpu_mib: u64) -> Result<TestCluster> {
    let folder = tempfile::tempdir()?;
    let shipped = fs::read_to_string(workspace_root().join("cluster-configs/engines/vllm.toml"))?;
    let file = folder.path().join("vllm.toml");
    fs::write(&file, shipped.replace(r#""vllm", "serve""#, r#""false""#))?;

    let engine = format!("--engine={}", file.display());
    let memory = format!("--memory={}", 8 * gpu_mib);
    let cluster = start(
        hub,
        &["--coordinators=1", &format!("--nodes={count}"), "--threads=1", "--gpus=8", &memory, &engine],
    )?;
    stdout_of(cluster.run(&["model", "remove", "tiny"])?)?;
    Ok(cluster)
}

fn hub() -> Result<StandInHub> {
    let hub = StandInHub::start()?;
    for repo in MODELS {
        hub.publish(repo, repository(&family(repo)?));
    }
    Ok(hub)
}

/// Returns the estimate for each model on an empty machine; null if it does not fit.
fn estimates(cluster: &TestCluster) -> Result<Vec<Value>> {
    let file = cluster.data_dir().join("models.json");
    let estimate = |repo: &str| {
        fs::write(&file, json!({ "deployments": { repo: { "model": repo } } }).to_string())?;
        let applied = cluster.json(&["apply", "--dry-run", "--json", "-f", &file.to_string_lossy()])?;
        let estimate = &applied["deployments"][0]["estimates"][0];
        Ok(if estimate["gpus"].as_u64() > Some(8) { Value::Null } else { estimate.clone() })
    };
    MODELS.into_iter().map(estimate).collect()
}

/// Returns the estimate for each model, after comparing it with this column of the documented table.
fn documented_estimates(cluster: &TestCluster, column: usize) -> Result<Vec<Value>> {
    let page = fs::read_to_string(workspace_root().join("docs/reference/measurements.md"))?;
    let estimates = estimates(cluster)?;
    for (repo, estimate) in MODELS.into_iter().zip(&estimates) {
        let cells = page.lines().find_map(|line| line.strip_prefix(&format!("| {repo} |"))).context(repo)?;
        let cell = format!("{} / {} / {}", estimate["gpus"], estimate["context"], estimate["kv_tokens"]);
        assert_eq!(
            cells.split('|').nth(column).map(str::trim),
            Some(if estimate.is_null() { "–" } else { &cell }),
            "{repo}"
        );
    }

    Ok(estimates)
}

#[test]
fn ten_models_get_the_documented_gpus_and_a_count_that_vllm_refuses_is_refused() -> Result<()> {
    let hub = hub()?;
    let cluster = machines(&hub, 1, GPU_MIB[1])?;
    documented_estimates(&cluster, 1)?;
    check_refusal(&cluster.run(&["model", "add", MODELS[0], "--gpus=8"])?, 1, &["use one of 1, 2, 4"])?;
    assert!(hub.state().downloads.iter().all(|(_, range)| range.end <= 256), "more than headers was read");
    Ok(())
}

#[test]
fn the_documented_file_and_the_bare_name_put_a_model_on_two_machines() -> Result<()> {
    let hub = hub()?;
    let cluster = machines(&hub, 2, GPU_MIB[0])?;
    let page = fs::read_to_string(workspace_root().join("docs/serve/multi-node.md"))?;
    let documented = page.split("```").find_map(|block| block.strip_prefix("yaml")).context("a file")?;
    let file = cluster.data_dir().join("models.yaml");
    for (name, text) in
        [("deepseek", documented), ("bare", "deployments: {bare: {model: deepseek-ai/DeepSeek-V3}}")]
    {
        fs::write(&file, text)?;
        let planned = cluster.json(&["apply", "--dry-run", "--json", "-f", &file.to_string_lossy()])?;
        assert_eq!(planned["deployments"][0]["estimates"][0]["gpus"], 16, "{planned}");

        stdout_of(cluster.run(&["apply", "-f", &file.to_string_lossy()])?)?;

        // The weights fit no disk here, so only the event of the placement lasts.
        let is_placed = |line: &str| {
            line.contains(&format!("place {name} "))
                && line.contains("-tp8-pp2-")
                && line.matches("(GPUs 0,1,2,3,4,5,6,7)").count() == 2
        };

        cluster.wait_for("a rank on eight GPUs of each node", |cluster| {
            cluster.run(&["events"]).and_then(stdout_of).is_ok_and(|events| events.lines().any(is_placed))
        })?;
        stdout_of(cluster.run(&["model", "remove", name])?)?;
    }

    Ok(())
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn the_estimates_agree_with_the_formulas_of_vllm_within_a_tenth() -> Result<()> {
    let hub = hub()?;
    let mut cases = Vec::new();
    for (column, gpu_mib) in GPU_MIB.into_iter().enumerate() {
        let fitting = MODELS
            .into_iter()
            .zip(documented_estimates(&machines(&hub, 1, gpu_mib)?, column)?)
            .filter(|(_, estimate)| !estimate.is_null());
        for (repo, estimate) in fitting {
            let Family { small_files, weight_bytes, .. } = family(repo)?;
            let config: Value = serde_json::from_slice(&small_files["config.json"])?;
            cases.push(json!({ "repo": repo, "config": config, "weights": weight_bytes, "gpu_mib": gpu_mib, "estimate": estimate }));
        }
    }

    let tokens: Vec<f64> =
        serde_json::from_str(&run_script("vllm_kv_tokens.py", &[&json!(cases).to_string()])?)?;
    assert_eq!(tokens.len(), cases.len());

    for (case, tokens) in cases.iter().zip(tokens) {
        let ratio = case["estimate"]["kv_tokens"].as_f64().context("tokens")? / tokens;
        println!("{} on {} MiB: {ratio:.3} of vLLM's {tokens:.0} tokens", case["repo"], case["gpu_mib"]);
        assert!((0.9..=1.1).contains(&ratio), "{case}");
    }

    Ok(())
}
