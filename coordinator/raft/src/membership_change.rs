//! Validation of single-step membership changes: the possible steps, and whether the leader can perform one now.
//!
//! Pure: `membership_executor` carries the steps out. Each may be repeated: what holds already changes nothing. Steps
//! that belong together (a learner that catches up and then votes, a leader that is replaced before it is removed) are
//! combined by `cluster::members`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::CoordinatorId;
use helixflow_policy::failover::{MAX_LAG, MAX_SILENCE};
use openraft::ChangeMembers;
use serde::{Deserialize, Serialize};

use super::types::{DiskId, Member};

/// One step of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Changes nothing: the caller only wants the status of the group.
    ReadStatus,
    /// Adds a coordinator that follows the log without a vote.
    AddLearner {
        /// Its id.
        id: CoordinatorId,
        /// `host:port` of its Raft port.
        raft: String,
        /// The disk of its log.
        disk: DiskId,
    },
    /// Makes a learner a voter.
    Promote {
        /// Its id.
        id: CoordinatorId,
    },
    /// Changes the address of a member.
    ChangeAddress {
        /// Its id.
        id: CoordinatorId,
        /// The new `host:port` of its Raft port.
        raft: String,
        /// Its disk, which must be the known one: the member keeps its log.
        disk: DiskId,
    },
    /// Changes nothing, and fails if the member cannot be removed now.
    CheckRemoval {
        /// Its id.
        id: CoordinatorId,
    },
    /// Removes a member from the group.
    Remove {
        /// Its id.
        id: CoordinatorId,
    },
    /// Finishes a change of the voters whose leader was lost between its two log entries.
    FinishJointChange,
    /// Starts a transfer of leadership. It is complete once the new leader is known.
    TransferLeadership {
        /// The next leader.
        to: CoordinatorId,
    },
}

/// The status of the group, as its leader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The leader.
    pub leader: CoordinatorId,
    /// The last index of its log.
    pub last_index: u64,
    /// Whether no change of the voters is unfinished (Raft's joint consensus).
    pub has_uniform_membership: bool,
    /// Voters and learners, the leader included.
    pub members: BTreeMap<CoordinatorId, MemberStatus>,
}

/// The status of one member, as the leader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// `host:port` of its Raft port.
    pub raft: String,
    /// Its disk.
    pub disk: DiskId,
    /// Whether it is a voter.
    pub is_voter: bool,
    /// The last log index that it is known to hold (Raft's match index).
    pub match_index: Option<u64>,
    /// How long ago it last answered.
    pub silent: Option<Duration>,
}

impl GroupStatus {
    /// Returns the voter that should lead next: of those that can, the one with the longest log.
    pub fn best_successor(&self) -> Option<CoordinatorId> {
        let can_lead = |(id, member): &(&CoordinatorId, &MemberStatus)| {
            **id != self.leader && member.can_lead(self.last_index)
        };
        self.members.iter().filter(can_lead).max_by_key(|(_, member)| member.match_index).map(|(id, _)| *id)
    }
}

impl MemberStatus {
    /// Whether it votes, answers and has nearly the whole log.
    fn can_lead(&self, last_index: u64) -> bool {
        let caught_up = self.match_index.is_some_and(|at| at.saturating_add(MAX_LAG) >= last_index);
        self.is_voter && caught_up && self.answers()
    }

    fn answers(&self) -> bool {
        self.silent.is_some_and(|silent| silent < MAX_SILENCE)
    }
}

/// Why the leader refuses a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MembershipChangeRefusal {
    /// The id belongs to a member with another disk.
    #[error("{id} is a member with another disk: give the new coordinator another id and an empty data_dir")]
    OtherDisk {
        /// Its id.
        id: CoordinatorId,
    },
    /// The address belongs to another member.
    #[error("{raft} is the address of {id}: give the new coordinator a port of its own")]
    AddressTaken {
        /// The address.
        raft: String,
        /// The member that has it.
        id: CoordinatorId,
    },
    /// It is neither a voter nor a learner.
    #[error("{id} is not a member of the group: see helixflow coordinator list")]
    NotAMember {
        /// Its id.
        id: CoordinatorId,
    },
    /// The group would have no voter.
    #[error("{id} is the last voter: add another one first")]
    LastVoter {
        /// Its id.
        id: CoordinatorId,
    },
    /// Too few of the remaining voters answer.
    #[error(
        "without {id} only {alive} of {voters} voters would answer, which is not a majority: \
         start the others first, or remove those that are gone for good"
    )]
    NoMajority {
        /// The member to remove.
        id: CoordinatorId,
        /// Remaining voters that answer.
        alive: usize,
        /// Remaining voters.
        voters: usize,
    },
    /// It cannot become the leader now.
    #[error("{id} cannot lead now: it has no vote, does not answer or lacks too much of the log")]
    CannotLead {
        /// Its id.
        id: CoordinatorId,
    },
    /// Another change is in progress.
    #[error("another membership change is in progress: try again shortly")]
    Busy,
    /// openraft refuses it.
    #[error("Raft refuses the change: {0}")]
    Raft(String),
}

