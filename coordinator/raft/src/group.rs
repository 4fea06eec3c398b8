//! This coordinator's member of the Raft group: local writes, read indexes, and what it knows of the other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::WallClock;
use helixflow_model::{CoordinatorId, FeatureLevel, UnixMillis};
use helixflow_policy::failover::Lineage;
use helixflow_policy::state::{ClusterState, Coordinator, MAX_COORDINATORS, Proposal};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, LinearizableReadError, RaftError};
use openraft::raft::{ReadPolicy, WriteResponse};
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::deadlines::WRITE_DEADLINE;
use super::disk_space::DiskSpace;
use super::group_commit::{Forwarder, GroupCommit};
use super::network::{FrameError, MemberIdentity, Peers};
use super::platform::{Platform, Raft};
use super::record::{ReadIndexReply, UnreadableEntry, WriteAnswer, WriteRecord};
use super::status::{RaftRole, RaftStatus};
use super::types::{Member, TypeConfig};

/// This coordinator, and what its member uses besides openraft.
pub(super) struct LocalMember {
    pub(super) identity: MemberIdentity,
    /// Its region, addresses and feature level, by its configuration.
    pub(super) registration: Coordinator,
    pub(super) peers: Arc<Peers>,
    pub(super) clock: Arc<dyn WallClock>,
    pub(super) disk_space: DiskSpace,
}

/// This coordinator's member of the group. The Raft port's service and the handle share it.
pub(super) struct Group<R: Platform> {
    local: LocalMember,
    raft: Raft<R>,
    state: watch::Receiver<Arc<ClusterState>>,
    leader_contact: Mutex<LeaderContact>,
    unreadable: watch::Sender<Option<Arc<UnreadableEntry>>>,
    /// The first message that was refused because it was meant for another coordinator or disk.
    misdirected: Mutex<Option<String>>,
    /// The coordinators of other incarnations that have called since they were last taken.
    strangers: Mutex<BTreeMap<CoordinatorId, Lineage>>,
    commit: GroupCommit<R>,
    forwarder: Forwarder,
    stream_ended: watch::Sender<()>,
}

#[derive(Default)]
struct LeaderContact {
    /// The term and the time of the last append from a leader.
    last: Option<(u64, Instant)>,
    /// The longest time between two appends of one term.
    longest_silence: Duration,
}

impl<R: Platform> Group<R> {
    /// `stream_ended` is notified when an append stream to this coordinator ends.
    pub(super) fn new(
        local: LocalMember,
        raft: Raft<R>,
        state: watch::Receiver<Arc<ClusterState>>,
        stream_ended: watch::Sender<()>,
    ) -> Self {
        let commit = GroupCommit::new(raft.clone());
        let forwarder = Forwarder::new(Arc::clone(&local.peers));
        let leader_contact = Mutex::default();
        let unreadable = watch::Sender::new(None);
        let misdirected = Mutex::default();
        let strangers = Mutex::default();
        Self {
            local,
            raft,
            state,
            leader_contact,
            unreadable,
            misdirected,
            strangers,
            commit,
            forwarder,
            stream_ended,
        }
    }

    /// Keeps the addresses in `peers` equal to those of the membership, for as long as Raft runs.
    pub(super) async fn follow_addresses(raft: Raft<R>, peers: Arc<Peers>) {
        let mut metrics = raft.server_metrics();
        loop {
            let membership = Arc::clone(&metrics.borrow_watched().membership_config);
            peers.set_addresses(membership.nodes().map(|(id, member)| (*id, member.raft.clone())));
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    pub(super) fn registration(&self) -> &Coordinator {
        &self.local.registration
    }

    pub(super) fn identity(&self) -> MemberIdentity {
        self.local.identity
    }

    /// Returns the state that is applied here.
    pub(super) fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.state.borrow())
    }

    pub(super) fn raft(&self) -> &Raft<R> {
        &self.raft
    }

    pub(super) const fn disk_space(&self) -> &DiskSpace {
        &self.local.disk_space
    }

    pub(super) fn peers(&self) -> &Arc<Peers> {
        &self.local.peers
    }

    pub(super) fn forwarder(&self) -> &Forwarder {
        &self.forwarder
    }

    /// Records that an append stream to this coordinator has ended, for whatever reason.
    pub(super) fn record_stream_end(&self) {
        self.stream_ended.send_replace(());
    }

    /// Stops this coordinator: it received an entry that it cannot read.
    pub(super) fn stop_at(&self, entry: UnreadableEntry) {
        self.unreadable.send_replace(Some(Arc::new(entry)));
    }

