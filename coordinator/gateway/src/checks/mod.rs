//! Runs the quick checks of model versions at the leader, and records each attempt in the replicated state.
//!
//! A check calls a replica directly. It belongs to no tenant, so it has no usage record and no quota, and it wakes no stopped model.

mod answers;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use helixflow_env::Env;
use helixflow_model::{ReplicaRole, RequestId, TenantId, prefill_pool_id};
use helixflow_policy::routing::Candidate;
use helixflow_policy::state::{DueCheck, NOBODY, QuickCheck};
use helixflow_proto::context::{CallContext, Priority};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{PrefillPeer, ShardGenerateRequest};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use crate::dispatch::Dispatch;
use crate::dispatch::crash_memory::Propose;
use crate::nodes::channels::NodeChannel;
use crate::nodes::snapshot::Snapshot;
use answers::{CheckAnswer, request_of};

/// The most checks that run at once.
const MAX_RUNNING: usize = 32;
/// The time limit of an attempt, which may wait behind the prefill of long prompts.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The pause after an attempt, so that the next one does not meet the same moment.
const PAUSE: Duration = Duration::from_secs(1);

/// The checks of one gateway.
pub(crate) struct Checks {
    pub(crate) dispatch: Dispatch,
    pub(crate) propose: Propose,
    pub(crate) env: Env,
}

impl Checks {
    /// Runs for as long as it is polled.
    pub(crate) async fn run(&self, is_leader: impl Fn() -> bool) {
        let mut running = BTreeSet::new();
        let mut attempts = FuturesUnordered::new();
        loop {
            let replaced = self.dispatch.current.replaced();
            let snapshot = self.dispatch.current.load_full();
            for due in snapshot.state.due_checks().take_while(|_| is_leader()) {
                let key = (due.version.clone(), due.check);
                if running.len() < MAX_RUNNING
                    && !running.contains(&key)
                    && let Some((channel, request)) = self.address(&snapshot, &due)
                {
                    running.insert(key.clone());
                    attempts.push(async move {
                        self.attempt(due, channel, request).await;
                        key
                    });
                }
            }

            drop(snapshot);
            tokio::select! {
                biased;
                Some(key) = attempts.next() => drop(running.remove(&key)),
                () = replaced => {}
            }
        }
    }

    /// Returns the call for an attempt; `None` while the version has no ready replica. Each attempt goes to another one.
    fn address(&self, snapshot: &Snapshot, due: &DueCheck) -> Option<(NodeChannel, ShardGenerateRequest)> {
        let has_version =
            |replica: &&Candidate| replica.shard().is_some_and(|shard| shard.version == due.version.version);
        let ready: Vec<_> = snapshot.table.ready(&due.version.id).filter(has_version).collect();
        let candidate = *ready.get(usize::from(due.attempt).checked_rem(ready.len())?)?;
        let pool =
            prefill_pool_id(&due.version.id).filter(|_| candidate.role() == Some(ReplicaRole::DecodeOnly));
        let prefill = pool.iter().flat_map(|pool| snapshot.table.ready(pool)).filter(has_version);

        let peers = prefill.filter(|replica| replica.region() == candidate.region()).filter_map(|replica| {
            Some(PrefillPeer {
                fence: Some(replica.fence.into()),
                address: replica.advertise().to_owned(),
                uuid: snapshot.state.nodes().get(&replica.node)?.uuid.to_string(),
                data_rank: replica.rank.index.map(Into::into),
                expected_cached_tokens: 0,
            })
        });

        let request = ShardGenerateRequest {
            fence: Some(candidate.fence.into()),
            data_rank: candidate.rank.index.map(Into::into),
            incarnation: snapshot.incarnation(),
            weights: snapshot.weights(candidate),
            stream_id: format!("{:016x}", self.dispatch.random.next_u64()),
            render_time_unix_ms: self.env.wall_clock.now_unix_ms(),
            prefill_peers: peers.take(1).collect(),
            is_check: true,
            ..ShardGenerateRequest::default()
        };
        Some((snapshot.channel(candidate, snapshot.node(candidate)?, self.dispatch.thread)?, request))
    }

    async fn attempt(&self, due: DueCheck, channel: NodeChannel, request: ShardGenerateRequest) {
        let deadline = Instant::now() + TIMEOUT;
        let context = CallContext {
            tenant: TenantId::new(NOBODY).unwrap_or_default(),
            priority: Priority::High,
            deadline: Some(deadline),
            ..CallContext::new(RequestId::from_random(self.dispatch.random.next_u64()))
        };

        let outcome = match timeout_at(deadline, ask(due.check, &channel, &request, &context)).await {
            Ok(Ok(outcome)) => Some(outcome),
            Ok(Err(status)) if is_inconclusive(&status) => None,
            Ok(Err(status)) => Some(Err(status.message().to_owned())),
            Err(_) => Some(Err(format!("it did not answer within {} s", TIMEOUT.as_secs()))),
        };

        if let Some(outcome) = outcome
            && let Err(status) = (self.propose)(due.outcome(outcome.err())).await
        {
            tracing::debug!(code = ?status.code(), "the result of a check was not recorded");
        }

        sleep(PAUSE).await;
    }
}

/// Whether an error says nothing about the version: its replica is busy, is stopping or cannot be reached.
fn is_inconclusive(status: &Status) -> bool {
    match Reason::of(status).and_then(|name| name.parse().ok()) {
        Some(Reason::Internal) => false,
        _ => matches!(status.code(), Code::Unavailable | Code::ResourceExhausted | Code::Aborted),
    }
}

/// Reads the answer only until the verdict is clear.
async fn ask(
    check: QuickCheck,
    channel: &NodeChannel,
    addressed: &ShardGenerateRequest,
    context: &CallContext,
) -> Result<Result<(), String>, Status> {
    let mut replies = channel.call([&request_of(check), addressed], context).await?;
    let mut answer = CheckAnswer::new(check);
    while let Some(reply) = replies.try_next().await? {
        if let Some(verdict) = reply.event.and_then(|event| answer.read(event)) {
            return Ok(verdict);
        }
    }

    Ok(answer.verdict())
}
