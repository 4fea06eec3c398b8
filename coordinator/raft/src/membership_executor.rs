//! Executes the steps of membership changes on the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use helixflow_policy::failover::MAX_SILENCE;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};
use openraft::{ChangeMembers, Instant as _, RaftMetrics};
use tokio::time::{Instant, sleep};

use super::group::Group;
use super::membership_change::{
    GroupStatus, MemberStatus, MembershipChange, MembershipChangeRefusal, Step, prepare, remove,
};
use super::platform::Platform;
use super::record::ChangeReply;
use super::types::{Member, TypeConfig};

/// How often the leader checks which members have answered: a few times a heartbeat.
const CONTACT_POLL: Duration = Duration::from_millis(20);

/// Makes a step and returns the status of the group afterwards, or what kept the step from being made.
pub(super) async fn execute<R: Platform>(
    group: &Group<R>,
    change: MembershipChange,
) -> Result<ChangeReply, Fatal<TypeConfig<R>>> {
    let before = match &change {
        MembershipChange::Remove { id } | MembershipChange::CheckRemoval { id } => {
            status_before_removal(group, *id).await
        }
        _ => status(group),
    };
    let Some(before) = before else {
        return Ok(ChangeReply::NotLeader { leader: group.status().leader });
    };

    let is_query = matches!(change, MembershipChange::ReadStatus | MembershipChange::CheckRemoval { .. });
    let failure = match prepare(&before, change) {
        Ok(Step::None) if before.has_uniform_membership || is_query => None,
        // An empty change finishes a joint one that its leader left behind.
        Ok(Step::None) => commit(group, ChangeMembers::AddVoterIds(BTreeSet::new()), false).await?,
        Ok(Step::Membership(members, retain)) => commit(group, members, retain).await?,
        Ok(Step::TransferLeader(to)) => {
            group.raft().trigger().transfer_leader(to).await?;
            None
        }
        Err(refusal) => Some(ChangeReply::Refused(refusal)),
    };
    Ok(failure.unwrap_or_else(|| ChangeReply::Done(status(group).unwrap_or(before))))
}

/// Waits until a majority of the remaining voters has answered since the call, because the removal needs them next: a
/// voter that fell silent a moment ago does not count.
async fn status_before_removal<R: Platform>(group: &Group<R>, id: CoordinatorId) -> Option<GroupStatus> {
    let start = Instant::now();
    loop {
        let mut status = status(group)?;
        for member in status.members.values_mut() {
            member.silent = member.silent.filter(|silent| *silent < start.elapsed());
        }
        if remove(&status, id).is_ok() || start.elapsed() > MAX_SILENCE {
            return Some(status);
        }

        sleep(CONTACT_POLL).await;
    }
}

/// Commits a change of the membership; returns why it could not be, if so.
async fn commit<R: Platform>(
    group: &Group<R>,
    members: ChangeMembers<CoordinatorId, Member>,
    retain: bool,
) -> Result<Option<ChangeReply>, Fatal<TypeConfig<R>>> {
    let error = match group.raft().change_membership(members, retain).await {
        Ok(_) => return Ok(None),
        Err(RaftError::Fatal(fatal)) => return Err(fatal),
        Err(RaftError::APIError(error)) => error,
    };

    Ok(Some(match error {
        ClientWriteError::ForwardToLeader(to) => {
            ChangeReply::NotLeader { leader: to.leader_id.filter(|leader| *leader != group.identity().id) }
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
            ChangeReply::Refused(MembershipChangeRefusal::Busy)
        }
        ClientWriteError::ChangeMembershipError(error) => {
            ChangeReply::Refused(MembershipChangeRefusal::Raft(error.to_string()))
        }
        _ => ChangeReply::Unknown,
    }))
}

/// Returns the status of the group, where this coordinator leads.
fn status<R: Platform>(group: &Group<R>) -> Option<GroupStatus> {
    let metrics = group.raft().metrics();
    let metrics = metrics.borrow_watched();
    let us = group.identity().id;
    (metrics.current_leader == Some(us) && metrics.replication.is_some()).then(|| {
        let voters: BTreeSet<CoordinatorId> = metrics.membership_config.voter_ids().collect();
        let member = |(id, member): (&CoordinatorId, &Member)| {
            (*id, member_status(&metrics, us, *id, member, &voters))
        };
        GroupStatus {
            leader: us,
            last_index: metrics.last_log_index.unwrap_or(0),
            has_uniform_membership: metrics.membership_config.membership().get_joint_config().len() < 2,
            members: metrics.membership_config.nodes().map(member).collect(),
        }
    })
}

fn member_status<R: Platform>(
    metrics: &RaftMetrics<TypeConfig<R>>,
    us: CoordinatorId,
    id: CoordinatorId,
    member: &Member,
    voters: &BTreeSet<CoordinatorId>,
) -> MemberStatus {
    let (matched, silent) = if id == us {
        (metrics.last_log_index, Some(Duration::ZERO))
    } else {
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&id)?.map(|at| at.index));
        let silent = metrics.heartbeat.as_ref().and_then(|all| all.get(&id)?.as_ref().map(|at| at.elapsed()));
        (matched, silent)
    };

    MemberStatus {
        raft: member.raft.clone(),
        disk: member.disk,
        is_voter: voters.contains(&id),
        match_index: matched,
        silent,
    }
}
