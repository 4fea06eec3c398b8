//! An engine with several data-parallel ranks as the backend of a replica. The node picks the rank of each request.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use helixflow_control::{PromptBlock, RankPicker};
use helixflow_engine::EngineProgress;
use helixflow_engine::kv::CacheSalt;
use helixflow_model::{CacheLosses, LoadReport, ModelTask, TokenId};
use helixflow_proto::v1::{ShardTranscribeRequest, Transcription};
use parking_lot::Mutex;
use tonic::Status;

use super::engine::AttachedEngine;
use crate::backend::{
    Backend, BackendCall, BackendRequest, ChatRoute, EmbeddingSender, EngineChat, RequestSink, RerankTexts,
    RunningRequest,
};

/// The tokens between two hashes of a prompt.
const BLOCK_TOKENS: usize = 256;
/// The usual number of bytes of text in a token.
const BYTES_PER_TOKEN: usize = 4;

/// The ranks of one engine.
pub(super) struct DataParallelEngine {
    /// Rank 0 answers the questions about the engine as a whole.
    first: AttachedEngine,
    ranks: Vec<AttachedEngine>,
    picker: Mutex<RankPicker>,
}

impl DataParallelEngine {
    pub(super) fn new(first: AttachedEngine, ranks: Vec<AttachedEngine>) -> Self {
        Self { first, ranks, picker: Mutex::default() }
    }

    /// Starts a request on a rank. The next pick waits, so that it sees this request in the rank's load.
    fn start<T>(
        &self,
        request: Option<(&[PromptBlock], &[Option<u32>])>,
        start: impl FnOnce(&AttachedEngine) -> T,
    ) -> T {
        let ((blocks, cached), mut picker) = (request.unwrap_or_default(), self.picker.lock());
        let loads: Vec<LoadReport> = self.ranks.iter().map(Backend::load).collect();
        start(self.ranks.get(picker.pick(blocks, &loads, cached)).unwrap_or(&self.first))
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

impl Backend for DataParallelEngine {
    fn numerics(&self) -> &str {
        self.first.numerics()
    }

    fn context(&self) -> usize {
        self.first.context()
    }

    fn is_attached(&self) -> bool {
        true
    }

    fn ranks(&self) -> Vec<&dyn Backend> {
        self.ranks.iter().map(|rank| rank as &dyn Backend).collect()
    }

    fn submit(&self, request: BackendRequest, sink: Box<dyn RequestSink>) -> Result<RunningRequest, Status> {
        let cached: Vec<_> = self.ranks.iter().map(|rank| rank.calls.cached_tokens(&request)).collect();
        self.start(Some((&blocks(&request), &cached)), |rank| rank.submit(request, sink))
    }

    fn task(&self) -> ModelTask {
        self.first.task()
    }

    fn chat_route(&self) -> Option<ChatRoute> {
        self.first.chat_route()
    }

    fn tokenize(&self, chat: EngineChat, tenant: CacheSalt) -> BackendCall<'_, Vec<TokenId>> {
        self.first.tokenize(chat, tenant)
    }

    fn rerank(
        &self,
        texts: RerankTexts,
        pairs: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        tenant: CacheSalt,
        is_suspect: bool,
    ) -> Result<RunningRequest, Status> {
        self.start(None, |rank| rank.rerank(texts, pairs, sender, tenant, is_suspect))
    }

    fn transcribe(
        &self,
        request: ShardTranscribeRequest,
        tenant: CacheSalt,
    ) -> Result<BackendCall<'static, Transcription>, Status> {
        self.start(None, |rank| rank.transcribe(request, tenant))
    }

    fn embed(
        &self,
        texts: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        tenant: Option<CacheSalt>,
        is_suspect: bool,
    ) -> Result<RunningRequest, Status> {
        self.start(None, |rank| rank.embed(texts, sender, tenant, is_suspect))
    }

    fn load(&self) -> LoadReport {
        let loads: Vec<LoadReport> = self.ranks.iter().map(Backend::load).collect();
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
            busy_milli: 0,
        }
    }

    /// Gateways do not know the rank of a prompt, so they learn only what every rank has lost.
    fn cache_losses(&self) -> CacheLosses {
        let losses = self.ranks.iter().map(Backend::cache_losses);
        losses.max_by_key(|rank| rank.eviction.map_or(Duration::MAX, |last| last.idle)).unwrap_or_default()
    }

    fn progress(&self) -> EngineProgress {
        let add = |sum: EngineProgress, one: EngineProgress| EngineProgress {
            steps: sum.steps + one.steps,
            tokens: sum.tokens + one.tokens,
        };
        self.ranks.iter().map(Backend::progress).fold(EngineProgress { steps: 0, tokens: 0 }, add)
    }

    fn failure(&self) -> Option<String> {
        self.first.failure()
    }

    fn stall_limit(&self) -> Duration {
        self.first.stall_limit()
    }

    fn drain(&self) {
        self.ranks.iter().for_each(Backend::drain);
    }

    fn shut_down(&self) {
        self.ranks.iter().for_each(Backend::shut_down);
    }
}
