//! Runs the checks by which a rollout judges a version, and records each attempt in the replicated state.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use helixflow_policy::routing::Candidate;
use helixflow_policy::state::DueCheck;
use helixflow_proto::error::Reason;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::call::{CheckError, CheckTarget};
use super::{Checks, MAX_RUNNING, TIMEOUT};
use crate::nodes::snapshot::Snapshot;

/// The pause after an attempt, so that the next one does not meet the same moment.
const PAUSE: Duration = Duration::from_secs(1);

impl Checks {
    pub(super) async fn check_versions(&self, is_leader: &impl Fn() -> bool) {
        let mut running = BTreeSet::new();
        let mut attempts = FuturesUnordered::new();

        loop {
            let replaced = self.dispatch.current.replaced();
            let snapshot = self.dispatch.current.load_full();

            for due in snapshot.state.due_checks().take_while(|_| is_leader()) {
                let key = (due.version.clone(), due.check);
                if running.len() < MAX_RUNNING
                    && !running.contains(&key)
                    && let Some(target) = self.version_target(&snapshot, &due)
                {
                    running.insert(key.clone());
                    attempts.push(async move {
                        self.check_version(due, target).await;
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

    /// Returns `None` while the version has no ready replica. Each attempt goes to another one.
    fn version_target(&self, snapshot: &Snapshot, due: &DueCheck) -> Option<CheckTarget> {
        let has_version =
            |replica: &&Candidate| replica.shard().is_some_and(|shard| shard.version == due.version.version);
        let ready: Vec<_> = snapshot.table.ready(&due.version.id).filter(has_version).collect();

        let candidate = ready.get(usize::from(due.attempt).checked_rem(ready.len())?)?;
        self.target(snapshot, candidate)
    }

    async fn check_version(&self, due: DueCheck, target: CheckTarget) {
        let error = self.ask(due.check, &target, Instant::now() + TIMEOUT).await.err();

        let says_nothing = matches!(&error, Some(CheckError::Call(status)) if is_inconclusive(status));
        let failure = error.map(|error| error.to_string());
        if !says_nothing && let Err(status) = (self.propose)(due.outcome(failure)).await {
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
