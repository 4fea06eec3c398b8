//! Short requests to a small model while processes are killed, and the check that each of them has one record.
#![expect(clippy::disallowed_methods, reason = "a test controls real processes in real time")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::net::ClientTls;
use helixflow_env::{Env, Randomness, SeededRandom};
use helixflow_gguf_reference::byte_model;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use serde_json::Value;

use crate::cluster::{TestCluster, new_data_dir};
use crate::full_counts;
use crate::program::stdout_of;
use crate::stream::Answer;

/// The model's id.
pub const MODEL: &str = "bytes";
/// The fewest requests and faults of a run: in `make test`, and in `make verify-records`.
const REQUESTS: (usize, usize) = (1_000, 100_000);
const FAULTS: (usize, usize) = (6, 100);
const CLIENTS: usize = 12;
const FAULT_INTERVAL: Duration = Duration::from_millis(2500);

/// Starts a cluster with the small model, these options of `helixflow up` and these environment variables.
///
/// # Errors
/// When it does not start.
pub fn start_cluster(options: &[&str], variables: &[(&str, &str)]) -> Result<TestCluster> {
    let data_dir = new_data_dir()?;
    let file = data_dir.path().join(format!("{MODEL}.gguf"));
    std::fs::write(&file, byte_model::gguf_file())?;
    let file = file.to_str().context("a path in UTF-8")?;
    TestCluster::start_in(data_dir, &[&["--threads", "1", "--model", file], options].concat(), variables)
}

/// Returns a request for so many tokens.
#[must_use]
pub fn request(model: &str, max_tokens: u32) -> GenerateRequest {
    let sampling = Sampling {
        temperature: Some(1.0),
        max_tokens: Some(max_tokens),
        ignore_eos: true,
        ..Default::default()
    };

    GenerateRequest {
        model: model.to_owned(),
        prompt: Some(Prompt::Text("Hi".to_owned())),
        sampling: Some(sampling),
        ..Default::default()
    }
}

/// What the clients have seen.
#[derive(Debug, Default)]
pub struct SentRequests {
    /// The generated tokens of each answer, by the id of its request.
    pub answered: BTreeMap<String, u32>,
    /// Requests that ended with an error.
    pub failed: usize,
    /// The faults meanwhile.
    pub faults: usize,
}

impl SentRequests {
    /// Sends requests with an API key, and calls `fault` with a random number every few seconds.
    ///
    /// # Errors
    /// When a fault cannot be caused.
    pub fn under_faults(
        cluster: &TestCluster,
        key: &str,
        mut fault: impl FnMut(usize) -> Result<()>,
    ) -> Result<Self> {
        let (requests, faults) = if full_counts() { (REQUESTS.1, FAULTS.1) } else { (REQUESTS.0, FAULTS.0) };
        let runtime = tokio::runtime::Runtime::new()?;
        let random = SeededRandom::new(1);
        let answers = Arc::new(AtomicUsize::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let mut endpoints = cluster.endpoints()?;
        let mut clients = Vec::new();
        let mut sent = Self::default();

        // A local client without TLS would be served as anonymous by a coordinator that does not know its key yet.
        let authorities = stdout_of(cluster.run(&["certificate", "authorities"])?)?;
        let env = Env::real().with_client_tls(ClientTls::new(Some(&authorities))?);
        for _ in 0..CLIENTS {
            endpoints.rotate_left(1);
            let work =
                send(env.clone(), endpoints.clone(), key.to_owned(), Arc::clone(&answers), Arc::clone(&stop));
            clients.push(runtime.spawn(work));
        }

        while answers.load(Relaxed) < requests || sent.faults < faults {
            std::thread::sleep(FAULT_INTERVAL);
            fault(random.next_u64() as usize)?;
            sent.faults += 1;
            ensure!(sent.faults < 20 * faults, "only {} requests were answered", answers.load(Relaxed));
        }

        stop.store(true, Relaxed);
        for client in clients {
            let own = runtime.block_on(client)??;
            sent.answered.extend(own.answered);
            sent.failed += own.failed;
        }

        Ok(sent)
    }

    /// Checks the output of `helixflow usage --requests --json`.
    ///
    /// # Errors
    /// When a request has several records, or an answered one has none with its tokens.
    pub fn check(&self, records: &Value) -> Result<()> {
        let mut recorded = BTreeMap::new();
        for record in records.as_array().context("a list of records")? {
            let earlier = recorded.insert(record["request_id"].as_str().context("a request id")?, record);
            ensure!(earlier.is_none(), "a request is recorded twice: {record} and {earlier:?}");
        }

        for (id, tokens) in &self.answered {
            let record = recorded.get(id.as_str()).with_context(|| format!("request {id} has no record"))?;
            ensure!(
                record["outcome"] == "ok" && record["generated_tokens"] == *tokens,
                "{tokens} tokens were answered: {record}"
            );
        }

        ensure!(recorded.len() <= self.answered.len() + self.failed, "there are more records than requests");
        Ok(())
    }
}

async fn send(
    env: Env,
    endpoints: Vec<String>,
    key: String,
    answers: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> Result<SentRequests> {
    let mut sent = SentRequests::default();
    while !stop.load(Relaxed) {
        // A client stays with a coordinator that answers, so after some kills all would be at the same one.
        let client = Client::new(&env, &endpoints, ClientOptions::default())?.with_key(&key)?;
        for tokens in [1, 2, 3, 16].repeat(4) {
            let read = async {
                let mut stream = client.generate(request(MODEL, tokens)).await?;
                let (answer, _) = Answer::read_from(&mut stream, |_, _| ()).await?;
                anyhow::Ok((stream.request_id().to_owned(), answer.generated))
            };

            match read.await {
                Ok(answer) => {
                    sent.answered.extend([answer]);
                    answers.fetch_add(1, Relaxed);
                }
                Err(_) if stop.load(Relaxed) => return Ok(SentRequests { failed: sent.failed + 1, ..sent }),
                Err(_) => sent.failed += 1,
            }
        }
    }

    Ok(sent)
}
