//! Tests of defragmentation: small replicas move so that a large one fits.

use helixflow_model::{DeploymentSpec, NodeId, NodeInventory, NodeLabels, SchedulingState};
use helixflow_policy::placement::{ShortfallReason, explain, plan};
use helixflow_policy::state::{ClusterState, Command};
use proptest::prelude::*;

use crate::deploy::settings;
use crate::gpu_fleet::{self, GPU_MEMORY, add, register, running, server, settle};
use crate::groups::add_group;
use crate::serving_fleet::Fleet;
use crate::support::{self, apply, cluster, model};

/// Places the models on the given nodes of eight GPUs, each with one replica of this many.
fn scattered(nodes: u64, models: &[(&str, u64, u32)]) -> Fleet {
    let mut fleet = Fleet::new(&vec![8; nodes as usize]);
    let schedule = |state: &mut ClusterState, only: Option<u64>| {
        for node in 1..=nodes {
            let scheduling = if only.is_none_or(|only| only == node) {
                SchedulingState::Active
            } else {
                SchedulingState::Cordoned
            };
            apply(state, Command::SetScheduling { node: NodeId(node), scheduling });
        }
    };

    for (name, node, gpus) in models {
        schedule(&mut fleet.state, Some(*node));
        fleet.deploy(name, settings("1", 1, *gpus));
        fleet.run(5);
    }

    schedule(&mut fleet.state, None);
    fleet
}

fn moves(fleet: &Fleet) -> Vec<&str> {
    fleet.events().into_iter().filter(|event| event.contains("make room")).collect()
}

#[test]
fn the_fewest_replicas_move_and_each_serves_until_its_replacement_is_ready_whenever_the_leader_changes() {
    for election in 0..12 {
        let mut fleet = scattered(2, &[("a", 1, 1), ("b", 1, 1), ("m", 2, 4)]);
        fleet.deploy("large", settings("1", 1, 8));

        let (planned, blocked) = explain(&fleet.state, &running(&fleet.state));
        assert_eq!((planned.moves.len(), &blocked[0].reason), (1, &ShortfallReason::AwaitsRoom));

        fleet.fewest_ready = 1;
        (0..election).for_each(|_| fleet.tick());
        fleet.elect();
        assert_eq!((fleet.run(20).as_str(), fleet.fewest_ready), ("1 a, 1 b, 1 large, 1 m", 1));

        let why = "replica-3 moves to make room for a larger replica of large";
        assert_eq!(
            moves(&fleet),
            [
                format!("place m version 1 on node-1 (GPUs 4,5,6,7): {why}"),
                format!("remove replica-3: {why} (evidence: a ready successor)")
            ]
        );
    }
}

#[test]
fn small_replicas_leave_all_nodes_that_a_group_needs_or_none() {
    for (sizes, expected, moved) in
        [([1, 2, 4], "1 a, 1 b, 1 large, 1 m", 2), ([2, 4, 4], "1 a, 1 b, 1 m", 0)]
    {
        let mut fleet = scattered(3, &[("m", 1, sizes[0]), ("a", 2, sizes[1]), ("b", 3, sizes[2])]);
        add_group(&mut fleet.state, "large", 1);
        fleet.fewest_ready = 1;
        fleet.tick();
        fleet.elect();
        assert_eq!((fleet.run(30).as_str(), fleet.fewest_ready), (expected, 1));
        assert_eq!(moves(&fleet).len(), 2 * moved, "{:#?}", fleet.events());
    }
}

#[test]
fn the_room_is_kept_from_later_models_unless_they_have_a_higher_priority() {
    for (priority, expected) in [(0, "1 a, 1 large, 1 m"), (1, "1 a, 1 later, 1 m")] {
        let mut fleet = scattered(2, &[("a", 1, 4), ("m", 2, 2)]);
        fleet.deploy("large", settings("1", 1, 8));
        fleet.tick();
        fleet.deploy("later", DeploymentSpec { priority, ..settings("1", 1, 5) });
        assert_eq!(fleet.run(30), expected);
    }
}

#[test]
fn a_move_ends_when_no_model_waits_for_it() {
    let mut fleet = scattered(2, &[("a", 1, 4), ("m", 2, 2)]);
    let before = fleet.state.replicas().clone();
    fleet.deploy("large", settings("1", 1, 8));
    fleet.tick();
    apply(
        &mut fleet.state,
        Command::ApplyDeployments { changes: [].into(), remove: [model("large")].into() },
    );

    fleet.run(10);
    assert_eq!((moves(&fleet).len(), fleet.state.replicas()), (1, &before));
}

#[test]
fn no_replica_leaves_its_region_or_its_selected_nodes() {
    let mut state = cluster(&["a", "b"].map(|name| (name, GPU_MEMORY * 8)));
    support::register(&mut state, 1, "a");
    (1..=2).for_each(|node| register(&mut state, node, server(8)));
    add(&mut state, "small", 1, 2, "1");
    settle(&mut state);
    add(&mut state, "large", 1, 1, "8");
    assert_eq!(settle(&mut state), [""; 0]);

    let mut fleet = scattered(2, &[("a", 1, 4)]);
    let labels = NodeLabels::from([("pool".to_owned(), "fast".to_owned())]);
    register(&mut fleet.state, 2, NodeInventory { labels: labels.clone(), ..server(8) });
    let mut pinned = settings("1", 1, 1);
    pinned.template.node_selector = labels;
    fleet.deploy("pinned", pinned);
    fleet.run(5);
    fleet.deploy("large", settings("1", 1, 8));
    assert_eq!(fleet.run(20), "1 a, 1 large, 1 pinned");
    assert!(moves(&fleet)[0].starts_with("place a "), "{:?}", moves(&fleet));
}

proptest! {
    #[test]
    fn moves_end_lose_no_replica_and_each_series_places_a_large_one(
        nodes in 1..5_usize,
        models in prop::collection::vec((prop::sample::select(vec!["0.25", "0.5", "1", "2", "3", "4", "8"]), 1..4_u32), 1..10),
    ) {
        let mut state = gpu_fleet::fleet(&vec![server(8); nodes]);
        support::register(&mut state, 1, "a");
        for (number, (gpus, replicas)) in models.into_iter().enumerate() {
            let before = state.clone();
            add(&mut state, &format!("m{number}"), 1, replicas, gpus);

            let moves: Vec<_> = (0..20).flat_map(|_| settle(&mut state)).collect();
            prop_assert!(plan(&state, &running(&state)).is_empty(), "{moves:#?}");

            let count = |state: &ClusterState, name: &str| state.replicas().values().filter(|replica| replica.model.id.as_str() == name).count();
            prop_assert!(before.models().keys().all(|key| count(&state, key.id.as_str()) >= count(&before, key.id.as_str())));

            for large in moves.iter().filter_map(|step| step.split_once("larger replica of ")) {
                prop_assert!(count(&state, large.1) > count(&before, large.1), "{moves:#?}");
            }
        }
    }
}
