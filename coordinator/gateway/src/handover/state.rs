//! The handover of one conversation: its running warm-up, the replicas that have refused it, and when to give up.

use std::time::Duration;

use helixflow_model::{DataRank, ReplicaId};
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

/// How many replicas may refuse a conversation before no further one is asked.
const MAX_REFUSALS: usize = 3;
/// How long a conversation may lack a successor before its handover is given up.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after giving up the gateway tries again. The stopping replica does not wait for that attempt.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The attempts to move one conversation.
pub(super) struct Handover {
    /// The rank that had the conversation when the handover began.
    source: DataRank,
    refused_by: Vec<ReplicaId>,
    /// The last time at which some replica could have taken the conversation.
    had_successor_at: Instant,
    given_up_at: Option<Instant>,
    warm_up: Option<RunningWarmUp>,
}

struct RunningWarmUp {
    successor: DataRank,
    _cancel_on_drop: DropGuard,
}

impl Handover {
    pub(super) fn new(source: DataRank) -> Self {
        Self {
            source,
            refused_by: Vec::new(),
            had_successor_at: Instant::now(),
            given_up_at: None,
            warm_up: None,
        }
    }

    /// Returns the rank that is being warmed up.
    pub(super) fn successor(&self) -> Option<DataRank> {
        self.warm_up.as_ref().map(|warm_up| warm_up.successor)
    }

    /// Whether the conversation is moving away from this rank, or to it.
    pub(super) fn involves(&self, rank: DataRank) -> bool {
        self.source == rank || self.successor() == Some(rank)
    }

    pub(super) fn refused_by(&self) -> &[ReplicaId] {
        &self.refused_by
    }

    pub(super) fn is_refused_too_often(&self) -> bool {
        self.refused_by.len() >= MAX_REFUSALS
    }

    pub(super) fn is_warming_up(&self) -> bool {
        self.warm_up.is_some()
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.given_up_at.is_some()
    }

    /// Whether a warm-up should be tried now.
    pub(super) fn is_due(&self) -> bool {
        let is_paused = self.given_up_at.is_some_and(|given_up_at| given_up_at.elapsed() < RETRY_PAUSE);
        !self.is_warming_up() && !is_paused
    }

    /// Notes that some replica could take the conversation, even if it is busy now.
    pub(super) fn record_successor(&mut self) {
        self.had_successor_at = Instant::now();
    }

    /// Notes that no replica can take the conversation, and gives up if waiting is unlikely to help.
    pub(super) fn record_no_successor(&mut self, has_ready_replica: bool) {
        // A ready replica may be overloaded only for a moment. One that still has to start takes far too long.
        if has_ready_replica && self.had_successor_at.elapsed() < SUCCESSOR_TIMEOUT {
            return;
        }

        self.give_up();
    }

    pub(super) fn give_up(&mut self) {
        // The attempt after the pause may ask the replicas again that have refused so far.
        *self = Self { given_up_at: Some(Instant::now()), ..Self::new(self.source) };
    }

    pub(super) fn record_start(&mut self, successor: DataRank, cancel_on_drop: DropGuard) {
        self.warm_up = Some(RunningWarmUp { successor, _cancel_on_drop: cancel_on_drop });
    }

    pub(super) fn record_success(&mut self) {
        self.end_warm_up();
        self.given_up_at = None;
    }

    pub(super) fn record_refusal(&mut self, replica: ReplicaId) {
        self.end_warm_up();
        self.refused_by.push(replica);
    }

    fn end_warm_up(&mut self) {
        self.warm_up = None;

        // A warm-up may take minutes, which must not count as time without a successor.
        self.record_successor();
    }
}
