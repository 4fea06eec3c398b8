//! Makes the attempts that the leader's [`CheckMonitor`] asks for, and proposes its verdicts.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use helixflow_model::Fence;
use helixflow_policy::replica_checks::{CheckAttempt, CheckMonitor, CheckOutcome};
use helixflow_policy::routing::Candidate;
use helixflow_policy::state::{Command, ReplicaVerdict};
use tokio::time::{Instant, sleep};

use super::call::CheckTarget;
use super::{Checks, MAX_RUNNING, TIMEOUT};
use crate::nodes::snapshot::Snapshot;

/// The time in which a verdict reaches this gateway's snapshot. Until then, the monitor would repeat it.
const SETTLING: Duration = Duration::from_millis(500);

impl Checks {
    /// Takes a round for each new snapshot, of which there are at least two a second.
    pub(super) async fn check_replicas(&self, is_leader: &impl Fn() -> bool) {
        let origin = Instant::now();
        let mut monitor = CheckMonitor::new(self.interval);
        let mut attempts = FuturesUnordered::new();
        let mut proposals = FuturesUnordered::new();
        let mut proposed = BTreeSet::new();

        loop {
            let mut replaced = std::pin::pin!(self.dispatch.current.replaced());
            let snapshot = self.dispatch.current.load_full();
            let state = &snapshot.state;
            let now = origin.elapsed();

            if is_leader() {
                monitor.observe(state, snapshot.table.checkable().filter_map(Candidate::shard), now);

                for attempt in monitor.start_due(state, MAX_RUNNING - attempts.len(), now) {
                    attempts.push(self.check_replica(attempt, self.replica_target(&snapshot, attempt)));
                }

                for (fence, verdict) in monitor.verdicts(state, now) {
                    if proposed.len() < MAX_RUNNING && proposed.insert(fence) {
                        proposals.push(self.propose_verdict(fence, verdict));
                    }
                }
            } else {
                monitor = CheckMonitor::new(self.interval);
                attempts.clear();
            }

            drop(snapshot);
            loop {
                tokio::select! {
                    biased;
                    Some((attempt, outcome)) = attempts.next() => monitor.record(attempt, outcome, origin.elapsed()),
                    Some(fence) = proposals.next() => drop(proposed.remove(&fence)),
                    () = &mut replaced => break,
                }
            }
        }
    }

    fn replica_target(&self, snapshot: &Snapshot, attempt: CheckAttempt) -> Option<CheckTarget> {
        let is_meant =
            |candidate: &&Candidate| candidate.fence == attempt.fence && candidate.rank.index == attempt.rank;
        let candidate = snapshot.table.checkable().find(is_meant)?;

        let mut target = self.target(snapshot, candidate)?;
        target.request.convicted_at = attempt.convicted_at.map_or(0, |epoch| epoch.0);
        Some(target)
    }

    async fn check_replica(
        &self,
        attempt: CheckAttempt,
        target: Option<CheckTarget>,
    ) -> (CheckAttempt, CheckOutcome) {
        let Some(target) = target else { return (attempt, CheckOutcome::Inconclusive) };

        let answer = self.ask(attempt.check, attempt.question, &target, Instant::now() + TIMEOUT).await;
        let has_passed = answer.is_ok();
        tracing::debug!(replica = %attempt.fence.replica, check = %attempt.check, has_passed, "a check has ended");

        let outcome =
            answer.map_or_else(|error| error.outcome(attempt.decides_version), |()| CheckOutcome::Passed);

        (attempt, outcome)
    }

    /// A verdict that is not recorded is proposed again in a later round.
    async fn propose_verdict(&self, fence: Fence, verdict: ReplicaVerdict) -> Fence {
        if let Err(status) = (self.propose)(Command::RecordVerdict { fence, verdict }).await {
            tracing::debug!(code = ?status.code(), "a verdict on a replica was not recorded");
        }

        sleep(SETTLING).await;
        fence
    }
}
