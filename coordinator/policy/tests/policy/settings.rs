//! Tests of admin settings: the regions and traffic shares of versions, and cordoned or draining nodes.

use std::collections::BTreeMap;

use helixflow_model::{DataRank, Fence, ModelSpec, NodeId, SchedulingState};
use helixflow_policy::{
    placement::{PlacementInputs, explain, plan},
    routing::{InFlight, PickContext, pick},
    state::{
        ClusterState, Command, CommandOutcome, CommandRefusal, Field, ModelKey, Move, Traffic,
        VersionSettings,
    },
};

use crate::fleet::{all_ready, numbers, table};
use crate::support::{add_version, apply, apply_move, cluster, join, model, place, region, spec, whole};

fn set_scheduling(state: &mut ClusterState, node: u64, scheduling: SchedulingState) -> CommandOutcome {
    apply(state, Command::SetScheduling { node: NodeId(node), scheduling })
}

fn key(version: &str) -> ModelKey {
    ModelKey { id: model("m"), version: version.to_owned() }
}

fn only_in(name: &str) -> VersionSettings {
    VersionSettings { regions: [region(name)].into(), ..VersionSettings::default() }
}

/// Every node is live, and every replica ready.
fn observed(state: &ClusterState) -> PlacementInputs {
    let ready =
        state.replicas().iter().map(|(id, replica)| Fence { replica: *id, generation: replica.generation });
    PlacementInputs {
        live: state.nodes().keys().copied().collect(),
        ready: ready.collect(),
        ..PlacementInputs::default()
    }
}

/// Plans and applies until nothing is left to do, and returns the text of all moves.
fn settle(state: &mut ClusterState) -> Vec<String> {
    let mut moves = Vec::new();
    while let planned = plan(state, &observed(state))
        && !planned.is_empty()
    {
        moves.extend(planned.moves.iter().map(ToString::to_string));
        assert_eq!(apply(state, planned.into_command().expect("moves")), CommandOutcome::Applied);
    }

    moves
}

#[test]
fn a_cordoned_node_keeps_its_replica_and_gets_no_other() {
    let mut state = cluster(&[("a", 20), ("a", 20)]);
    apply(&mut state, add_version(spec("m", 6, 1)));
    assert_eq!(settle(&mut state), ["place m version 1 on node-1: desired replicas: 1"]);
    assert_eq!(set_scheduling(&mut state, 1, SchedulingState::Cordoned), CommandOutcome::Applied);
    assert_eq!(set_scheduling(&mut state, 1, SchedulingState::Cordoned), CommandOutcome::Unchanged);

    apply(&mut state, add_version(spec("n", 6, 2)));
    assert_eq!(settle(&mut state), ["place n version 1 on node-2: desired replicas: 2"]);

    set_scheduling(&mut state, 1, SchedulingState::Active);
    assert_eq!(settle(&mut state), ["place n version 1 on node-1: desired replicas: 2"]);
}

#[test]
fn a_draining_node_is_replaced_before_it_is_emptied() {
    let mut state = cluster(&[("a", 20), ("a", 20)]);
    apply(&mut state, add_version(spec("m", 6, 1)));
    settle(&mut state);
    set_scheduling(&mut state, 1, SchedulingState::Draining);

    assert_eq!(
        settle(&mut state),
        [
            "place m version 1 on node-2: the GPUs of node-1 are draining",
            "remove replica-1: the GPUs of node-1 are draining",
        ]
    );
}

#[test]
fn an_operator_sets_only_states_that_end_with_another_command() {
    let mut state = cluster(&[("a", 20)]);
    for scheduling in [SchedulingState::Probation, SchedulingState::Quarantined] {
        let reason = CommandRefusal::InvalidField { field: Field::Scheduling };
        assert_eq!(set_scheduling(&mut state, 1, scheduling), CommandOutcome::Refused { reason });
    }

    let reason = CommandRefusal::UnknownNode { node: NodeId(2) };
    assert_eq!(set_scheduling(&mut state, 2, SchedulingState::Cordoned), CommandOutcome::Refused { reason });
}

