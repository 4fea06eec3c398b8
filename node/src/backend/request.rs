//! The requests that a shard gives its backend.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use helixflow_actors::ShardError;
use helixflow_control::WarmUpRoom;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::TokenConstraint;
use helixflow_model::{FolderFile, KvPeer, ModelId, Permille, Priority, Sampling, TokenId};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::{self, ChatRenderer, SentText};
use helixflow_text::{SchemaGuide, Tokenizer};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::EngineChat;
use crate::peers::PeerNetwork;
use crate::weights::WeightsPin;

/// A request to generate. Each engine reads the fields that it can act on.
#[derive(Default)]
pub(crate) struct BackendRequest {
    pub(crate) prompt: Vec<TokenId>,
    /// The chat that the engine renders, in place of the prompt.
    pub(crate) chat: Option<EngineChat>,
    pub(crate) adapter: Option<AdapterRequest>,
    pub(crate) sampling: Sampling,
    /// The tokens that an attached engine must not generate, if it takes a logit bias.
    pub(crate) banned: Vec<TokenId>,
    pub(crate) seed: u64,
    /// Whether the answer must follow from the seed. The built-in engine's always does.
    pub(crate) is_seeded: bool,
    /// The model's end-of-sequence tokens.
    pub(crate) eos: Vec<TokenId>,
    /// The hash of the tenant's name. A health probe has no tenant, and is admitted while the engine is full.
    pub(crate) tenant: Option<CacheSalt>,
    /// The secret part of the tenant's salt; 0 from a gateway that has none.
    pub(crate) secret_salt: u128,
    pub(crate) priority: Priority,
    /// Whether an engine has crashed while it had this request.
    pub(crate) is_suspect: bool,
    /// Whether the request is a quick check.
    pub(crate) is_check: bool,
    /// The data-parallel rank that must compute it; by default the replica picks one.
    pub(crate) rank: Option<usize>,
    pub(crate) cache_hint: CacheHint,
    /// A part of the salt, which changes whenever the engine's prefix cache is abandoned.
    pub(crate) cache_epoch: u64,
    pub(crate) prefill: Option<PrefillPeers>,
    /// The schema that the answers must match.
    pub(crate) json_schema: Option<Value>,
    /// The part of an answer to which the schema applies; all of it if there is none.
    pub(crate) guide: Option<SchemaGuide>,
    /// The compiled schema of each choice, unless the engine enforces it by itself.
    pub(crate) constraints: Vec<Box<dyn TokenConstraint>>,
    /// The tokens that an earlier stream has generated for each choice; empty for a new request.
    pub(crate) generated: Vec<Vec<TokenId>>,
    /// The text that each choice of that stream has sent, if the engine parses the answer.
    pub(crate) sent_text: Vec<SentText>,
    /// Set if the answer so far is prefilled, instead of being generated again and compared.
    pub(crate) continuation: Option<Continuation>,
    /// Cancelled when the engine has accepted the chat.
    pub(crate) accepted: CancellationToken,
}

impl BackendRequest {
    /// Returns a request that tests one data-parallel rank with a few tokens.
    pub(crate) fn probe(rank: usize, prompt: Vec<TokenId>, max_tokens: u32) -> Self {
        Self {
            rank: Some(rank),
            // SGLang takes a prompt of only the token 0 for an empty one.
            prompt: if prompt == [TokenId(0)] { vec![TokenId(1)] } else { prompt },
            sampling: Sampling { max_tokens, ignore_eos: true, ..Sampling::default() },
            ..Self::default()
        }
    }

    /// Returns the salt of its entries in the prefix cache.
    pub(crate) fn salt(&self) -> CacheSalt {
        let adapter = self
            .adapter
            .as_ref()
            .and_then(|adapter| u128::from_str_radix(adapter.sha256.get(..32)?, 16).ok());

        CacheSalt(
            self.tenant.unwrap_or_default().0
                ^ self.secret_salt
                ^ adapter.unwrap_or(0)
                ^ u128::from(self.cache_epoch),
        )
    }

    /// Returns the length of the prompt; an estimate if the engine renders it.
    pub(crate) fn prompt_tokens(&self) -> u32 {
        self.chat
            .as_ref()
            .map_or(u32::try_from(self.prompt.len()).unwrap_or(u32::MAX), |chat| chat.estimated_tokens)
    }

    /// Returns the chat if the engine also parses its answer.
    pub(crate) fn parsed_chat(&self) -> Option<&EngineChat> {
        self.chat.as_ref().filter(|chat| chat.renderer == ChatRenderer::Engine)
    }

