//! Real vLLM runs on the CPU as the attached engine of two nodes, with a model that HelixFlow downloads from the Hugging
//! Face Hub.
//!
//! `make verify-vllm` installs vLLM and names it in the environment.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::path::PathBuf;

use anyhow::{Context, Result};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_model::TokenId;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, Sampling, TokenizeRequest};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::stream::survives_the_death_of_its_node;
use helixflow_tests::{default_model, workspace_root};
use helixflow_text::{EncodeOptions, Tokenizer};

use crate::sampling_parameters_take_effect::{check_sampling, check_scores_are_close};

const REPOSITORY: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";

fn path(variable: &str) -> Result<PathBuf> {
    Ok(std::env::var_os(variable)
        .with_context(|| format!("{variable} is not set: use make verify-vllm"))?
        .into())
}

fn start() -> Result<TestCluster> {
    let python = path("HELIXFLOW_TEST_VLLM")?;
    let data_dir = tempfile::tempdir()?;
    let file = data_dir.path().join("engine.toml");
    let example = std::fs::read_to_string(workspace_root().join("cluster-configs/engines/vllm-cpu.toml"))?;
    std::fs::write(&file, example.replace("/opt/vllm/bin/python", &python.to_string_lossy()))?;
    let file = file.to_string_lossy().into_owned();
    let options = ["--coordinators", "1", "--nodes", "2", "--threads", "1", "--context", "1024"];
    TestCluster::start_in(
        data_dir,
        &[&options[..], &["--model", REPOSITORY, "--engine", &file]].concat(),
        &[],
    )
}

/// Compares the tokens with those of the same model's GGUF file.
async fn texts_have_the_tokens_of_the_gguf_file(client: &Client, model: &str) -> Result<()> {
    let file = default_model::open()?;
    let tokenizer = Tokenizer::new(&default_model::vocabulary(file.metadata())?)?;
    for entry in std::fs::read_dir(workspace_root().join("tests/data/texts"))? {
        let text = std::fs::read_to_string(entry?.path())?;
        let expected = tokenizer.encode(&text, EncodeOptions::PLAIN_TEXT, &|_| true)?;
        let request = TokenizeRequest { model: model.to_owned(), text, ..Default::default() };
        let tokens = client.tokenize(request).await?.ids;
        assert!(tokens.into_iter().map(TokenId).eq(expected));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs vLLM, of which five gigabytes are installed: make verify-vllm"]
async fn vllm_serves_a_repository_and_continues_sampled_answers() -> Result<()> {
    let cluster = start()?;
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let model = client.models().await?.pop_first().context("a model")?;
    texts_have_the_tokens_of_the_gguf_file(&client, &model).await?;
    let answer = stdout_of(cluster.run(&["chat", "What is the capital of France? Answer in English."])?)?;
    assert!(answer.contains("Paris"), "{answer}");
    check_sampling(&cluster)?;
    check_scores_are_close(&cluster)?;

    let sampling = Sampling { temperature: Some(0.8), max_tokens: Some(60), ..Default::default() };
    let request = GenerateRequest {
        model,
        prompt: Some(Prompt::Text("Once upon a time".to_owned())),
        sampling: Some(sampling),
        seed: Some(1),
        ..Default::default()
    };
    survives_the_death_of_its_node(&cluster, &client, request).await
}
