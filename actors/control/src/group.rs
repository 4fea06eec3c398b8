//! The head's view of a group: when its members take the next step, and when the group has failed.
//!
//! An engine does not notice the loss of a member: it stays healthy, and its requests hang. A restart takes up to half an hour, so silence
//! only makes a group suspect: it leaves the routing, and its stalled streams move. The group ends when a member reports that its engine has
//! ended, or when the head's probes fail although all members answer. If a member never returns, the coordinators give the group up.

use std::time::Duration;

/// The silence of a member after which a group ends that has been told to stop anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The silence after which a group is suspect: four heartbeats.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// The limit for a silence before the engines start. The other node may not have received the generation yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for a member that prepares and reports no change. A download reports each of its steps.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The steps of a group, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupStep {
    /// The members fetch their weights and wait for their GPUs.
    #[default]
    Gather,
    /// Each member connects to all others.
    Check,
    /// The engines start, and then serve.
    Start,
}

/// Returns the silence of a member that ends its group. There is none while the engines start or serve.
pub fn silence_limit(step: GroupStep, is_stopping: bool) -> Option<Duration> {
    if is_stopping {
        return Some(STOP_TIMEOUT);
    }

    (step < GroupStep::Start).then_some(JOIN_TIMEOUT)
}

/// The state of a member, in the order of a start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// Its node does not answer, or does not know this generation.
    #[default]
    Absent,
    /// It fetches its weights, or waits for its GPUs.
    Preparing,
    /// It has both.
    Waiting,
    /// It has reached all other members.
    Checked,
    /// Its engine has been started.
    Running,
    /// A process of its engine is stopped by a signal.
    Frozen,
    /// It does not start again in this generation.
    Ended,
}

/// The answer of a member to a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMemberStatus {
    /// Its state.
    pub state: MemberState,
    /// Its activity while it prepares, or the cause of its absence or its end.
    pub detail: String,
    /// A count that rises while its engine starts.
    pub progress: u64,
}

/// The member that has ended a group, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupFailure {
    /// It has reported its end, with this cause.
    Ended(usize, String),
    /// Its node has not answered for this long, with this last error.
    Unreachable(usize, Duration, String),
    /// Its engine has been stopped for this long.
    Frozen(usize, Duration),
    /// This member's node has been restarted, and has no engine any more.
    Restarted(usize),
    /// It has prepared for this long, without a change of this activity.
    Stuck(usize, Duration, String),
}

#[derive(Clone, Debug, Default)]
struct MemberHistory {
    status: GroupMemberStatus,
    /// The furthest state that it has reached.
    furthest: MemberState,
    /// The time of its last answer that was neither absent nor frozen.
    heard: Duration,
    /// The time of its last answer that was not absent.
    answered: Duration,
    /// The time of the last change of its status.
    changed: Duration,
    /// The time of the last progress of its engine.
    progressed: Duration,
}

/// Follows the members of one start, the head's own included. Times count from the creation of the monitor.
#[derive(Clone, Debug)]
pub struct GroupMonitor {
    members: Vec<MemberHistory>,
    step: GroupStep,
}

impl GroupMonitor {
    /// Returns the monitor of a group with this many members.
    pub fn new(size: usize) -> Self {
        Self { members: vec![MemberHistory::default(); size], step: GroupStep::Gather }
    }

    /// Returns the monitor of a group whose engines were started before the head's node was restarted.
    pub fn resumed(size: usize) -> Self {
        let member = MemberHistory { furthest: MemberState::Running, ..MemberHistory::default() };
        Self { members: vec![member; size], step: GroupStep::Start }
    }