    /// Returns the choices that have not ended at another replica.
    pub(crate) fn open_choices(&self) -> impl Iterator<Item = u32> {
        let ended = self.continuation.as_ref().map_or(&[][..], |state| &state.ended);
        (0..self.sampling.choices).filter(|number| !ended.contains(number))
    }

    /// Returns the seed of one choice: choices of a request differ, and the first one has the request's own seed.
    pub(crate) fn choice_seed(&self, number: u32) -> Option<u64> {
        // An odd constant spreads the numbers over all bits.
        self.is_seeded.then(|| self.seed.wrapping_add(u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15)))
    }
}

/// The fields of a [`BackendRequest`] that also admit a request which generates nothing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Caller {
    pub(crate) tenant: Option<CacheSalt>,
    pub(crate) is_suspect: bool,
    pub(crate) rank: Option<usize>,
}

impl Caller {
    pub(crate) const fn of(tenant: CacheSalt, is_suspect: bool) -> Self {
        Self { tenant: Some(tenant), is_suspect, rank: None }
    }
}

/// The prefill replicas that may compute a request's prompt, and the means to call them.
pub(crate) struct PrefillPeers {
    pub(crate) replicas: Vec<v1::PrefillPeer>,
    pub(crate) network: PeerNetwork,
    pub(crate) context: CallContext,
    pub(crate) incarnation: u64,
    pub(crate) weights: u64,
    pub(crate) prefixes: Vec<v1::PromptPrefix>,
    pub(crate) adapter: Option<v1::ShardAdapter>,
}

/// A prompt that a prefill replica computes.
pub(crate) struct PrefillJob {
    /// The body that the decode replica's engine will get.
    pub(crate) body: Value,
    /// Empty for a chat that the engine renders.
    pub(crate) tokens: Vec<TokenId>,
    pub(crate) tenant: CacheSalt,
    pub(crate) priority: Priority,
    pub(crate) uncached: u32,
    pub(crate) adapter: Option<AdapterRequest>,
    pub(crate) rank: usize,
    /// Names the transfer.
    pub(crate) random: u64,
}

type AdapterFetch = BoxFuture<'static, Result<(PathBuf, Option<WeightsPin>), ShardError>>;

/// The LoRA adapter of a request.
#[derive(Clone)]
pub(crate) struct AdapterRequest {
    pub(crate) name: ModelId,
    pub(crate) sha256: String,
    /// The description for the other nodes that load it.
    pub(crate) wire: v1::ShardAdapter,
    pub(crate) files: Vec<FolderFile>,
    /// Fetches the files, and returns their folder.
    pub(crate) fetch: Arc<dyn Fn() -> AdapterFetch + Send + Sync>,
}

/// The gateway's expectation of the replica's prefix cache.
#[derive(Clone, Copy, Default)]
pub(crate) struct CacheHint {
    /// The estimated tokens of the prompt that are cached.
    pub(crate) cached_tokens: u32,
    /// Whether they are an earlier turn of the same conversation.
    pub(crate) continues_session: bool,
    /// Another engine, and the part of the prompt that it has.
    pub(crate) source: Option<(KvPeer, Permille)>,
}

impl From<&v1::ShardGenerateRequest> for CacheHint {
    fn from(request: &v1::ShardGenerateRequest) -> Self {
        let source = request.kv_source.clone().and_then(|v1::KvSource { peer, cached_permille }| {
            Some((peer?.try_into().ok()?, Permille::clamped(cached_permille)))
        });
        Self {
            cached_tokens: request.expected_cached_tokens,
            continues_session: request.continues_session,
            source,
        }
    }
}

/// The limits of a warm-up.
#[derive(Clone, Copy)]
pub(crate) struct WarmUp {
    pub(crate) room: WarmUpRoom,
    /// The tokens of the prompts that it must not evict.
    pub(crate) protected_tokens: u64,
}

/// The state of a request whose answer so far is prefilled.
#[derive(Default)]
pub(crate) struct Continuation {
    /// The choices that have ended.
    pub(crate) ended: Vec<u32>,
    /// For each choice in the middle of a JSON text: the schema after its tokens, unless the node cannot follow them.
    pub(crate) schemas: Vec<Option<Box<dyn TokenConstraint>>>,
    /// `None` if the engine parses the answer.
    pub(crate) tokenizer: Option<Arc<Tokenizer>>,
}

/// The texts of a rerank request, for an engine that tokenizes them itself.
#[derive(Default)]
pub(crate) struct RerankTexts {
    pub(crate) query: v1::RerankQuery,
    pub(crate) documents: Vec<String>,
    /// The number of tokens to which a pair is truncated; `None` refuses one that is too long.
    pub(crate) truncate_to: Option<usize>,
}
