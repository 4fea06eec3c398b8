//! Stream migration at scale: thousands of nodes are killed while they generate, and every client receives an unchanged
//! answer. Every fortieth kill hits a coordinator instead.
//!
//! `HELIXFLOW_DEATHS` sets how many processes are killed.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_gguf_reference::byte_model;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use helixflow_tests::cluster::{TestCluster, new_data_dir};
use helixflow_tests::full_counts;
use helixflow_tests::stream::Answer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

/// The deaths of a run unless `HELIXFLOW_DEATHS` is set.
const DEATHS: u64 = 20;
/// Each node is killed this often on average. After ten seconds `helixflow up` restarts a process at once.
const LIFE: Duration = Duration::from_secs(12);
/// Different requests, whose answers without deaths are known: in `make test` and in `make verify-deaths`.
const REQUESTS: (u64, u64) = (4, 16);
/// Long enough that an answer is still being computed when its node is killed.
const MAX_TOKENS: u32 = 3_000;
const STREAMS_AT_ONCE: usize = 32;
/// One in so many deaths is that of a coordinator.
const COORDINATOR_DEATHS: u64 = 40;

/// Kills processes of a cluster.
struct Killer {
    cluster: TestCluster,
    model: String,
    state: Mutex<KillerState>,
}

#[derive(Default)]
struct KillerState {
    /// The last process of each name that was killed, so that none is killed twice.
    killed: BTreeMap<String, u32>,
    running: BTreeSet<u64>,
    /// The running streams that have had no chunk since the last kill.
    silent: BTreeSet<u64>,
}

impl Killer {
    fn state(&self) -> MutexGuard<'_, KillerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kills a process unless it is already dead, and returns whether it did.
    ///
    /// Returns `None` until every stream has gone on after the last kill. A gateway ends a stream that loses three replicas without a
    /// token in between, since its request may be the cause. On a busy machine, kills at a fixed rate would do that.
    fn kill(&self, name: &str) -> Option<Result<bool>> {
        let mut state = self.state();
        state.silent.is_empty().then(|| {
            let pid = self.cluster.process(name)?.pid;
            if state.killed.insert(name.to_owned(), pid) == Some(pid) {
                return Ok(false);
            }
            state.silent = state.running.clone();
            Ok(self.cluster.kill(name).is_ok())
        })
    }
}

fn request_count() -> u64 {
    if full_counts() { REQUESTS.1 } else { REQUESTS.0 }
}

fn request(model: &str, number: u64) -> GenerateRequest {
    let sampling = Sampling {
        temperature: Some(1.0),
        max_tokens: Some(MAX_TOKENS),
        ignore_eos: true,
        ..Default::default()
    };

    GenerateRequest {
        model: model.to_owned(),
        prompt: Some(Prompt::Text(format!("Answer {number}: "))),
        sampling: Some(sampling),
        seed: Some(number),
        ..Default::default()
    }
}

/// Returns the node of each replica.
async fn nodes_of_replicas(client: &Client) -> Result<BTreeMap<u64, u64>> {
    let status = client.status().await?;
    let replicas = status.models.into_iter().flat_map(|model| model.replicas);
    Ok(replicas.filter_map(|placed| Some((placed.fence?.replica, placed.parts.first()?.node))).collect())
}