    /// Waits for an entry that this coordinator cannot read.
    pub(super) async fn wait_for_unreadable(&self) -> Arc<UnreadableEntry> {
        let mut unreadable = self.unreadable.subscribe();
        loop {
            if let Some(entry) = unreadable.borrow_and_update().as_ref() {
                return Arc::clone(entry);
            }
            // The sender lives as long as this group.
            let _ = unreadable.changed().await;
        }
    }

    /// Records a message that was meant for another coordinator, or for a disk that was replaced. Only the first one is
    /// logged.
    pub(super) fn record_misdirected(&self, sender: CoordinatorId, error: &FrameError) {
        if !matches!(error, FrameError::WrongTarget { .. } | FrameError::WrongDisk { .. }) {
            return;
        }

        // The members of the earlier incarnation know this coordinator by its old disk. It is they who have to go.
        if self.state().recovery().is_some() && self.member(sender).is_none() {
            return;
        }

        let mut first = self.misdirected.lock();
        if first.is_none() {
            tracing::warn!(%error, "refused a misdirected message on the Raft port; further ones are not logged");
            *first = Some(error.to_string());
        }
    }

    pub(super) fn record_stranger(&self, id: CoordinatorId, lineage: Lineage) {
        let mut strangers = self.strangers.lock();
        if strangers.len() < MAX_COORDINATORS {
            strangers.insert(id, lineage);
        }
    }

    pub(super) fn take_strangers(&self) -> BTreeMap<CoordinatorId, Lineage> {
        std::mem::take(&mut self.strangers.lock())
    }

    /// Records that a leader's append was accepted at `at`.
    pub(super) fn record_leader_contact(&self, at: Instant) {
        let term = self.raft.metrics().borrow_watched().current_term;
        let mut contact = self.leader_contact.lock();

        // Silence across terms is no leader's: there was an election, or this coordinator led.
        if let Some((_, last)) = contact.last.filter(|(last_term, _)| *last_term == term) {
            let silence = at.saturating_duration_since(last);
            if silence > contact.longest_silence {
                contact.longest_silence = silence;
                metrics::gauge!("helixflow_raft_longest_leader_silence_seconds").set(silence.as_secs_f64());
            }
        }

        contact.last = Some((term, at));
    }

    fn leader(&self) -> Option<CoordinatorId> {
        self.raft.metrics().borrow_watched().current_leader
    }

    fn is_leader(&self) -> bool {
        self.leader() == Some(self.local.identity.id)
    }

    fn is_other(&self, id: &CoordinatorId) -> bool {
        *id != self.local.identity.id
    }

    /// Returns the known leader, if it is another coordinator. This may be outdated, and saves asking Raft.
    pub(super) fn remote_leader(&self) -> Option<CoordinatorId> {
        self.leader().filter(|leader| self.is_other(leader))
    }

    /// Waits until this coordinator knows a leader other than `leader`. Calls to the old one are given up then, because
    /// a leader that was cut off may never answer.
    pub(super) async fn wait_for_other_leader(&self, leader: CoordinatorId) {
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().current_leader.is_none_or(|current| current == leader) {
            if metrics.changed().await.is_err() {
                // Raft has stopped, and with it every call that waits for an answer.
                return;
            }
        }
    }

    /// Appends a write with the current time, where this coordinator leads, and waits until it is applied.
    pub(super) async fn write(&self, write: WriteRecord) -> Result<WriteAnswer, Fatal<TypeConfig<R>>> {
        let WriteRecord { write, command } = write;
        if self.is_leader() && self.local.disk_space.is_low().await {
            return Ok(WriteAnswer::DiskLow);
        }
        if let Some(refusal) = self.check_level(command.level()).await? {
            return Ok(refusal);
        }

        let stamp = UnixMillis(u64::try_from(self.local.clock.now_unix_ms()).unwrap_or(0));
        Ok(match self.commit.write(Proposal { stamp, write, command }).await? {
            Ok(WriteResponse { log_id, response: Some(outcome) }) => {
                WriteAnswer::Applied { index: log_id.index, outcome }
            }
            Err(ClientWriteError::ForwardToLeader(to)) => {
                WriteAnswer::NotLeader { leader: to.leader_id.filter(|leader| self.is_other(leader)) }
            }
            // Only entries without a command are applied without an outcome.
            Ok(_) | Err(_) => WriteAnswer::Unknown,
        })
    }

