//! Tests of the feature levels, which decide what may be written during an upgrade.

use helixflow_model::{CoordinatorId, FeatureLevel, Fence, Generation, NodeId, PREVIOUS_LEVEL, ReplicaId};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, Coordinator, NodeHealth, QuickCheck,
    ReplicaVerdict, Voting,
};

use crate::gpu_fleet::{fleet, server};
use crate::support::{apply, cluster, region};

const NEXT_LEVEL: FeatureLevel = FeatureLevel(PREVIOUS_LEVEL.0 + 1);

fn coordinator(level: FeatureLevel) -> Coordinator {
    Coordinator { region: region("a"), grpc: "host:1".to_owned(), raft: "host:2".to_owned(), level }
}

fn two_nodes() -> ClusterState {
    fleet(&[server(1), server(1)])
}

#[test]
fn a_coordinator_of_any_level_can_be_registered_or_removed() {
    let id = CoordinatorId(1);
    let lowest = cluster(&[]).level_of(id);

    assert_eq!(Command::RegisterCoordinator { id, coordinator: coordinator(NEXT_LEVEL) }.level(), lowest);
    assert_eq!(Command::RemoveCoordinator { id }.level(), lowest);
}

#[test]
fn only_the_verdicts_that_the_previous_release_lacks_wait_for_an_upgrade() {
    let fence = Fence { replica: ReplicaId(1), generation: Generation(1) };
    let level = |verdict| Command::RecordVerdict { fence, verdict }.level();

    assert_eq!(level(ReplicaVerdict::Passes(QuickCheck::Chat)), PREVIOUS_LEVEL);
    assert_eq!(level(ReplicaVerdict::Unreliable(QuickCheck::Chat)), NEXT_LEVEL);
    assert_eq!(level(ReplicaVerdict::VersionFails(QuickCheck::Chat, String::new())), NEXT_LEVEL);
}

#[test]
fn nodes_of_the_previous_release_hold_back_none_of_its_commands() {
    assert_eq!(two_nodes().node_below(PREVIOUS_LEVEL, |_| None), None);
}

#[test]
fn a_new_command_waits_for_the_node_that_has_not_reported_its_level() {
    let reported = |node| (node == NodeId(1)).then_some(NEXT_LEVEL);

    assert_eq!(two_nodes().node_below(NEXT_LEVEL, reported), Some((NodeId(2), PREVIOUS_LEVEL)));
    assert_eq!(two_nodes().node_below(NEXT_LEVEL, |_| Some(NEXT_LEVEL)), None);
}

#[test]
fn a_lost_node_holds_back_no_command() {
    let mut state = two_nodes();
    let node = NodeId(2);
    let expected = state.nodes()[&node].health_since;
    apply(&mut state, Command::SetNodeHealth { node, health: NodeHealth::Lost, expected });

    assert_eq!(state.node_below(NEXT_LEVEL, |node| (node == NodeId(1)).then_some(NEXT_LEVEL)), None);
}

#[test]
fn an_upgraded_cluster_admits_no_coordinator_of_the_previous_release() {
    let mut state = cluster(&[]);
    apply(
        &mut state,
        Command::RegisterCoordinator { id: CoordinatorId(1), coordinator: coordinator(NEXT_LEVEL) },
    );

    let id = CoordinatorId(2);
    let admit =
        Command::AdmitCoordinator { id, coordinator: coordinator(PREVIOUS_LEVEL), voting: Voting::Voter };
    let reason = CommandRefusal::CoordinatorTooOld { id, level: PREVIOUS_LEVEL, needed: NEXT_LEVEL };
    assert_eq!(apply(&mut state, admit), CommandOutcome::Refused { reason });
}
