//! Tests of the placement of groups: all members or none, and what happens when one of their nodes is lost, fails or drains.

use std::time::Duration;

use helixflow_model::{
    Bytes, ModelSpec, NodeId, NodeInventory, NodeReport, Permille, RankReport, ReplicaId, ReplicaShape,
    SchedulingState, ShardPhase, ShardReport, Sleeper, StandbyReport, Zone,
};
use helixflow_policy::placement::{FailureLog, PlacementInputs, plan};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, NodeHealth};

use crate::gpu_fleet::{
    GPU_MEMORY, add, after_long_silence, fence, fleet, gpu, rank_server, running, server, settle, step,
};
use crate::support::{add_version, apply, apply_move, model, place, region, set_health, spec, whole};

/// Adds a model that fills two nodes.
pub(crate) fn add_group(state: &mut ClusterState, name: &str, replicas: u32) {
    let spec = spec(name, 12 * GPU_MEMORY, replicas).with_parallelism(ReplicaShape {
        nodes: 2,
        tensor: 8,
        pipeline: 2,
        data: 1,
    });
    assert_eq!(
        apply(state, add_version(ModelSpec { version: "1".to_owned(), ..spec })),
        CommandOutcome::Applied
    );
}

pub(crate) fn with_groups(nodes: usize, replicas: u32) -> ClusterState {
    let mut state = fleet(&vec![rank_server(8); nodes]);
    add_group(&mut state, "m", replicas);
    settle(&mut state);
    state
}

/// Returns the generation and the nodes of each replica.
fn groups(state: &ClusterState) -> Vec<(u64, Vec<u64>)> {
    let nodes = |replica: &helixflow_policy::state::Replica| {
        replica.shards.iter().map(|shard| shard.node.0).collect()
    };
    state.replicas().values().map(|replica| (replica.generation.0, nodes(replica))).collect()
}

fn drain(state: &mut ClusterState, node: u64) {
    apply(state, Command::SetScheduling { node: NodeId(node), scheduling: SchedulingState::Draining });
}

#[test]
fn a_group_gets_equal_gpus_in_one_zone_on_nodes_that_run_ranks_or_nothing() {
    let mut other = rank_server(8);
    other.gpus.iter_mut().for_each(|gpu| gpu.name = "H200".to_owned());
    let nodes: [NodeInventory; 5] = [rank_server(8), other, server(8), rank_server(8), rank_server(8)];
    let mut state = fleet(&nodes);
    add_group(&mut state, "m", 2);

    let zones =
        (1..).zip(["a", "a", "a", "b", "a"]).map(|(node, zone)| (NodeId(node), Zone::new(zone).unwrap()));
    let observed = PlacementInputs { zones: zones.collect(), ..running(&state) };
    let shortfall = plan(&state, &observed).shortfalls[0].to_string();
    assert!(
        shortfall
            .contains("needs 2 nodes in one zone, each with 8 free GPUs of the same kind, but finds only 1"),
        "{shortfall}"
    );

    step(&mut state, &observed);
    assert_eq!(groups(&state), [(1, vec![1, 5])]);

    let ranks = [1, 5].map(|node| state.assignments(NodeId(node)).remove(0));
    assert!(ranks.iter().all(|rank| rank.peers.is_empty() && rank.gpus.len() == 8));
    assert_eq!(
        ranks.map(|rank| rank.group.map(|group| (group.rank, group.members.len()))),
        [Some((0, 2)), Some((1, 2))]
    );

    assert!(
        matches!(apply_move(&mut state, place("m", whole(4))), CommandOutcome::Refused { .. }),
        "half a group"
    );
}

#[test]
fn only_the_head_restarts_a_group_and_only_the_lost_node_is_exchanged() {
    let mut state = with_groups(3, 1);
    let restart = |state: &mut ClusterState| {
        let observed =
            PlacementInputs { awaiting_generation: [fence(state, 1)].into(), ..after_long_silence(state) };
        step(state, &observed);
        groups(state)
    };
    assert_eq!(restart(&mut state), [(2, vec![1, 2])]);

    set_health(&mut state, 1, NodeHealth::Lost);
    assert_eq!(restart(&mut state), [(3, vec![3, 2])]);

    set_health(&mut state, 2, NodeHealth::Lost);
    assert_eq!(restart(&mut state), [(3, vec![3, 2])], "it waits for a node");

    set_health(&mut state, 2, NodeHealth::Live);
    assert_eq!(restart(&mut state), [(4, vec![3, 2])]);

    let rank = Some(RankReport { rank: 1, ranks: 2, awaits_generation: true, blamed: None });
    assert_eq!(
        ShardReport { rank, ..ShardReport::fixture(model("m"), ReplicaId(1)) }.restart_request(),
        None
    );
}

