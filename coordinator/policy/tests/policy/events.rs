//! The history of events in the replicated state.

use helixflow_model::{CoordinatorId, FeatureLevel, NodeId};
use helixflow_policy::state::{ClusterState, Command, Coordinator, MAX_EVENTS, NodeHealth};

use crate::gpu_fleet::{add, fleet, server, settle};
use crate::support::{apply, join, register, round_trip, set_health};

fn history(state: &ClusterState) -> Vec<String> {
    let events = state.events().values();
    events
        .map(|event| {
            format!("{}{}: {}", event.reason, if event.is_warning { "!" } else { "" }, event.message)
        })
        .collect()
}

#[test]
fn each_change_is_recorded_once_with_its_reason() {
    let mut state = fleet(&[server(1), server(1)]);
    register(&mut state, 1, "a");
    add(&mut state, "m", 1000, 1, "");
    settle(&mut state);

    for _ in 0..2 {
        set_health(&mut state, 1, NodeHealth::Lost);
        settle(&mut state);
        apply(&mut state, Command::RemoveNode { node: NodeId(2) });
        apply(&mut state, join(3, "a", 1));
    }

    assert_eq!(
        history(&state),
        [
            "ModelAdded: an admin added version 1",
            "ReplicaPlaced: place m version 1 on node-1 (GPU 0): desired replicas: 1",
            "NodeLost!: node-1 is lost: it has not reported for a whole lease",
            "ReplicaPlaced!: place m version 1 on node-2 (GPU 0): node-1 is lost",
            "NodeJoined: node-3 joined at 127.0.0.1:9003",
        ]
    );
    assert_eq!(state.events()[&4].nodes, [NodeId(1), NodeId(2)]);
    assert_eq!(round_trip(&state), state);
}

#[test]
fn the_history_is_bounded_and_waits_for_the_oldest_coordinator() {
    let mut state = fleet(&[server(1)]);
    register(&mut state, 1, "a");
    add(&mut state, "m", 10, 100, "0.01");
    settle(&mut state);
    assert_eq!(history(&state).last().unwrap(), "EventsOmitted: 37 more changes at the same time");
    let flap = |state: &mut ClusterState| {
        [NodeHealth::Lost, NodeHealth::Live].map(|health| set_health(state, 1, health))
    };
    (0..MAX_EVENTS).for_each(|_| drop(flap(&mut state)));
    assert_eq!(state.events().size(), MAX_EVENTS);

    let coordinator =
        Coordinator { level: FeatureLevel(8), ..state.coordinators()[&CoordinatorId(1)].clone() };
    apply(&mut state, Command::RegisterCoordinator { id: CoordinatorId(2), coordinator });
    let before = state.events().clone();
    flap(&mut state);
    assert_eq!(*state.events(), before);
}
