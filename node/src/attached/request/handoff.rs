//! The prefill replicas that may compute the prompt of a request.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use helixflow_model::{ReplicaId, TokenId};
use helixflow_proto::v1::{PrefillPeer, PrefillRequest};
use serde_json::Value;

use crate::backend::PrefillPeers;
use crate::offload::{json_bytes, offload};

/// The prompt of a call to the engine.
#[derive(Clone, Copy)]
pub(crate) enum EngineInput<'a> {
    /// The body has the messages.
    Chat,
    Tokens(&'a [&'a [TokenId]]),
}

/// The prefill replicas of one request, and what became of them.
pub(crate) struct Handoff {
    pub(crate) peers: PrefillPeers,
    /// The estimated length of the prompt.
    tokens: u32,
    /// Whether the engine has got the prompt, so that further calls find it in the prefix cache.
    pub(crate) is_spent: AtomicBool,
    pub(crate) computed_by: AtomicU64,
}

impl Handoff {
    pub(crate) fn new(peers: PrefillPeers, tokens: u32) -> Self {
        Self { peers, tokens, is_spent: AtomicBool::new(false), computed_by: AtomicU64::new(0) }
    }

    pub(crate) fn computed_by(&self) -> Option<ReplicaId> {
        Some(self.computed_by.load(Relaxed)).filter(|replica| *replica > 0).map(ReplicaId)
    }

    pub(crate) async fn request(
        &self,
        peer: &PrefillPeer,
        body: Value,
        input: EngineInput<'_>,
    ) -> PrefillRequest {
        let parts = if let EngineInput::Tokens(parts) = input { parts } else { &[] };
        let tokens = parts.concat().into_iter().map(|token| token.0).collect();
        PrefillRequest {
            fence: peer.fence,
            data_rank: peer.data_rank,
            adapter: self.peers.adapter.clone(),
            incarnation: self.peers.incarnation,
            weights: self.peers.weights,
            prefixes: self.peers.prefixes.clone(),
            uncached_tokens: self.tokens.saturating_sub(peer.expected_cached_tokens),
            body: offload(json_bytes(&body), move || body.to_string()).await,
            tokens,
        }
    }
}
