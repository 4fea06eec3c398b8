//! Measures picks from the routing table of a coordinator in this process, while another process sends the reports.
//!
//! A pick does what each request does: it loads the current table and picks a replica. There is a pause between picks, so
//! that the CPU caches are cold as for real requests. Each pick is measured in thread CPU time, which excludes waiting for a
//! core, and in wall time.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use helixflow_coordinator::{CoordinatorConfig, CoordinatorServer, RoutingView};
use helixflow_env::{Env, Randomness, SeededRandom};
use helixflow_model::{DataRank, ModelId, Region};
use helixflow_policy::routing::{InFlight, PickContext, PriorityTier, RoutingTable, pick};
use metrics_exporter_prometheus::PrometheusBuilder;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::node_report::{MODEL, REGION};

/// The number of picking threads.
const THREADS: u64 = 4;
/// The pause between two picks of a thread.
const PAUSE: Duration = Duration::from_millis(2);
/// One of this many picks is compared with all candidates, which takes a hundred times as long as the pick.
const COMPARED: u64 = 8;
/// The time limit for the nodes to reconnect.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum age of the values of a node that reports.
const FRESH: Duration = Duration::from_millis(2500);

/// The results; times are in microseconds.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PickStats {
    pub(crate) candidates: usize,
    pub(crate) picks: usize,
    pub(crate) cpu_p50: f64,
    pub(crate) cpu_p99: f64,
    pub(crate) wall_p50: f64,
    pub(crate) wall_p99: f64,
    /// The expected time of the picked replica divided by the shortest of all replicas.
    pub(crate) error_mean: f64,
    pub(crate) error_p99: f64,
    /// The number of new tables per second.
    pub(crate) swaps: f64,
}

/// The measurements of one thread.
#[derive(Default)]
struct PickSamples {
    cpu: Vec<f64>,
    wall: Vec<f64>,
    errors: Vec<f64>,
    swaps: usize,
}

/// Starts the coordinator, waits until all nodes are in its routing table, and measures picks.
pub(crate) async fn measure(config: &Path, nodes: usize, time: Duration) -> Result<PickStats> {
    let config: CoordinatorConfig = toml::from_str(&std::fs::read_to_string(config)?)?;
    let metrics = PrometheusBuilder::new().build_recorder().handle();
    let coordinator = CoordinatorServer::start(config, Env::real(), metrics).await?;
    let routing = coordinator.routing().clone();

    let serve = tokio::spawn(coordinator.serve(std::future::pending()));
    let began = Instant::now();
    while fresh(&routing) < nodes {
        ensure!(!serve.is_finished(), "the coordinator has ended");
        ensure!(began.elapsed() < TIMEOUT, "only {} of {nodes} nodes are in the table", fresh(&routing));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let pickers = (0..THREADS).map(|seed| {
        let routing = routing.clone();
        std::thread::spawn(move || picks(&routing, seed, time))
    });
    let pickers: Vec<_> = pickers.collect();
    let samples: Vec<PickSamples> = tokio::task::spawn_blocking(|| {
        let join = |picker: std::thread::JoinHandle<Result<PickSamples>>| match picker.join() {
            Ok(samples) => samples,
            Err(_) => bail!("a picking thread panicked"),
        };
        pickers.into_iter().map(join).collect::<Result<Vec<_>>>()
    })
    .await??;

    let remaining = fresh(&routing);
    ensure!(remaining >= nodes * 99 / 100, "only {remaining} of {nodes} nodes reported until the end");

    summary(&samples, nodes, time)
}

/// Returns the number of candidates whose nodes reported recently.
fn fresh(routing: &RoutingView) -> usize {
    routing.with_table(|table, _| table.candidates().filter(|candidate| candidate.age < FRESH).count())
}

fn picks(routing: &RoutingView, seed: u64, time: Duration) -> Result<PickSamples> {
    let random = SeededRandom::new(seed);
    let region = Region::new(REGION)?;
    let model = ModelId::new(MODEL)?;

    let mut samples = PickSamples::default();
    let mut last_table = 0;
    let began = Instant::now();
    for n in 0.. {
        if began.elapsed() > time {
            break;
        }

        std::thread::sleep(PAUSE);
        let context = PickContext::new(&region, random.next_u64());
        let cpu = cpu_now();
        let wall = Instant::now();

        let (cpu_end, wall_end, error, table) = routing.with_table(|table, own| {
            let picked = pick(table, &model, None, &context, own).map(|pick| pick.candidate);
            let cpu_end = cpu_now();
            let wall_end = Instant::now();
            let is_compared = n % COMPARED == 0;
            let error = picked.map(|picked| {
                let expected = picked.expected_with_own(own(picked.rank));
                is_compared.then(|| expected.as_secs_f64() / best(table, &model, own).as_secs_f64())
            });
            (cpu_end, wall_end, error, std::ptr::from_ref(table) as usize)
        });
        samples.cpu.push((cpu_end - cpu).as_secs_f64() * 1e6);
        samples.wall.push((wall_end - wall).as_secs_f64() * 1e6);
        samples.errors.extend(error?);
        samples.swaps += usize::from(std::mem::replace(&mut last_table, table) != table);
    }

    Ok(samples)
}

/// Returns the shortest expected time of all available candidates.
fn best(table: &RoutingTable, model: &ModelId, own: &dyn Fn(DataRank) -> InFlight) -> Duration {
    let open = table.ready(model).filter(|candidate| candidate.tier == PriorityTier::Open);
    open.map(|candidate| candidate.expected_with_own(own(candidate.rank))).min().unwrap_or_default()
}

/// Returns the CPU time of this thread.
fn cpu_now() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    let seconds = u64::try_from(time.tv_sec);
    let nanos = u32::try_from(time.tv_nsec);
    Duration::new(seconds.unwrap_or_default(), nanos.unwrap_or_default())
}

fn summary(samples: &[PickSamples], candidates: usize, time: Duration) -> Result<PickStats> {
    let swaps = samples.iter().map(|thread| thread.swaps.saturating_sub(1)).max().unwrap_or_default();
    let sorted = |of: fn(&PickSamples) -> &Vec<f64>| {
        let mut all: Vec<f64> = samples.iter().flat_map(of).copied().collect();
        all.sort_by(f64::total_cmp);
        all
    };

    let cpu = sorted(|samples| &samples.cpu);
    let wall = sorted(|samples| &samples.wall);
    let errors = sorted(|samples| &samples.errors);
    Ok(PickStats {
        candidates,
        picks: cpu.len(),
        cpu_p50: percentile(&cpu, 500)?,
        cpu_p99: percentile(&cpu, 990)?,
        wall_p50: percentile(&wall, 500)?,
        wall_p99: percentile(&wall, 990)?,
        error_mean: errors.iter().sum::<f64>() / errors.len().max(1) as f64,
        error_p99: percentile(&errors, 990)?,
        swaps: swaps as f64 / time.as_secs_f64(),
    })
}

/// Returns a percentile, for example `permille` 990 for the 99th.
fn percentile(sorted: &[f64], permille: usize) -> Result<f64> {
    let last = sorted.len().checked_sub(1).context("nothing was picked")?;
    sorted.get(last * permille / 1000).copied().context("permille must be at most 1000")
}
