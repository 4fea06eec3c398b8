//! Observes the problems every few seconds, and keeps the two logs from which notifications are sent.
//!
//! The cluster's log is the leader's, and is replicated. Every coordinator also has a log of its own for the time in which it has no
//! quorum. That one is in a file, because the usual cure for a lost quorum is to restart the coordinators, and its end must still be told.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use helixflow_env::Env;
use helixflow_model::RequestId;
use helixflow_policy::problems::{LogScope, LogUpdate, QUORUM_TIMEOUT};
use helixflow_policy::state::{Command, ProblemLog};
use helixflow_proto::context::CallContext;
use helixflow_raft::{Consistency, RaftRole};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Receivers;
use super::outbox::{Outbox, change_log};
use crate::problems::{HealthMonitor, Problems};
use crate::reconcile::LastPlan;

/// The longest time between two observations.
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(5);
/// The time limit for a read or a write of a log. Notifications go out without it.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
const CUT_OFF_FILE: &str = "notifications.json";

pub(crate) struct LogKeeper {
    pub(crate) problems: Problems,
    pub(crate) receivers: Arc<Receivers>,
    /// This coordinator's plans as the leader.
    pub(crate) planned: watch::Receiver<Option<LastPlan>>,
    pub(crate) env: Env,
    pub(crate) data_dir: PathBuf,
    /// Writes of the file block a thread here.
    pub(crate) disk_runtime: Runtime,
}

/// The cluster's log as this coordinator left it when it last led.
struct LeftLog {
    log: ProblemLog,
    /// The revision that was replicated at that time.
    replicated_revision: u64,
}

impl LogKeeper {
    /// Runs for as long as it is polled.
    pub(crate) async fn run(self) {
        let observations = watch::Sender::new(());
        join3(
            self.observe(&observations),
            self.keep_cut_off_log(observations.subscribe()),
            self.keep_cluster_log(observations.subscribe()),
        )
        .await;
    }

    async fn observe(&self, observations: &watch::Sender<()>) {
        let interval = OBSERVATION_INTERVAL.min(self.receivers.config.delay() / 2);
        loop {
            let shortfalls = self.planned.borrow().as_ref().map(|plan| plan.obstacles.shortfalls.clone());
            self.problems.observe(shortfalls.unwrap_or_default());
            observations.send_replace(());

            sleep(interval).await;
        }
    }

    fn log_update(&self, scope: LogScope) -> LogUpdate {
        LogUpdate {
            scope,
            delay: self.receivers.config.delay(),
            kept_since: self.problems.started.elapsed(),
            webhooks: self.own_webhooks(),
        }
    }

    fn own_webhooks(&self) -> BTreeSet<String> {
        self.receivers.config.webhooks().iter().map(|webhook| webhook.name.clone()).collect()
    }

    async fn keep_cut_off_log(&self, mut observations: watch::Receiver<()>) {
        if self.receivers.config.webhooks().is_empty() {
            return;
        }

        // A missing or damaged file costs at most a message.
        let path = self.data_dir.join(CUT_OFF_FILE);
        let stored = self.env.disk.read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let outbox = Outbox::start(&self.receivers, stored.unwrap_or_default(), LogScope::CutOff);

        let update = self.log_update(LogScope::CutOff);
        let mut changes = outbox.log.subscribe();
        loop {
            tokio::select! {
                _ = observations.changed() => change_log(&outbox.log, |log| self.problems.update_log(log, &update)),
                _ = changes.changed() => {
                    let log = changes.borrow_and_update().clone();
                    self.store(path.clone(), serde_json::to_vec(&log).unwrap_or_default()).await;
                    outbox.stored.send_replace(log.revision);
                }
            }
        }
    }

    async fn store(&self, path: PathBuf, bytes: Vec<u8>) {
        let disk = Arc::clone(&self.env.disk);
        let write = self.disk_runtime.spawn(async move { disk.write_durably(&path, &bytes) });

        // It is awaited without a limit, so that a hung disk holds only one thread.
        if let Ok(Err(error)) = write.await {
            tracing::warn!(%error, "sent notifications cannot be recorded, so a restart may repeat one");
        }
    }

