//! The data-parallel ranks of a replica, usually one. Each has its own batch, queue and cache, and the node picks the rank of a request.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{PromptBlock, RankPicker};
use helixflow_engine::kv::CacheSalt;
use helixflow_model::{CacheLosses, LoadReport};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::attached::dialect::series_of_rank;
use crate::attached::request::calls::Calls;
use crate::attached::traffic::{OpenSequences, Rejection, Traffic};
use crate::backend::{BackendRequest, Caller};

/// The tokens between two hashes of a prompt.
const BLOCK_TOKENS: usize = 256;
/// The usual number of bytes of text in a token.
const BYTES_PER_TOKEN: usize = 4;
/// The interval at which the engine's metrics are read.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// The ranks of one engine.
pub(super) struct Ranks {
    /// The calls to each rank; never empty.
    pub(super) calls: Vec<Calls>,
    picker: Mutex<RankPicker>,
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
            .map(|(rank, traffic)| Calls { client: client(rank), traffic, ..engine.clone() })
            .collect();
        let metrics = AbortOnDropHandle::new(tokio::spawn(read_metrics(calls.clone(), is_asleep)));
        Self { calls, picker: Mutex::default(), _metrics: metrics }
    }

    pub(super) fn traffic(&self) -> impl Iterator<Item = &Arc<Traffic>> {
        self.calls.iter().map(|calls| &calls.traffic)
    }

    /// Admits a request to the caller's rank, or else to the best one. `generation` is the request if it has a prompt that may be cached.
    pub(super) fn enter(
        &self,
        caller: Caller,
        generation: Option<&BackendRequest>,
    ) -> Result<(Calls, OpenSequences), Rejection> {
        let count = generation.map_or(1, |request| request.sampling.choices);
        let enter = |calls: &Calls| Ok((calls.clone(), calls.traffic.enter(count, caller.tenant)?));
        if let Some(rank) = caller.rank.or((self.calls.len() == 1).then_some(0)) {
            return enter(&self.calls[rank]);
        }
        let cached = |request| self.calls.iter().map(|calls| calls.cached_tokens(request)).collect();
        let (blocks, cached): (_, Vec<_>) =
            generation.map(|request| (blocks(request), cached(request))).unwrap_or_default();
        // The next pick waits, so that it sees this request in the rank's load.
        let mut picker = self.picker.lock();
        enter(&self.calls[picker.pick(&blocks, &self.loads(), &cached)])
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

    /// Returns what every rank has lost, since gateways do not know the rank of a prompt.
    pub(super) fn cache_losses(&self) -> CacheLosses {
        let losses = self.traffic().map(|traffic| traffic.queue.cache.losses());
        losses.max_by_key(|rank| rank.eviction.map_or(Duration::MAX, |last| last.idle)).unwrap_or_default()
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

/// Returns the prefixes of a prompt: at each block of tokens, or of the text of a chat that the engine renders.
fn blocks(request: &BackendRequest) -> Vec<PromptBlock> {
    fn hash<T: Hash>(salt: CacheSalt, items: &[T], per_block: usize) -> Vec<PromptBlock> {
        let mut hasher = DefaultHasher::new();
        salt.0.hash(&mut hasher);
        let block = |(count, items): (usize, &[T])| {
            items.hash(&mut hasher);
            PromptBlock {
                hash: hasher.finish(),
                tokens: u32::try_from(count * BLOCK_TOKENS).unwrap_or(u32::MAX),
            }
        };
        (1..).zip(items.chunks_exact(per_block)).map(block).collect()
    }
    let Some(chat) = &request.chat else {
        return hash(
            request.salt(),
            &request.prompt.iter().map(|token| token.0).collect::<Vec<_>>(),
            BLOCK_TOKENS,
        );
    };
    let text: String = ["tools", "messages"]
        .into_iter()
        .filter_map(|key| chat.members.get(key))
        .map(ToString::to_string)
        .collect();
    let mut blocks = hash(request.salt(), text.as_bytes(), BLOCK_TOKENS * BYTES_PER_TOKEN);
    // Images make the text far longer than the prompt.
    blocks.iter_mut().for_each(|block| block.tokens = block.tokens.min(chat.estimated_tokens));
    blocks
}