    /// Returns why a command that needs this feature level cannot be appended. A refusal takes every acknowledged
    /// registration into account: a follower or a new leader may not have applied the latest ones yet, and waits for
    /// them.
    async fn check_level(&self, needed: FeatureLevel) -> Result<Option<WriteAnswer>, Fatal<TypeConfig<R>>> {
        if self.member_below(needed).is_none() {
            return Ok(None);
        }

        let not_leader = |leader| Ok(Some(WriteAnswer::NotLeader { leader }));
        let index = match self.read_index().await? {
            ReadIndexReply::At { index } => index,
            ReadIndexReply::NotLeader { leader } => return not_leader(leader),
            ReadIndexReply::NoQuorum => return not_leader(None),
        };

        let applied = self.raft.wait(Some(WRITE_DEADLINE));
        if applied.applied_index_at_least(Some(index), "a check of feature levels").await.is_err() {
            return not_leader(None);
        }

        Ok(self.member_below(needed).map(|(by, level)| WriteAnswer::LevelTooLow { needed, by, level }))
    }

    /// Returns the member with the lowest feature level, if that is below `needed`. A member that is not registered yet
    /// counts as having the lowest one. One that is being removed does not count: it would block the command that finishes its removal.
    pub(super) fn member_below(&self, needed: FeatureLevel) -> Option<(CoordinatorId, FeatureLevel)> {
        let metrics = self.raft.metrics();
        let membership = Arc::clone(&metrics.borrow_watched().membership_config);
        let state = self.state.borrow();
        let levels = membership
            .nodes()
            .filter(|(id, _)| !state.is_removed(**id))
            .map(|(id, _)| (*id, state.level_of(*id)));
        levels.min_by_key(|(id, level)| (*level, *id)).filter(|(_, level)| *level < needed)
    }

    /// Returns the index up to which the log must be applied for a linearizable read, where this coordinator leads: a
    /// majority confirms that it does.
    pub(super) async fn read_index(&self) -> Result<ReadIndexReply, Fatal<TypeConfig<R>>> {
        match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => Ok(ReadIndexReply::At { index: linearizer.read_log_id().log_id().index }),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Ok(ReadIndexReply::NotLeader { leader: to.leader_id.filter(|leader| self.is_other(leader)) })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Ok(ReadIndexReply::NoQuorum)
            }
            Err(RaftError::Fatal(fatal)) => Err(fatal),
        }
    }

    /// Returns the members that this coordinator knows.
    pub(super) fn members(&self) -> BTreeMap<CoordinatorId, Member> {
        let metrics = self.raft.metrics();
        let membership = Arc::clone(&metrics.borrow_watched().membership_config);
        membership.nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    pub(super) fn member(&self, id: CoordinatorId) -> Option<Member> {
        self.raft.metrics().borrow_watched().membership_config.membership().get_node(&id).cloned()
    }

    pub(super) fn other_members(&self) -> Vec<CoordinatorId> {
        self.members().into_keys().filter(|id| self.is_other(id)).collect()
    }

    /// Returns the status of the group, as far as this coordinator knows.
    pub(super) fn status(&self) -> RaftStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        RaftStatus {
            id: self.local.identity.id,
            role: role(metrics.state),
            leader: metrics.current_leader,
            term: metrics.current_term,
            applied: metrics.last_applied.map_or(0, |id| id.index),
            voters: metrics.membership_config.voter_ids().collect(),
            members: metrics
                .membership_config
                .nodes()
                .map(|(id, member)| (*id, member.raft.clone()))
                .collect(),
            quorum_age: self.quorum_age(&metrics),
            misdirected_message: self.misdirected.lock().clone(),
        }
    }

    /// Returns how long ago this coordinator last knew of a quorum. A single voter is one itself. A leader knows it by
    /// acknowledgements, a follower by appends: a leader without a quorum stops sending them.
    fn quorum_age(&self, metrics: &RaftMetrics<TypeConfig<R>>) -> Option<Duration> {
        if metrics.membership_config.voter_ids().eq([self.local.identity.id]) {
            return Some(Duration::ZERO);
        }

        let acknowledged = metrics.last_quorum_acked.as_ref().map(|at| at.elapsed());
        let leader_contact = self.leader_contact.lock().last.map(|(_, at)| at.elapsed());
        match (acknowledged, leader_contact) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }
}

fn role(state: ServerState) -> RaftRole {
    match state {
        ServerState::Leader => RaftRole::Leader,
        ServerState::Follower => RaftRole::Follower,
        ServerState::Candidate => RaftRole::Candidate,
        ServerState::Learner => RaftRole::Learner,
        ServerState::Shutdown => RaftRole::Stopped,
    }
}