/// The work for openraft.
pub(super) enum Step {
    None,
    /// A change, and whether removed voters stay as learners.
    Membership(ChangeMembers<CoordinatorId, Member>, bool),
    TransferLeader(CoordinatorId),
}

/// Returns the work that a step needs in this state of the group, or why it is refused.
pub(super) fn prepare(
    group: &GroupStatus,
    change: MembershipChange,
) -> Result<Step, MembershipChangeRefusal> {
    match change {
        MembershipChange::ReadStatus | MembershipChange::FinishJointChange => Ok(Step::None),
        MembershipChange::AddLearner { id, raft, disk } => add_learner(group, id, raft, disk),
        MembershipChange::ChangeAddress { id, raft, disk } => {
            let known = member(group, id)?;
            if known.disk != disk {
                return Err(MembershipChangeRefusal::OtherDisk { id });
            }
            if known.raft == raft {
                return Ok(Step::None);
            }

            check_address(group, id, &raft)?;
            let moved = BTreeMap::from([(id, Member { raft, disk })]);
            Ok(Step::Membership(ChangeMembers::SetNodes(moved), true))
        }
        MembershipChange::Promote { id } if member(group, id)?.is_voter => Ok(Step::None),
        MembershipChange::Promote { id } => {
            Ok(Step::Membership(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true))
        }
        MembershipChange::CheckRemoval { id } => remove(group, id).map(|_| Step::None),
        MembershipChange::Remove { id } => remove(group, id),
        MembershipChange::TransferLeadership { to } => transfer_leadership(group, to),
    }
}

fn member(group: &GroupStatus, id: CoordinatorId) -> Result<&MemberStatus, MembershipChangeRefusal> {
    group.members.get(&id).ok_or(MembershipChangeRefusal::NotAMember { id })
}

fn check_address(group: &GroupStatus, id: CoordinatorId, raft: &str) -> Result<(), MembershipChangeRefusal> {
    match group.members.iter().find(|(other, member)| **other != id && member.raft == raft) {
        Some((other, _)) => Err(MembershipChangeRefusal::AddressTaken { raft: raft.to_owned(), id: *other }),
        None => Ok(()),
    }
}

fn add_learner(
    group: &GroupStatus,
    id: CoordinatorId,
    raft: String,
    disk: DiskId,
) -> Result<Step, MembershipChangeRefusal> {
    check_address(group, id, &raft)?;
    match group.members.get(&id) {
        Some(member) if member.disk == disk => Ok(Step::None),
        Some(_) => Err(MembershipChangeRefusal::OtherDisk { id }),
        None => {
            let learner = BTreeMap::from([(id, Member { raft, disk })]);
            Ok(Step::Membership(ChangeMembers::AddNodes(learner), true))
        }
    }
}

/// A removal needs a majority of the voters before it, and of those after it. Without one it would block every write,
/// so it is refused, and no option forces it.
pub(super) fn remove(group: &GroupStatus, id: CoordinatorId) -> Result<Step, MembershipChangeRefusal> {
    match group.members.get(&id) {
        None => return Ok(Step::None),
        Some(member) if !member.is_voter => {
            return Ok(Step::Membership(ChangeMembers::RemoveNodes(BTreeSet::from([id])), false));
        }
        Some(_) => {}
    }

    let remains = |(other, member): &(&CoordinatorId, &MemberStatus)| **other != id && member.is_voter;
    let voters = group.members.iter().filter(remains).count();
    let alive = group.members.iter().filter(remains).filter(|(_, member)| member.answers()).count();
    if voters == 0 {
        return Err(MembershipChangeRefusal::LastVoter { id });
    }
    if alive <= voters / 2 {
        return Err(MembershipChangeRefusal::NoMajority { id, alive, voters });
    }

    Ok(Step::Membership(ChangeMembers::RemoveVoters(BTreeSet::from([id])), false))
}

