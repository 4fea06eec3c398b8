//! Forced drains and the removal of nodes.

use helixflow_model::{NodeId, SchedulingState};
use helixflow_policy::check::check;
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, CommandRefusal, NodeHealth};

use crate::gpu_fleet::{add, fleet, server, settle, step};
use crate::support::{apply, join, set_health};

/// Returns a fleet with one GPU on each node, and a model with these replicas.
fn serving(nodes: usize, replicas: u32) -> ClusterState {
    let mut state = fleet(&vec![server(1); nodes]);
    add(&mut state, "m", 1000, replicas, "");
    settle(&mut state);
    state
}

fn hosts(state: &ClusterState) -> Vec<u64> {
    state.replicas().values().map(|replica| replica.shards[0].node.0).collect()
}

#[test]
fn a_forced_drain_accepts_fewer_replicas_but_keeps_the_last() {
    let mut state = serving(2, 2);
    apply(&mut state, Command::SetScheduling { node: NodeId(2), scheduling: SchedulingState::Draining });
    assert_eq!(settle(&mut state), [""; 0]);
    for node in [1, 2] {
        apply(&mut state, Command::ForceDrain { node: NodeId(node) });
    }
    let moves = settle(&mut state);
    assert!(moves.len() == 1 && moves[0].contains("is forced"), "{moves:?}");
    assert_eq!((settle(&mut state).len(), hosts(&state).len()), (0, 1));

    for node in [1, 2] {
        apply(&mut state, Command::SetScheduling { node: NodeId(node), scheduling: SchedulingState::Active });
    }
    settle(&mut state);
    assert!(hosts(&state).len() == 2 && !state.is_drain_forced(NodeId(1)));
}

#[test]
fn a_new_leader_without_reports_evicts_nothing() {
    let mut state = serving(1, 1);
    apply(&mut state, Command::ForceDrain { node: NodeId(1) });
    assert_eq!(step(&mut state, &Default::default()), [""; 0]);
}

#[test]
fn a_forced_drain_still_waits_for_a_replacement_that_fits() {
    let mut state = serving(3, 2);
    let drained = hosts(&state)[0];
    apply(&mut state, Command::ForceDrain { node: NodeId(drained) });
    settle(&mut state);
    assert_eq!(hosts(&state).len(), 3);

    settle(&mut state);
    assert!(hosts(&state).len() == 2 && !hosts(&state).contains(&drained));
}

#[test]
fn only_a_lost_node_is_removed_and_its_id_is_not_used_again() {
    let mut state = serving(2, 2);
    let node = NodeId(2);
    let mut remove = |node| apply(&mut state, Command::RemoveNode { node });
    assert_eq!(remove(node), CommandOutcome::Refused { reason: CommandRefusal::NodeNotLost { node } });
    assert!(matches!(
        remove(NodeId(3)),
        CommandOutcome::Refused { reason: CommandRefusal::UnknownNode { .. } }
    ));

    apply(&mut state, Command::ForceDrain { node });
    set_health(&mut state, 2, NodeHealth::Lost);
    for outcome in [CommandOutcome::Applied, CommandOutcome::Unchanged] {
        assert_eq!(apply(&mut state, Command::RemoveNode { node }), outcome);
    }
    assert_eq!((hosts(&state), check(&state)), (vec![1], Vec::new()));
    assert_eq!(*state.settings(), *serving(1, 1).settings());
    assert_eq!(apply(&mut state, join(2, "a", 1)), CommandOutcome::Joined { node: NodeId(3) });
}