    /// Records the answer of a member, and takes the next step once all members are ready for it.
    pub fn record(&mut self, index: usize, status: GroupMemberStatus, now: Duration) {
        let Some(member) = self.members.get_mut(index) else { return };
        if !matches!(status.state, MemberState::Absent | MemberState::Frozen) {
            member.heard = now;
        }
        if status.state != MemberState::Absent {
            member.answered = now;
        }

        if status.progress > member.status.progress {
            member.progressed = now;
        }

        let status = GroupMemberStatus { progress: status.progress.max(member.status.progress), ..status };
        member.changed = if status == member.status { member.changed } else { now };
        member.furthest = member.furthest.max(status.state.min(MemberState::Running));
        member.status = status;

        let all_are = |state| self.members.iter().all(|member| member.status.state == state);
        self.step = match self.step {
            GroupStep::Gather if all_are(MemberState::Waiting) => GroupStep::Check,
            GroupStep::Check if all_are(MemberState::Checked) => GroupStep::Start,
            step => step,
        };
    }

    /// Returns the step that the members are to take.
    pub const fn step(&self) -> GroupStep {
        self.step
    }

    /// Returns the first member that the next step waits for, with its status.
    pub fn awaited(&self) -> Option<(usize, &GroupMemberStatus)> {
        let needed = if self.step == GroupStep::Gather { MemberState::Waiting } else { MemberState::Checked };
        self.members.iter().map(|member| &member.status).enumerate().find(|(_, status)| status.state < needed)
    }

    /// Returns the sum of the progress of all engines.
    pub fn progress(&self) -> u64 {
        self.members.iter().map(|member| member.status.progress).fold(0, u64::saturating_add)
    }

    /// Returns the member whose engine fell silent first. If a start stalls, the others are probably waiting for it.
    pub fn least_active(&self) -> usize {
        (0..self.members.len()).min_by_key(|index| self.members[*index].progressed).unwrap_or(0)
    }

    /// Returns whether a member may be lost.
    pub fn is_suspect(&self, now: Duration) -> bool {
        let is_silent = |member: &MemberHistory| now.saturating_sub(member.heard) >= SUSPECT_AFTER;
        self.step == GroupStep::Start && self.members.iter().any(is_silent)
    }

    /// Returns whether the nodes of all members answer, so that failed probes are the fault of the engines.
    pub fn has_contact(&self, now: Duration) -> bool {
        self.members.iter().all(|member| now.saturating_sub(member.answered) < SUSPECT_AFTER)
    }

    /// Returns a member whose engine is stopped by a signal.
    pub fn frozen(&self) -> Option<usize> {
        self.members.iter().rposition(|member| member.status.state == MemberState::Frozen)
    }

    /// Returns why the group has failed. A follower is named before the head, whose engine often exits because of it.
    pub fn failure(&self, now: Duration, is_stopping: bool) -> Option<GroupFailure> {
        let limit = silence_limit(self.step, is_stopping);
        let mut members = self.members.iter().enumerate().rev();

        members.find_map(|(index, member)| self.failure_of(index, member, limit, now))
    }

    fn failure_of(
        &self,
        index: usize,
        member: &MemberHistory,
        silence_limit: Option<Duration>,
        now: Duration,
    ) -> Option<GroupFailure> {
        let GroupMemberStatus { state, detail, .. } = &member.status;
        if *state == MemberState::Ended {
            return Some(GroupFailure::Ended(index, detail.clone()));
        }

        let silence = now.saturating_sub(member.heard);
        if let Some(limit) = silence_limit.filter(|limit| silence >= *limit) {
            return Some(match state {
                MemberState::Frozen => GroupFailure::Frozen(index, limit),
                _ => GroupFailure::Unreachable(index, limit, detail.clone()),
            });
        }

        let has_gone_back = *state != MemberState::Absent && *state < member.furthest;
        if self.step > GroupStep::Gather && has_gone_back {
            return Some(GroupFailure::Restarted(index));
        }

        let is_stuck =
            *state == MemberState::Preparing && now.saturating_sub(member.changed) >= PREPARE_TIMEOUT;
        is_stuck.then(|| GroupFailure::Stuck(index, PREPARE_TIMEOUT, detail.clone()))
    }
}

#[cfg(test)]
mod tests;