fn transfer_leadership(group: &GroupStatus, to: CoordinatorId) -> Result<Step, MembershipChangeRefusal> {
    if to == group.leader {
        return Ok(Step::None);
    }
    if member(group, to)?.can_lead(group.last_index) {
        Ok(Step::TransferLeader(to))
    } else {
        Err(MembershipChangeRefusal::CannotLead { id: to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A group of voters 1 to `voters`, led by the first. Those in `silent` do not answer.
    fn group(voters: u64, silent: &[u64]) -> GroupStatus {
        let member = |id: u64| MemberStatus {
            raft: format!("host:{id}"),
            disk: DiskId(id.into()),
            is_voter: true,
            match_index: Some(10),
            silent: Some(if silent.contains(&id) { MAX_SILENCE } else { Duration::ZERO }),
        };
        let members = (1..=voters).map(|id| (CoordinatorId(id), member(id))).collect();
        GroupStatus { leader: CoordinatorId(1), last_index: 10, has_uniform_membership: true, members }
    }

    fn refusal(group: &GroupStatus, change: MembershipChange) -> Option<MembershipChangeRefusal> {
        prepare(group, change).err()
    }

    #[test]
    fn a_removal_that_would_leave_no_majority_is_refused() {
        let remove = |id| MembershipChange::Remove { id: CoordinatorId(id) };
        assert_eq!(
            refusal(&group(1, &[]), remove(1)),
            Some(MembershipChangeRefusal::LastVoter { id: CoordinatorId(1) })
        );
        assert_eq!(refusal(&group(3, &[3]), remove(3)), None);

        let id = CoordinatorId(2);
        let no_majority = MembershipChangeRefusal::NoMajority { id, alive: 1, voters: 2 };
        assert_eq!(refusal(&group(3, &[3]), remove(2)), Some(no_majority));
        assert_eq!(refusal(&group(5, &[5]), remove(2)), None);
        assert_eq!(refusal(&group(3, &[]), remove(9)), None);
    }

    #[test]
    fn a_learner_may_be_added_twice_but_not_with_the_id_or_address_of_another_member() {
        let add = |id: u64, raft: &str, disk: u128| MembershipChange::AddLearner {
            id: CoordinatorId(id),
            raft: raft.to_owned(),
            disk: DiskId(disk),
        };

        assert!(matches!(prepare(&group(3, &[]), add(3, "host:3", 3)), Ok(Step::None)));
        assert_eq!(
            refusal(&group(3, &[]), add(3, "host:3", 4)),
            Some(MembershipChangeRefusal::OtherDisk { id: CoordinatorId(3) })
        );

        let address_taken =
            MembershipChangeRefusal::AddressTaken { raft: "host:3".to_owned(), id: CoordinatorId(3) };
        assert_eq!(refusal(&group(3, &[]), add(4, "host:3", 4)), Some(address_taken));
        assert_eq!(refusal(&group(3, &[]), add(4, "host:4", 4)), None);
    }

    #[test]
    fn leadership_goes_to_a_voter_that_answers_and_has_the_longest_log() {
        let mut status = group(4, &[4]);
        status.members.entry(CoordinatorId(2)).and_modify(|member| member.match_index = Some(9));

        let to = |id| match prepare(&status, MembershipChange::TransferLeadership { to: CoordinatorId(id) }) {
            Ok(Step::TransferLeader(id)) => Ok(Some(id.0)),
            Ok(_) => Ok(None),
            Err(refusal) => Err(refusal),
        };

        assert_eq!(status.best_successor(), Some(CoordinatorId(3)));
        assert_eq!(to(2), Ok(Some(2)));
        assert_eq!(to(1), Ok(None));
        assert_eq!(to(4), Err(MembershipChangeRefusal::CannotLead { id: CoordinatorId(4) }));
        assert_eq!(to(5), Err(MembershipChangeRefusal::NotAMember { id: CoordinatorId(5) }));
        assert_eq!(group(1, &[]).best_successor(), None);
    }
}
