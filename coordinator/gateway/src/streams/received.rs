//! The state from which a replica continues a stream, and the part of the request that carries it.

use std::time::Duration;

use helixflow_model::ReplicaId;
use helixflow_policy::routing::{Candidate, ExpectedHit, pick_source};
use helixflow_proto::v1::{KvSource, PrefillPeer, Sampling, SentText, ShardGenerateRequest, TokenIds};

use super::transcript::Transcript;
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::{AfterLoss, ClientRequest};
use crate::nodes::snapshot::Snapshot;

/// The state from which a replica continues a stream; empty for a new one.
#[derive(Clone, Default)]
pub(super) struct Received {
    generated: Vec<TokenIds>,
    sent_text: Vec<SentText>,
    ended_choices: Vec<u32>,
    /// Whether an attached engine has sent the latest tokens.
    pub(super) is_attached: bool,
    /// Whether the last replica still sends, so that the next one must compute the same tokens.
    pub(super) is_planned: bool,
    /// Whether the request can start again on another version, because its client has no output.
    pub(super) may_change_version: bool,
    /// Whether the next engine is to put the request on probation.
    pub(super) is_suspect: bool,
    /// The parameters that the first replica took from the model's defaults.
    default_sampling: Option<Sampling>,
    pub(super) numerics_class: String,
    pub(super) version: Option<String>,
    /// The replica that probably still has these tokens in its cache.
    pub(super) earlier: Option<ReplicaId>,
    /// How long the stream waits for the node that it has lost, before it goes to another one.
    pub(super) restart_wait: Duration,
}

impl Received {
    pub(super) fn of(transcript: &Transcript) -> Self {
        let start = transcript.start();
        Self {
            generated: transcript.generated(),
            sent_text: transcript.sent_text(),
            ended_choices: transcript.ended().collect(),
            is_attached: transcript.is_attached(),
            is_planned: false,
            may_change_version: false,
            is_suspect: false,
            default_sampling: start.default_sampling.clone(),
            numerics_class: transcript.numerics_class().to_owned(),
            version: Some(start.model_version.clone()),
            earlier: None,
            restart_wait: Duration::ZERO,
        }
    }

    pub(super) fn has_tokens(&self) -> bool {
        self.generated.iter().any(|tokens| !tokens.ids.is_empty())
    }

    /// Returns the state of a stream that has lost its coordinator and not its replica. Without tokens there is no tag, and any new request
    /// could choose its replica this way.
    pub(super) fn resumed(transcript: &Transcript) -> Self {
        let earlier = (transcript.sent_tokens() > 0).then_some(ReplicaId(transcript.start().replica));
        Self { earlier, ..Self::of(transcript) }
    }
}

impl Dispatch {
    /// Returns the part of a request that names one replica, and tells it about the prefix caches.
    pub(crate) fn addressed_to(
        &self,
        snapshot: &Snapshot,
        request: &ClientRequest,
        candidate: &Candidate,
        hit: ExpectedHit,
    ) -> ShardGenerateRequest {
        let ClientRequest { cache, target, .. } = request;

        // vLLM's hashes cover the path of an adapter, which differs for each engine.
        let source =
            pick_source(&snapshot.table, &target.model, self.prefixes.find(&cache.prefix), candidate, hit)
                .filter(|_| target.adapter.is_none());

        let is_leaving = |rank| snapshot.table.ready(&target.model).all(|ready| ready.rank != rank);
        let source = source.filter(|source| {
            !snapshot.state.is_cache_distrusted(source.rank.replica, || is_leaving(source.rank))
        });

        let is_kept = self.batch_line.is_none() && self.conversations.would_keep(request, candidate);
        ShardGenerateRequest {
            fence: Some(candidate.fence.into()),
            data_rank: candidate.rank.index.map(Into::into),
            incarnation: snapshot.incarnation(),
            weights: snapshot.weights(candidate),
            cache_salt: cache.salt.for_engines(),
            prefixes: cache.prefix.prefixes().map(Into::into).collect(),
            expected_cached_tokens: hit.cached,
            continues_session: hit.continues_conversation,
            kept_by: if is_kept { self.conversations.coordinator.0 } else { 0 },
            chat_settings: request.chat().map(|_| snapshot.chat_settings(candidate)).unwrap_or_default(),
            kv_source: source.map(|source| KvSource {
                peer: Some(source.peer.into()),
                cached_permille: source.cached.0.into(),
            }),
            ..Default::default()
        }
    }
}

impl ClientRequest {
    /// Returns the part of the request that only one replica gets.
    pub(super) fn own_part(
        &self,
        addressed: ShardGenerateRequest,
        received: Received,
        prefill_peers: Vec<PrefillPeer>,
    ) -> ShardGenerateRequest {
        let AfterLoss { failover, is_unseeded, .. } = self.after_loss;
        let any_numerics = failover.allows_prefill() && !received.is_planned && received.has_tokens();
        let Received { generated, sent_text, ended_choices, default_sampling, numerics_class, .. } = received;
        ShardGenerateRequest {
            // It is merged into the request's parameters. The start of a resumed stream is the client's word, and takes no defaults.
            sampling: default_sampling.filter(|_| self.message.unset_sampling.is_some()),
            generated,
            sent_text,
            numerics_class,
            any_numerics,
            ended_choices,
            is_unseeded: is_unseeded && !received.is_planned,
            heartbeats: true,
            is_suspect: received.is_suspect,
            prefill_peers,
            ..addressed
        }
    }
}
