//! Lists the coordinators from the leader's view, or from the local view when no leader answers.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::{GroupMember, ListCoordinatorsResponse};
use helixflow_raft::{GroupStatus, Handle, MembershipChange, RaftStatus};

use super::context_within;
use crate::cluster::freshness::millis;
use crate::cluster::member::to_wire;

/// Time limit of asking the leader: one election. After that the list without its view is worth more than a longer wait.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Lists all coordinators that are registered or follow the log.
pub(in crate::cluster) async fn list(
    raft: &Handle,
    context: &CallContext,
    warnings: Vec<String>,
) -> ListCoordinatorsResponse {
    let group = raft.change(MembershipChange::ReadStatus, context_within(context, LEADER_TIMEOUT)).await.ok();
    let status = raft.status();
    let state = raft.state().borrow().clone();
    let ids: BTreeSet<CoordinatorId> = match &group {
        Some(group) => state.coordinators().keys().chain(group.members.keys()).copied().collect(),
        None => state.coordinators().keys().chain(status.members.keys()).copied().collect(),
    };

    let leader = group.as_ref().map(|group| group.leader).or(status.leader);
    let listed = |id| member(&state, &status, group.as_ref(), id);
    ListCoordinatorsResponse {
        leader: leader.map_or(0, |leader| leader.0),
        last_index: group.as_ref().map_or(status.applied, |group| group.last_index),
        members: ids.into_iter().map(listed).collect(),
        leader_regions: state.leader_regions().iter().map(ToString::to_string).collect(),
        warnings,
    }
}

fn member(
    state: &ClusterState,
    status: &RaftStatus,
    group: Option<&GroupStatus>,
    id: CoordinatorId,
) -> GroupMember {
    let view = group.and_then(|group| group.members.get(&id));
    let is_voter = view.map_or_else(|| status.voters.contains(&id), |member| member.is_voter);
    let follows = view.is_some() || (group.is_none() && status.members.contains_key(&id));
    let leads = group.map_or(status.leader, |group| Some(group.leader)) == Some(id);
    let role = match (leads, is_voter, follows) {
        (true, ..) => "leader",
        (_, true, _) => "voter",
        _ if state.observers().contains(&id) => "observer",
        (.., true) => "learner",
        _ => "none",
    };

    let raft = view.map(|member| &member.raft).or_else(|| status.members.get(&id));
    GroupMember {
        member: Some(to_wire(id, state.coordinators().get(&id), raft.map_or("", String::as_str))),
        role: role.to_owned(),
        matched_index: view.and_then(|member| member.match_index),
        heard_age_ms: view.and_then(|member| member.silent).map(millis),
        feature_level: state.level_of(id).0,
    }
}