#[test]
fn the_node_that_the_head_blames_is_exchanged() {
    let mut state = with_groups(3, 1);
    let mut failures = FailureLog::default();
    let rank = Some(RankReport { rank: 0, ranks: 2, awaits_generation: false, blamed: Some(NodeId(2)) });
    let head =
        ShardReport { phase: ShardPhase::Failed, rank, ..ShardReport::fixture(model("m"), ReplicaId(1)) };
    failures.record(
        &NodeReport { replicas: vec![head], ..NodeReport::fixture(NodeId(1), region("a")) },
        Duration::ZERO,
    );

    let observed = PlacementInputs { failures: failures.recent(Duration::ZERO), ..running(&state) };
    step(&mut state, &observed);
    assert_eq!(groups(&state), [(2, vec![1, 3])]);
}

#[test]
fn the_rest_of_a_broken_group_keeps_no_gpu_from_anybody() {
    let settle = |state: &mut ClusterState| {
        let observed = after_long_silence(state);
        step(state, &observed)
    };

    for second in ["m", "other"] {
        let mut state = with_groups(4, if second == "m" { 2 } else { 1 });
        if second != "m" {
            add_group(&mut state, second, 1);
            settle(&mut state);
        }

        [2, 4].into_iter().for_each(|node| drop(set_health(&mut state, node, NodeHealth::Lost)));
        settle(&mut state);
        assert!(
            matches!(&groups(&state)[..], [(_, nodes)] if nodes.contains(&1) && nodes.contains(&3)),
            "{:?}",
            groups(&state)
        );
        assert_eq!(settle(&mut state), [""; 0]);
    }

    let mut state = with_groups(2, 1);
    set_health(&mut state, 2, NodeHealth::Lost);
    assert_eq!(settle(&mut state), [""; 0], "nobody needs its GPUs");

    add(&mut state, "small", 1, 1, "8");
    settle(&mut state);
    assert_eq!(groups(&state), [(1, vec![1])]);
}

#[test]
fn a_draining_group_is_replaced_first_or_else_stops_only_while_another_serves() {
    let drained = |nodes, replicas| {
        let mut state = with_groups(nodes, replicas);
        drain(&mut state, 2);
        settle(&mut state);
        groups(&state)
    };
    assert_eq!(drained(4, 1), [(1, vec![1, 2]), (1, vec![3, 4])]);
    assert_eq!(drained(5, 2), [(2, vec![1, 5]), (1, vec![3, 4])]);
    assert_eq!(drained(3, 1), [(1, vec![1, 2])]);

    let mut state = with_groups(3, 1);
    let mut observed = running(&state);
    observed.gpus.insert((fence(&state, 1), NodeId(2)), SchedulingState::Quarantined);
    observed.live.remove(&NodeId(2));
    step(&mut state, &observed);
    assert_eq!(groups(&state), [(2, vec![1, 3])], "a quarantined group serves nobody anyway");
}

#[test]
fn a_group_is_placed_in_the_order_in_which_all_its_members_sleep() {
    let placed = |asleep: &[u64]| {
        let mut state = fleet(&vec![rank_server(8); 4]);
        add_group(&mut state, "m", 1);

        let sleeper = Sleeper {
            model: model("m"),
            version: "1".to_owned(),
            gpus: (0..8).map(gpu).collect(),
            members: vec![NodeId(4), NodeId(2)],
            host_memory: Bytes(1),
            gpu_memory: Permille(25),
        };

        let report = StandbyReport { sleepers: vec![sleeper], ..Default::default() };
        let observed = PlacementInputs {
            standby: asleep.iter().map(|node| (NodeId(*node), report.clone())).collect(),
            ..running(&state)
        };
        step(&mut state, &observed);
        groups(&state).remove(0).1
    };
    assert_eq!([placed(&[]), placed(&[2, 4])], [[1, 2], [4, 2]]);
}
