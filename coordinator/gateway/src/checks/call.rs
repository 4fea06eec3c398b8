//! Sends one check to one replica.

use futures::TryStreamExt;
use helixflow_model::{ReplicaRole, RequestId, TenantId, prefill_pool_id};
use helixflow_policy::replica_checks::CheckOutcome;
use helixflow_policy::routing::Candidate;
use helixflow_policy::state::{MAX_REASON_BYTES, NOBODY, QuickCheck, Symptom};
use helixflow_proto::context::{CallContext, Priority};
use helixflow_proto::error::{EngineFault, Reason};
use helixflow_proto::v1::{PrefillPeer, ShardGenerateRequest};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::answers::{CheckAnswer, request_of};
use super::{Checks, TIMEOUT};
use crate::nodes::channels::NodeChannel;
use crate::nodes::snapshot::Snapshot;

/// The way to one data-parallel rank of a replica.
pub(super) struct CheckTarget {
    channel: NodeChannel,
    /// The part of a request that is particular to the replica.
    pub(super) request: ShardGenerateRequest,
}

/// Why an attempt has not passed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckError {
    #[error("{1}")]
    Wrong(Symptom, String),
    #[error("{}", .0.message())]
    Call(Status),
    #[error("it did not answer within {} s", TIMEOUT.as_secs())]
    TimedOut,
}

impl CheckError {
    /// Returns what the attempt says. About a replica only the engine's own answer counts, since a client can cause any delay or crash.
    /// A version for which a rollout waits also fails by a refusal or a timeout.
    pub(super) fn outcome(&self, decides_version: bool) -> CheckOutcome {
        let symptom = match self {
            Self::Wrong(symptom, _) => *symptom,
            Self::Call(status) if EngineFault::of(status) == Some(EngineFault::Error) => Symptom::EngineError,
            Self::Call(status) if is_transient(status) => return CheckOutcome::Inconclusive,
            Self::Call(_) | Self::TimedOut if decides_version => Symptom::EngineError,
            Self::Call(_) | Self::TimedOut => return CheckOutcome::Inconclusive,
        };

        // The reason of a rollback quotes the failure, and needs the other half of the bytes.
        let mut detail = self.to_string();
        detail.truncate(detail.floor_char_boundary(MAX_REASON_BYTES / 2));
        CheckOutcome::Failed(symptom, detail)
    }
}

/// Whether the replica is busy, is stopping or cannot be reached.
fn is_transient(status: &Status) -> bool {
    match Reason::of(status).and_then(|name| name.parse().ok()) {
        Some(Reason::Internal) => false,
        _ => matches!(status.code(), Code::Unavailable | Code::ResourceExhausted | Code::Aborted),
    }
}

impl Checks {
    /// Returns `None` if there is no way to the replica's node.
    pub(super) fn target(&self, snapshot: &Snapshot, candidate: &Candidate) -> Option<CheckTarget> {
        let request = ShardGenerateRequest {
            fence: Some(candidate.fence.into()),
            data_rank: candidate.rank.index.map(Into::into),
            incarnation: snapshot.incarnation(),
            weights: snapshot.weights(candidate),
            stream_id: format!("{:016x}", self.dispatch.random.next_u64()),
            render_time_unix_ms: self.env.wall_clock.now_unix_ms(),
            prefill_peers: prefill_peer(snapshot, candidate).into_iter().collect(),
            is_check: true,
            ..ShardGenerateRequest::default()
        };

        let channel = snapshot.channel(candidate, snapshot.node(candidate)?, self.dispatch.thread)?;
        Some(CheckTarget { channel, request })
    }

    /// Makes one attempt at a check.
    pub(super) async fn ask(
        &self,
        check: QuickCheck,
        question: u8,
        target: &CheckTarget,
        deadline: Instant,
    ) -> Result<(), CheckError> {
        let context = CallContext {
            tenant: TenantId::new(NOBODY).unwrap_or_default(),
            priority: Priority::High,
            deadline: Some(deadline),
            ..CallContext::new(RequestId::from_random(self.dispatch.random.next_u64()))
        };

        timeout_at(deadline, read_answer(check, question, target, &context))
            .await
            .unwrap_or(Err(CheckError::TimedOut))
    }
}

/// Returns a prefill replica for a replica that cannot compute prompts itself.
fn prefill_peer(snapshot: &Snapshot, candidate: &Candidate) -> Option<PrefillPeer> {
    let shard = candidate.shard().filter(|shard| shard.role == Some(ReplicaRole::DecodeOnly))?;
    let pool = prefill_pool_id(&shard.model)?;

    let peer = snapshot.table.ready(&pool).find(|peer| {
        peer.region() == candidate.region()
            && peer.shard().is_some_and(|other| other.version == shard.version)
    })?;

    Some(PrefillPeer {
        fence: Some(peer.fence.into()),
        address: peer.advertise().to_owned(),
        uuid: snapshot.state.nodes().get(&peer.node)?.uuid.to_string(),
        data_rank: peer.rank.index.map(Into::into),
        expected_cached_tokens: 0,
    })
}

/// Reads the answer only until its result is clear.
async fn read_answer(
    check: QuickCheck,
    question: u8,
    target: &CheckTarget,
    context: &CallContext,
) -> Result<(), CheckError> {
    let request = request_of(check, question);
    let mut replies =
        target.channel.call([&request, &target.request], context).await.map_err(CheckError::Call)?;

    let mut answer = CheckAnswer::new(check);
    while !answer.is_decided()
        && let Some(reply) = replies.try_next().await.map_err(CheckError::Call)?
    {
        reply.event.into_iter().for_each(|event| answer.read(event));
    }

    answer.result().map_err(|text| CheckError::Wrong(answer.symptom(), text))
}