    async fn keep_cluster_log(&self, mut observations: watch::Receiver<()>) {
        let mut left: Option<LeftLog> = None;

        while observations.changed().await.is_ok() {
            let Some(term) = self.term_as_leader() else { continue };

            let log = self.take_over(left.take()).await;
            let log = self.lead(term, log, &mut observations).await;
            left = Some(LeftLog { log, replicated_revision: self.problems.state().problem_log().revision });

            // The next leader finds out for itself which receivers fail.
            for (name, _) in self.receivers.config.urls() {
                self.receivers.forget_error(name);
            }
        }
    }

    /// Returns the term in which this coordinator leads. One that has lost its majority may already have a successor. A rehearsal
    /// may have the original's webhooks, and must not tell them that all nodes are lost.
    fn term_as_leader(&self) -> Option<u64> {
        let raft = self.problems.raft.status();
        let has_quorum = raft.quorum_age.is_some_and(|age| age < QUORUM_TIMEOUT);
        let state = self.problems.state();
        let is_real = state.identity().is_some() && !state.is_rehearsal();
        (raft.role == RaftRole::Leader && has_quorum && is_real).then_some(raft.term)
    }

    /// Returns the latest log. That is this coordinator's own, if it could not replicate it and nobody has written one since.
    async fn take_over(&self, left: Option<LeftLog>) -> ProblemLog {
        let confirmed = self.problems.raft.read(Consistency::Confirmed, self.context()).await;
        let state = confirmed.map_or_else(|_| self.problems.state(), |reading| reading.state);
        let replicated = state.problem_log();

        match left {
            Some(left)
                if left.replicated_revision == replicated.revision
                    && left.log.revision > replicated.revision =>
            {
                left.log
            }
            _ => replicated.clone(),
        }
    }

    /// Keeps the cluster's log until the leadership ends, and returns it.
    async fn lead(&self, term: u64, log: ProblemLog, observations: &mut watch::Receiver<()>) -> ProblemLog {
        let outbox = Outbox::start(&self.receivers, log, LogScope::Cluster);
        let mut update = self.log_update(LogScope::Cluster);
        let mut changes = outbox.log.subscribe();

        while self.term_as_leader() == Some(term) {
            update.webhooks = self.all_webhooks();
            change_log(&outbox.log, |log| self.problems.update_log(log, &update));

            changes.mark_unchanged();
            outbox.stored.send_replace(self.replicate(term, &outbox.log).await);

            tokio::select! {
                _ = observations.changed() => {}
                _ = changes.changed() => {}
            }
        }

        outbox.log.borrow().clone()
    }

    /// Returns the webhooks of all coordinators. The log keeps the news for one that only a later leader can reach.
    fn all_webhooks(&self) -> BTreeSet<String> {
        let others = self.problems.health.iter().flat_map(HealthMonitor::webhooks_of_others);
        let others = others.filter(|name| name != super::config::HEARTBEAT);
        others.chain(self.own_webhooks()).collect()
    }

    /// Tries once to replicate the log, and returns the revision that it had.
    async fn replicate(&self, term: u64, own: &watch::Sender<ProblemLog>) -> u64 {
        let state = self.problems.state();
        let replicated = state.problem_log();
        if *own.borrow() == *replicated {
            return own.borrow().revision;
        }

        // A write of the last leader may have arrived after the takeover.
        if own.borrow().revision <= replicated.revision {
            change_log(own, |log| log.revision = replicated.revision.saturating_add(1));
        }

        let log = Box::new(own.borrow().clone());
        let revision = log.revision;
        let command = Command::RecordProblems { log };
        let write = timeout(STORE_TIMEOUT, self.problems.raft.decide(term, command, self.context())).await;
        if !matches!(write, Ok(Ok(_))) {
            tracing::debug!("log of problems is not replicated yet");
        }

        revision
    }

    fn context(&self) -> CallContext {
        let id = RequestId::from_random(self.env.random.next_u64());
        CallContext { deadline: Some(Instant::now() + STORE_TIMEOUT), ..CallContext::new(id) }
    }
}