/// Reads one answer, and kills a process meanwhile. Returns the answer, whether a process was killed, and whether the
/// stream had to continue elsewhere. It holds its `turn` until the kill.
async fn lose(killer: &Killer, number: u64, turn: OwnedSemaphorePermit) -> Result<(Answer, bool, bool)> {
    let mut endpoints = killer.cluster.endpoints()?;
    let count = endpoints.len();
    endpoints.rotate_left(number as usize % count);

    let client = Client::new(&Env::real(), &endpoints, ClientOptions::default())?;
    let nodes = nodes_of_replicas(&client).await?;
    let mut outcome = None;
    let after = (number * 7919 % (u64::from(MAX_TOKENS) / 4)) as usize;
    let asked = request(&killer.model, number % request_count());
    let mut turn = Some(turn);
    killer.state().running.insert(number);

    let reading = Answer::read(&client, asked, |answer, replica| {
        killer.state().silent.remove(&number);
        if turn.is_some() && answer.token_count() > after {
            let victim = if number % COORDINATOR_DEATHS == COORDINATOR_DEATHS - 1 {
                Some(format!("coordinator-{}", number / COORDINATOR_DEATHS % count as u64 + 1))
            } else {
                nodes.get(&replica).map(|node| format!("node-{node}"))
            };
            outcome = victim.map_or(Some(Ok(false)), |victim| killer.kill(&victim));

            // Later, its node may have sent the whole answer.
            turn.take_if(|_| outcome.is_some() || answer.token_count() > MAX_TOKENS as usize / 2);
        }
    });

    let (answer, replayed) = reading.await.with_context(|| format!("stream {number}"))?;
    let mut state = killer.state();
    state.running.remove(&number);
    state.silent.remove(&number);
    Ok((answer, outcome.unwrap_or(Ok(false))?, replayed > 0))
}

async fn start(nodes: u64) -> Result<Killer> {
    let data_dir = new_data_dir()?;
    let file = data_dir.path().join("bytes.gguf");
    std::fs::write(&file, byte_model::gguf_file())?;

    let file = file.to_str().context("a path in UTF-8")?;
    let nodes = nodes.to_string();
    let options = ["--threads", "1", "--model", file, "--nodes", &nodes];
    let cluster = TestCluster::start_in(data_dir, &options, &[])?;
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let model = client.status().await?.models.pop().and_then(|placed| placed.model).context("a model")?.id;
    Ok(Killer { cluster, model, state: Mutex::default() })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "keeps all cores busy for a minute: make verify-deaths"]
async fn every_stream_survives_the_death_of_its_node() -> Result<()> {
    let deaths = std::env::var("HELIXFLOW_DEATHS").ok().and_then(|deaths| deaths.parse().ok());
    let deaths: u64 = deaths.unwrap_or(DEATHS);
    let nodes = if deaths > 1_000 { 48 } else { 8 };
    let killer = Arc::new(start(nodes).await?);
    let client = Client::new(&Env::real(), &killer.cluster.endpoints()?, ClientOptions::default())?;
    let mut expected = BTreeMap::new();
    for number in 0..request_count() {
        expected.insert(number, Answer::read(&client, request(&killer.model, number), |_, _| ()).await?.0);
    }

    let mut running = JoinSet::new();
    let limit = Arc::new(Semaphore::new(STREAMS_AT_ONCE));

    // While kills wait for a slow machine, further streams would only slow it down more.
    let turns = Arc::new(Semaphore::new(nodes as usize / 4));
    let mut ticks = interval(LIFE / nodes as u32);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut streams = 0;
    let mut killed = 0;
    let mut moved = 0;

    // A kill misses a stream that its node has sent already. So the run goes on until enough streams have moved.
    while killed < deaths || (moved * 2 <= deaths && killed < 4 * deaths) {
        tokio::select! {
            _ = ticks.tick() => {
                let killer = killer.clone();
                let permit = limit.clone().acquire_owned().await?;
                let turn = turns.clone().acquire_owned().await?;
                running.spawn(async move {
                    let outcome = lose(&killer, streams, turn).await;
                    drop(permit);
                    (streams, outcome)
                });
                streams += 1;
            }
            Some(ended) = running.join_next() => {
                let (number, outcome) = ended?;
                let (answer, is_killed, is_moved) = outcome?;
                ensure!(expected.get(&(number % request_count())) == Some(&answer), "stream {number} differs");
                killed += u64::from(is_killed);
                moved += u64::from(is_moved);
                if is_killed && killed % 500 == 0 {
                    eprintln!("{killed} processes killed, {moved} of {streams} streams moved, all equal");
                }
            }
        }
    }

    eprintln!("{killed} processes killed, {moved} of {streams} streams moved, all equal");
    ensure!(moved * 2 > deaths, "only {moved} streams have lost their node");

    Ok(())
}
