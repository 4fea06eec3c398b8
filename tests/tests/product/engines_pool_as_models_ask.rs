//! The embeddings of real vLLM and SGLang agree with those of the built-in engine, or the model is refused.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TestCluster, write_tiny_model};
use helixflow_tests::program::{stderr_of, stdout_of};
use serde_json::{Value, json};

use crate::embeddings_are_served::{similarity, texts};
use crate::sglang_computes_for_nodes as sglang;
use crate::vllm_computes_for_nodes::{self as vllm, post};

const DOWNLOAD: &str = "import huggingface_hub, sys; huggingface_hub.snapshot_download(\
    'sentence-transformers/all-MiniLM-L6-v2', local_dir=sys.argv[1], allow_patterns=['*.json', 'vocab.txt', 'model.safetensors'])";

fn embed(cluster: &TestCluster, model: &str, truncation: i32) -> Result<Vec<Vec<f32>>> {
    let request = json!({ "model": model, "input": texts(), "truncate_prompt_tokens": truncation });
    let answer = post(cluster, "/v1/embeddings", &request)?;
    let entries = answer["data"].as_array().with_context(|| answer.to_string())?;
    Ok(serde_json::from_value(entries.iter().map(|entry| entry["embedding"].clone()).collect::<Value>())?)
}

/// Gives one model each pooling mode in turn. The engine must compute the `accepted` one, on texts of up to `longest` tokens.
#[expect(clippy::print_stdout, reason = "the verification reports its figure")]
fn check(
    cluster: &TestCluster,
    python: &Path,
    engine: &str,
    accepted: &str,
    refused: &[&str],
    longest: i32,
) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let model = folder.path().display().to_string();
    stdout_of(Command::new(python).args(["-c", DOWNLOAD, &model]).output()?)?;

    let ask_for = |mode: &str| {
        let settings = json!({ "word_embedding_dimension": 384, format!("pooling_mode_{mode}"): true });
        fs::write(folder.path().join("1_Pooling/config.json"), settings.to_string())
    };

    for mode in refused {
        ask_for(mode)?;
        let output = cluster.run(&["model", "add", &model, "--name=refused", "--engine", engine])?;
        assert!(!output.status.success() && stderr_of(&output).contains("wrong embeddings"), "{output:?}");
    }

    ask_for(accepted)?;
    cluster.add_model(&[&model, "--name=built-in"])?;
    cluster.add_model(&[&model, "--name=attached", "--engine", engine])?;

    let expected = embed(cluster, "built-in", longest)?;
    let found = embed(cluster, "attached", -1)?;
    let least = expected.iter().zip(&found).map(|(left, right)| similarity(left, right)).fold(1.0, f64::min);
    println!("{engine}, {accepted}: the least cosine of {} texts is {least:.6}", found.len());
    assert!(found.len() == texts().len() && found != expected && least > 0.999);

    Ok(())
}

#[test]
#[ignore = "needs SGLang: make verify-sglang"]
fn sglang_embeds_only_by_the_first_token() -> Result<()> {
    check(
        &sglang::start("1", "4096")?,
        "python".as_ref(),
        "sglang",
        "cls_token",
        &["mean_tokens", "max_tokens"],
        250,
    )
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_embeds_by_the_mean_but_not_by_the_maximum() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = vllm::start_with("1", &[&write_tiny_model(folder.path())?], |file| file)?;
    check(&cluster, &vllm::path("HELIXFLOW_TEST_VLLM")?, "vllm-cpu", "mean_tokens", &["max_tokens"], 256)
}