#[test]
fn a_model_never_runs_outside_its_regions() {
    let mut state = cluster(&[("a", 20), ("b", 20)]);
    let add = |regions: VersionSettings| Command::AddVersion {
        spec: spec("m", 6, 2),
        settings: Some(regions.into()),
    };

    assert_eq!(apply(&mut state, add(only_in("b"))), CommandOutcome::Applied);
    assert_eq!(settle(&mut state), ["place m version 1 on node-2: desired replicas: 2"]);
    assert!(matches!(
        apply_move(&mut state, place("m", whole(1))),
        CommandOutcome::Refused { reason: CommandRefusal::OutsideRegions { node: NodeId(1) } }
    ));

    // The node comes back in another region.
    apply(&mut state, join(2, "c", 20));

    assert!(state.replicas().is_empty());
    assert_eq!(apply(&mut state, add_version(spec("m", 6, 2))), CommandOutcome::Unchanged);
    assert!(!state.version_settings(&key("1")).permits(&region("a")), "adding it again keeps its regions");
    assert_eq!(
        apply(&mut state, add(only_in("c"))),
        CommandOutcome::Refused { reason: CommandRefusal::ModelDiffers { model: key("1") } }
    );
}

#[test]
fn for_a_blocked_model_each_node_has_its_own_unfit_reason() {
    let mut state = cluster(&[("a", 20), ("a", 3), ("a", 20), ("b", 20), ("a", 20)]);
    apply(&mut state, Command::AddVersion { spec: spec("m", 6, 3), settings: Some(only_in("a").into()) });
    set_scheduling(&mut state, 3, SchedulingState::Cordoned);

    let mut observed = observed(&state);
    observed.live.remove(&NodeId(5));
    let (planned, blocked) = explain(&state, &observed);
    assert_eq!(planned, plan(&state, &observed));

    let text: Vec<String> = blocked
        .iter()
        .flat_map(|blocked| {
            let nodes =
                blocked.unfit_nodes.iter().map(|(node, unfit_reason)| format!("{node} {unfit_reason}"));
            std::iter::once(blocked.to_string()).chain(nodes)
        })
        .collect();

    assert_eq!(
        text,
        [
            "m version 1 lacks 2 replicas: it needs 6 B, more than all nodes of any region have free together (one has 3 B): start a node",
            "node-1 has a replica already",
            "node-2 has only 3 B free",
            "node-3 is restricted: no-new-shards",
            "node-4 is outside the model's regions",
            "node-5 does not report",
        ]
    );
}

/// Two versions with a ready replica each: the older one on node 1, the newer one on node 2.
fn two_versions(traffic: Traffic) -> ClusterState {
    let mut state = cluster(&[("a", 20), ("a", 20)]);
    for (node, version) in (1..).zip(["old", "new"]) {
        let spec = ModelSpec { version: version.to_owned(), ..spec("m", 6, 1) };
        apply(&mut state, add_version(spec));

        let mut step = place("m", whole(node));
        if let Move::PlaceReplica { version: placed, .. } = &mut step {
            version.clone_into(placed);
        }

        apply_move(&mut state, step);
    }

    let set = Command::SetTraffic { model: model("m"), version: "new".to_owned(), traffic };
    assert!(!matches!(apply(&mut state, set), CommandOutcome::Refused { .. }));

    state
}

/// How many of 3,000 requests without a version each one gets, while these replicas are silent.
fn requests(state: &ClusterState, silent: &[u64]) -> BTreeMap<String, u32> {
    let table = table(state, &all_ready(state));
    let here = region("a");
    let own =
        |rank: DataRank| InFlight { is_silent: silent.contains(&rank.replica.0), ..InFlight::default() };
    let mut requests = BTreeMap::new();
    for random in numbers().take(3000) {
        let context = PickContext::new(&here, random);
        let picked = pick(&table, &model("m"), None, &context, own).expect("a ready replica");
        *requests.entry(picked.version.to_owned()).or_default() += 1;
    }

    requests
}

#[test]
fn a_new_version_gets_its_part_of_the_traffic() {
    assert_eq!(requests(&two_versions(Traffic::ALL), &[]), [("new".to_owned(), 3000)].into());
    assert_eq!(requests(&two_versions(Traffic::NONE), &[]), [("old".to_owned(), 3000)].into());

    let state = two_versions(Traffic(10));
    let shared = requests(&state, &[]);
    assert!((240..360).contains(&shared["new"]), "{shared:?}");
    assert_eq!(requests(&state, &[1]), [("new".to_owned(), 3000)].into(), "the old one does not answer");
    assert_eq!(requests(&two_versions(Traffic::NONE), &[1])["new"], 3000);
}

#[test]
fn a_removed_version_leaves_no_settings() {
    let mut state = two_versions(Traffic(10));
    apply(&mut state, Command::RemoveModel { model: model("m"), version: "new".to_owned() });
    assert_eq!(state.settings(), cluster(&[]).settings());
}
