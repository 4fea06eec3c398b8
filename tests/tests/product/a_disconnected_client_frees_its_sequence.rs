//! When a client drops its stream or is killed, its sequence is freed long before the answer would have been complete.

use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::{binary, http};

/// Far more tokens than a sequence generates between two checks of the cluster.
const MAX_TOKENS: u32 = 8_000;
const PROMPT: &str = "Once upon a time";

/// Returns the number of active sequences.
fn active(cluster: &TestCluster) -> Option<u64> {
    cluster.status().ok()?["nodes"][0]["replicas"][0]["active"].as_u64()
}

/// Returns the number of tokens that the gateway has streamed so far.
fn streamed_tokens(cluster: &TestCluster) -> Result<f64> {
    let address = cluster.process("coordinator-1")?.http.context("an HTTP port")?;
    let (_, metrics) = http::get(&address, "/metrics")?;
    let lines = metrics.lines().filter(|line| line.starts_with("helixflow_gateway_generated_tokens_total"));
    Ok(lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum())
}

#[test]
fn a_disconnected_client_frees_its_sequence() -> Result<()> {
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "1"])?;
    a_dropped_stream_is_freed(&cluster)?;
    a_killed_client_is_freed(&cluster)?;

    let tokens = streamed_tokens(&cluster)?;
    assert!(
        tokens > 0.0 && tokens < f64::from(MAX_TOKENS),
        "{tokens} tokens were streamed: one stream ran to its end"
    );

    Ok(())
}

fn a_dropped_stream_is_freed(cluster: &TestCluster) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let stream = runtime.block_on(async {
        let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
        let request = GenerateRequest {
            model: "smollm2-135m-instruct".to_owned(),
            prompt: Some(Prompt::Text(PROMPT.to_owned())),
            sampling: Some(Sampling { max_tokens: Some(MAX_TOKENS), ignore_eos: true, ..Default::default() }),
            ..Default::default()
        };
        let mut stream = client.generate(request).await?;

        for _ in 0..4 {
            stream.next().await?.context("the stream ended early")?;
        }

        anyhow::Ok(stream)
    })?;

    cluster.wait_for("the sequence to be active", |c| active(c) == Some(1))?;
    drop(stream);
    cluster.wait_for("the sequence to be freed", |c| active(c) == Some(0))
}

fn a_killed_client_is_freed(cluster: &TestCluster) -> Result<()> {
    let mut client = Command::new(binary()?)
        .args([
            "generate",
            PROMPT,
            "--max-tokens",
            &MAX_TOKENS.to_string(),
            "--temperature",
            "2",
            "--data-dir",
        ])
        .arg(cluster.data_dir())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()?;

    let started = cluster.wait_for("the sequence to be active", |c| active(c) == Some(1));
    client.kill()?;
    client.wait()?;
    started?;
    cluster.wait_for("the sequence to be freed", |c| active(c) == Some(0))
}
