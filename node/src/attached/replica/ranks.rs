//! The data-parallel ranks of a replica, usually one. Each has its own batch, queue and cache, and gateways choose among them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use helixflow_control::least_busy;
use helixflow_model::LoadReport;
use tokio_util::task::AbortOnDropHandle;

use crate::attached::dialect::series_of_rank;
use crate::attached::request::calls::Calls;
use crate::attached::traffic::{OpenSequences, Rejection, Traffic};
use crate::backend::Caller;

/// The interval at which the engine's metrics are read.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// The ranks of one engine.
pub(super) struct Ranks {
    /// The calls to each rank; never empty.
    pub(super) calls: Vec<Calls>,
    turn: AtomicUsize,
    _metrics: AbortOnDropHandle<()>,
}

impl Ranks {
    /// Gives each rank its traffic, and starts to read the engine's metrics.
    pub(super) fn new(
        engine: &Calls,
        traffic: Vec<Arc<Traffic>>,
        is_asleep: Arc<tokio::sync::Mutex<bool>>,
    ) -> Self {
        let is_single = traffic.len() == 1;
        let client = |rank| if is_single { engine.client.clone() } else { engine.client.of_rank(rank) };
        let calls: Vec<_> = (0..)
            .zip(traffic)
            .map(|(rank, traffic)| Calls {
                client: client(rank),
                traffic,
                pull_site: engine.pull_site.map(|site| site.of_rank(rank)),
                ..engine.clone()
            })
            .collect();

        let metrics = AbortOnDropHandle::new(tokio::spawn(read_metrics(calls.clone(), is_asleep)));
        Self { calls, turn: AtomicUsize::new(0), _metrics: metrics }
    }

    pub(super) fn traffic(&self) -> impl Iterator<Item = &Arc<Traffic>> {
        self.calls.iter().map(|calls| &calls.traffic)
    }

    /// Returns the rank that a gateway has named, unless its queue is full, or else the least busy one.
    pub(super) fn choose(&self, named: Option<usize>) -> usize {
        if self.calls.len() == 1 {
            return 0;
        }
        let has_room = |rank: &usize| self.calls.get(*rank).is_some_and(|calls| !calls.traffic.is_full());
        named.filter(has_room).unwrap_or_else(|| least_busy(&self.loads(), self.turn.fetch_add(1, Relaxed)))
    }

    /// Admits a request with this many sequences.
    pub(super) fn enter(&self, caller: Caller, sequences: u32) -> Result<(Calls, OpenSequences), Rejection> {
        let calls = &self.calls[caller.rank.unwrap_or_else(|| self.choose(None))];
        Ok((calls.clone(), calls.traffic.enter(sequences, caller.tenant)?))
    }

    fn loads(&self) -> Vec<LoadReport> {
        self.traffic().map(|traffic| traffic.load()).collect()
    }

    /// Returns the load of all ranks together.
    pub(super) fn load(&self) -> LoadReport {
        let loads = self.loads();
        let sum = |read: fn(&LoadReport) -> u32| loads.iter().map(read).fold(0, u32::saturating_add);

        // An idle rank keeps its last rate, which counts only while all are idle.
        let busy = loads.iter().filter(|load| load.active > 0).map(|load| load.millitokens_per_second);
        let idle = || loads.iter().map(|load| load.millitokens_per_second).max();
        LoadReport {
            queued: sum(|load| load.queued),
            active: sum(|load| load.active),
            kv_pages_free: sum(|load| load.kv_pages_free),
            kv_pages_total: sum(|load| load.kv_pages_total),
            prefill_backlog: sum(|load| load.prefill_backlog),
            sequences: sum(|load| load.sequences),
            millitokens_per_second: busy.reduce(u64::saturating_add).or_else(idle).unwrap_or(0),
            busy_milli: loads.iter().map(|load| load.busy_milli).max().unwrap_or(0),
        }
    }
}

/// Reads the KV cache usage and the queue of each rank.
async fn read_metrics(ranks: Vec<Calls>, is_asleep: Arc<tokio::sync::Mutex<bool>>) {
    let mut ticks = tokio::time::interval(METRICS_INTERVAL);
    loop {
        ticks.tick().await;
        let is_asleep = is_asleep.lock().await;
        if *is_asleep {
            continue;
        }

        let metrics = ranks[0].client.get("/metrics").await.unwrap_or_default();
        let metrics = String::from_utf8_lossy(&metrics);
        for (rank, calls) in ranks.iter().enumerate() {
            let own = (ranks.len() > 1).then(|| series_of_rank(&metrics, rank));
            calls.traffic.set_engine_load((calls.api.read_load)(own.as_deref().unwrap_or(&metrics)));
        }
    }
}
