//! Tests of placement: the plans for given clusters, and the invariants of every plan.

use std::{collections::BTreeSet, time::Duration};

use helixflow_model::{
    Bytes, Fence, Generation, NodeId, NodeReport, RegionStatus, ReplicaId, ShardPhase, ShardReport, Zone,
};
use helixflow_policy::{
    check::check,
    placement::{FailureLog, LossLog, PlacementInputs, PlacementPlan, ShardFailure, ShortfallReason, plan},
    state::{ClusterState, Command, CommandOutcome, Heat, ModelKey, MoveReason, NodeHealth, Replica},
};
use proptest::prelude::*;

use crate::support::{
    add_version, any_log, apply, cluster, join, model, region, set_health, spec, with_current_epochs,
};

/// Every node is live, and no replica has failed.
fn all_live(state: &ClusterState) -> PlacementInputs {
    PlacementInputs { live: state.nodes().keys().copied().collect(), ..PlacementInputs::default() }
}

fn add(state: &mut ClusterState, name: &str, memory: u64, replicas: u32) {
    let outcome = apply(state, add_version(spec(name, memory, replicas)));
    assert_eq!(outcome, CommandOutcome::Applied);
}

fn apply_plan(state: &mut ClusterState, planned: PlacementPlan) {
    if let Some(command) = planned.into_command() {
        assert_eq!(apply(state, command), CommandOutcome::Applied);
    }
    assert_eq!(check(state), []);
}

/// Makes a plan, applies it and returns the text of its moves.
fn plan_and_apply(state: &mut ClusterState, observed: &PlacementInputs) -> Vec<String> {
    let planned = plan(state, observed);
    let moves = planned.moves.iter().map(ToString::to_string).collect();
    apply_plan(state, planned);
    moves
}

fn missing(state: &ClusterState, observed: &PlacementInputs) -> Vec<(u32, ShortfallReason)> {
    plan(state, observed).shortfalls.into_iter().map(|short| (short.missing, short.reason)).collect()
}

fn failure(name: &str, node: u64, replica: u64, generation: u64) -> ShardFailure {
    let model = ModelKey { id: model(name), version: "1".to_owned() };
    let fence = Fence { replica: ReplicaId(replica), generation: Generation(generation) };
    ShardFailure { model, node: NodeId(node), fence, gpus: Vec::new() }
}

#[test]
fn an_empty_cluster_needs_no_moves() {
    assert!(plan(&ClusterState::default(), &PlacementInputs::default()).is_empty());
}

#[test]
fn each_of_three_nodes_gets_a_replica() {
    let mut state = cluster(&[("a", 10), ("b", 10), ("c", 10)]);
    add(&mut state, "m", 6, 3);

    let observed = all_live(&state);
    assert_eq!(
        plan_and_apply(&mut state, &observed),
        [
            "place m version 1 on node-1: desired replicas: 3",
            "place m version 1 on node-2: desired replicas: 3",
            "place m version 1 on node-3: desired replicas: 3",
        ]
    );
    assert_eq!(plan(&state, &observed).shortfalls, []);
}

#[test]
fn a_node_that_nobody_can_connect_to_gets_no_replica() {
    let mut state = cluster(&[("a", 10), ("a", 10)]);
    add(&mut state, "m", 6, 2);
    let observed = PlacementInputs { unreachable: [NodeId(1)].into(), ..all_live(&state) };
    assert_eq!(missing(&state, &observed), [(1, ShortfallReason::Unreachable)]);
    assert_eq!(plan_and_apply(&mut state, &observed), ["place m version 1 on node-2: desired replicas: 2"]);
}

#[test]
fn a_node_that_is_lost_again_and_again_is_the_last_choice_for_a_growing_time() {
    let mut state = cluster(&[("a", 10), ("a", 10)]);
    let mut log = LossLog::default();
    let second = Duration::from_secs(1);
    let mut lose = |state: &mut ClusterState, now: u32| {
        set_health(state, 1, NodeHealth::Lost);
        log.record(state, now * second);
        log.record(state, (now + 1) * second);
        set_health(state, 1, NodeHealth::Live);
        log.clone()
    };
    assert!(lose(&mut state, 0).unsteady(second).is_empty(), "a single loss");
    let twice = lose(&mut state, 10);
    let unsteady = twice.unsteady(69 * second);
    assert_eq!((unsteady.len(), twice.unsteady(70 * second).len()), (1, 0));
    let thrice = lose(&mut state, 100);
    assert_eq!((thrice.unsteady(219 * second).len(), thrice.unsteady(220 * second).len()), (1, 0));

    add(&mut state, "m", 6, 1);
    let observed = PlacementInputs { unsteady, ..all_live(&state) };
    assert_eq!(plan_and_apply(&mut state, &observed), ["place m version 1 on node-2: desired replicas: 1"]);
    add(&mut state, "n", 6, 1);
    assert_eq!(plan_and_apply(&mut state, &observed), ["place n version 1 on node-1: desired replicas: 1"]);
}

#[test]
fn replicas_are_spread_over_regions_before_nodes() {
    let mut state = cluster(&[("a", 100), ("a", 100), ("b", 10), ("b", 10)]);
    add(&mut state, "m", 6, 2);
    let observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    let heads: Vec<_> = state.replicas().values().filter_map(|replica| replica.head()).collect();
    assert_eq!(heads, [NodeId(1), NodeId(3)]);
}

/// Every node is live; the nodes from 1 on are in these zones.
fn in_zones(state: &ClusterState, zones: &[&str]) -> PlacementInputs {
    let zone = |(id, name): (u64, &&str)| (NodeId(id), Zone::new(*name).unwrap());
    PlacementInputs { zones: (1..).zip(zones).map(zone).collect(), ..all_live(state) }
}

#[test]
fn replicas_are_spread_over_zones_and_surplus_ones_leave_the_fullest() {
    let mut state = cluster(&[("a", 100), ("a", 100), ("a", 10), ("b", 100)]);
    let observed = in_zones(&state, &["rack-1", "rack-1", "rack-2", "rack-1"]);
    add(&mut state, "m", 6, 3);
    plan_and_apply(&mut state, &observed);

    let heads = |state: &ClusterState| -> Vec<_> {
        state.replicas().values().filter_map(|replica| replica.head()).map(|node| node.0).collect()
    };
    assert_eq!(heads(&state), [1, 4, 3]);

    let scale = |replicas| Command::ScaleModel { model: model("m"), version: "1".to_owned(), replicas };
    apply(&mut state, scale(4));
    plan_and_apply(&mut state, &observed);
    assert_eq!(heads(&state), [1, 4, 3, 2]);

    apply(&mut state, scale(3));
    let ready =
        |(id, replica): (&ReplicaId, &Replica)| Fence { replica: *id, generation: replica.generation };
    let ready = state.replicas().iter().map(ready).collect();
    plan_and_apply(&mut state, &PlacementInputs { ready, ..observed });
    assert_eq!(heads(&state), [1, 4, 3]);
}

#[test]
fn a_replica_on_several_nodes_stays_within_a_zone_unless_that_takes_more_of_them() {
    let zones = ["rack-1", "rack-2", "rack-2", "rack-1", "rack-1"];
    for (memory, nodes) in [(14, vec![2, 3]), (18, vec![1, 2])] {
        let mut state = cluster(&[("a", 10), ("a", 9), ("a", 8), ("a", 3), ("a", 3)]);
        let observed = in_zones(&state, &zones);
        add(&mut state, "m", memory, 1);
        plan_and_apply(&mut state, &observed);

        let mut shards: Vec<_> =
            state.replicas()[&ReplicaId(1)].shards.iter().map(|shard| shard.node.0).collect();
        shards.sort_unstable();
        assert_eq!(shards, nodes, "{memory}");
    }
}

#[test]
fn the_node_with_the_smallest_share_of_used_memory_is_chosen() {
    let mut state = cluster(&[("a", 20), ("a", 40)]);
    add(&mut state, "m", 10, 1);
    let observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    assert_eq!(state.replicas()[&ReplicaId(1)].head(), Some(NodeId(2)));
}

#[test]
fn every_model_gets_its_first_replica_before_any_gets_its_second() {
    let mut state = cluster(&[("a", 10), ("a", 10)]);
    add(&mut state, "large", 8, 2);
    add(&mut state, "small", 6, 2);

    let observed = all_live(&state);
    let models: Vec<String> = {
        plan_and_apply(&mut state, &observed);
        state.replicas().values().map(|replica| replica.model.id.to_string()).collect()
    };
    assert_eq!(models, ["large", "small"]);

    let full = ShortfallReason::NotEnoughMemory { needed: Bytes(8), free: Bytes(4) };
    let also_full = ShortfallReason::NotEnoughMemory { needed: Bytes(6), free: Bytes(2) };
    assert_eq!(missing(&state, &observed), [(1, full), (1, also_full)]);
}

#[test]
fn the_replica_of_a_lost_node_is_replaced_on_a_node_with_free_memory() {
    let mut state = cluster(&[("a", 10), ("b", 10), ("c", 10)]);
    add(&mut state, "m", 6, 2);

    let mut observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    observed.live.remove(&NodeId(1));
    assert!(plan_and_apply(&mut state, &observed).is_empty(), "silence alone moves nothing");

    set_health(&mut state, 1, NodeHealth::Lost);
    assert_eq!(plan_and_apply(&mut state, &observed), ["place m version 1 on node-3: node-1 is lost"]);

    observed.ready = crate::gpu_fleet::running(&state).ready;
    plan_and_apply(&mut state, &observed);
    assert!(state.replicas().keys().eq(&[ReplicaId(2), ReplicaId(3)]));

    set_health(&mut state, 1, NodeHealth::Live);
    let observed = all_live(&state);
    assert!(plan_and_apply(&mut state, &observed).is_empty(), "a return moves nothing back");
}

#[test]
fn the_replica_of_a_lost_node_stays_if_no_other_node_can_run_it() {
    let mut state = cluster(&[("a", 10), ("b", 10)]);
    add(&mut state, "m", 6, 2);

    let mut observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    set_health(&mut state, 1, NodeHealth::Lost);
    observed.live.remove(&NodeId(1));
    assert!(plan(&state, &observed).is_empty());
    assert_eq!(missing(&state, &observed), [(1, ShortfallReason::NoFurtherNode)]);

    apply(&mut state, join(9, "a", 10));
    observed.live.insert(NodeId(3));
    assert_eq!(plan_and_apply(&mut state, &observed), ["place m version 1 on node-3: node-1 is lost"]);
}

#[test]
fn a_failed_replica_is_tried_once_on_each_node() {
    let mut state = cluster(&[("a", 10), ("a", 10)]);
    add(&mut state, "m", 6, 1);

    let mut observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    observed.failures.insert(failure("m", 1, 1, 1));
    assert_eq!(plan_and_apply(&mut state, &observed), ["move replica-1 to node-2: it failed on node-1"]);

    observed.failures.insert(failure("m", 2, 1, 2));
    assert!(plan(&state, &observed).is_empty());
    assert_eq!(missing(&state, &observed), [(1, ShortfallReason::FailedEverywhere)]);
}

#[test]
fn a_failed_replica_stays_until_another_model_needs_its_memory() {
    let mut state = cluster(&[("a", 10)]);
    add(&mut state, "m", 6, 1);

    let mut observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    observed.failures.insert(failure("m", 1, 1, 1));
    add(&mut state, "too-large", 11, 1);
    assert!(plan(&state, &observed).is_empty());

    add(&mut state, "n", 5, 1);
    let moves: Vec<_> = plan(&state, &observed).moves.iter().map(ToString::to_string).collect();
    assert_eq!(
        moves,
        ["remove replica-1: it failed on node-1", "place n version 1 on node-1: desired replicas: 1"]
    );
}

#[test]
fn a_failed_replica_that_is_moved_frees_its_memory_for_another_model() {
    let mut state = cluster(&[("a", 10)]);
    add(&mut state, "m", 6, 1);

    let mut observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    apply(&mut state, join(9, "a", 6));

    observed.live.insert(NodeId(2));
    observed.failures.insert(failure("m", 1, 1, 1));
    add(&mut state, "n", 10, 1);
    assert_eq!(
        plan_and_apply(&mut state, &observed),
        ["move replica-1 to node-2: it failed on node-1", "place n version 1 on node-1: desired replicas: 1",]
    );
}

#[test]
fn a_model_that_is_scaled_down_loses_replicas_in_the_fullest_region_first() {
    let mut state = cluster(&[("a", 10), ("a", 10), ("b", 10)]);
    add(&mut state, "m", 6, 3);

    let observed = all_live(&state);
    plan_and_apply(&mut state, &observed);

    let scale = |replicas| Command::ScaleModel { model: model("m"), version: "1".to_owned(), replicas };
    apply(&mut state, scale(2));
    assert_eq!(plan_and_apply(&mut state, &observed).len(), 1);

    let kept: BTreeSet<_> = state
        .replicas()
        .values()
        .filter_map(|replica| replica.head())
        .map(|id| state.nodes()[&id].region.clone())
        .collect();
    assert_eq!(kept, BTreeSet::from([region("a"), region("b")]));

    apply(&mut state, scale(0));
    assert_eq!(plan_and_apply(&mut state, &observed).len(), 2);
    assert!(state.replicas().is_empty());
}

#[test]
fn surplus_replicas_on_lost_nodes_are_removed_first() {
    let mut state = cluster(&[("a", 10), ("b", 10)]);
    add(&mut state, "m", 6, 2);

    let observed = all_live(&state);
    plan_and_apply(&mut state, &observed);
    set_health(&mut state, 1, NodeHealth::Lost);
    apply(&mut state, Command::ScaleModel { model: model("m"), version: "1".to_owned(), replicas: 1 });

    let observed = crate::gpu_fleet::after_long_silence(&state);
    assert_eq!(plan_and_apply(&mut state, &observed), ["remove replica-1: more replicas than the desired 1"]);
}

#[test]
fn a_cluster_without_nodes_reports_that_no_node_is_live() {
    let mut state = cluster(&[]);
    add(&mut state, "m", 6, 2);
    assert_eq!(missing(&state, &PlacementInputs::default()), [(2, ShortfallReason::NoLiveNode)]);
}

#[test]
fn a_failure_counts_until_the_model_is_ready_on_the_node_or_it_is_too_old() {
    let report = |phase| NodeReport {
        advertise: "h:1".to_owned(),
        replicas: vec![ShardReport { phase, ..ShardReport::fixture(model("m"), ReplicaId(1)) }],
        ..NodeReport::fixture(NodeId(1), region("a"))
    };

    let mut log = FailureLog::default();
    let at = Duration::from_secs;
    log.record(&report(ShardPhase::Failed), at(10));
    assert_eq!(log.recent(at(11)), BTreeSet::from([failure("m", 1, 1, 1)]));

    log.record(&report(ShardPhase::Loading), at(12));
    assert_eq!(log.recent(at(609)).len(), 1);
    assert_eq!(log.recent(at(610)).len(), 0);

    log.record(&report(ShardPhase::Failed), at(700));
    log.record(&report(ShardPhase::Ready), at(701));
    assert_eq!(log.recent(at(702)).len(), 0);
}

/// A reachable state, and possible observations of its leader.
fn any_situation() -> impl Strategy<Value = (ClusterState, PlacementInputs)> {
    let reporting = prop::collection::vec(any::<bool>(), 8);
    let failed = prop::collection::vec(any::<u8>(), 0..6);

    (any_state(), reporting, failed).prop_map(|(state, reporting, failed)| {
        let live =
            state.nodes().keys().zip(reporting).filter(|(_, reports)| *reports).map(|(id, _)| *id).collect();

        let failures = failed.into_iter().filter_map(|pick| {
            let (id, replica) = state.replicas().iter().nth(usize::from(pick % 8))?;
            let fence = Fence { replica: *id, generation: replica.generation };
            Some(ShardFailure {
                model: replica.model.clone(),
                node: replica.head()?,
                fence,
                gpus: Vec::new(),
            })
        });
        let failures = failures.collect();

        // Every second replica is ready.
        let ready = state.replicas().iter().filter(|(id, _)| id.0 % 2 == 0);
        let ready = ready.map(|(id, replica)| Fence { replica: *id, generation: replica.generation });
        let ready = ready.collect();
        (state, PlacementInputs { live, failures, ready, ..PlacementInputs::default() })
    })
}

/// A reachable state. Random commands seldom leave a replica on a lost node, so half of the states end with a plan and a loss.
fn any_state() -> impl Strategy<Value = ClusterState> {
    (any_log(80), any::<Option<prop::sample::Index>>()).prop_map(|(log, lost)| {
        let mut state = ClusterState::default();
        for command in log {
            let command = with_current_epochs(&state, command);
            apply(&mut state, command);
        }

        let Some(lost) = lost else { return state };
        let planned = plan(&state, &all_live(&state));
        apply_plan(&mut state, planned);

        let heads: Vec<_> = state.replicas().values().filter_map(Replica::head).collect();
        if !heads.is_empty() {
            set_health(&mut state, lost.get(&heads).0, NodeHealth::Lost);
        }

        state
    })
}

/// Whether a replica runs on a lost node or in a failed region, or failed.
pub(crate) fn is_unhealthy(state: &ClusterState, observed: &PlacementInputs, id: ReplicaId) -> bool {
    let replica = &state.replicas()[&id];
    let fence = Fence { replica: id, generation: replica.generation };
    let mut nodes = replica.shards.iter().map(|shard| &state.nodes()[&shard.node]);
    nodes.any(|node| {
        node.health == NodeHealth::Lost || state.region(&node.region).status == RegionStatus::Failed
    }) || observed.failures.iter().any(|failure| failure.fence == fence && replica.runs_on(failure.node))
}

/// Whether a replica runs on a lost node that no admin has given up.
fn is_silent(state: &ClusterState, replica: &Replica) -> bool {
    let lost = replica.shards.iter().find(|shard| state.is_node_lost(shard.node));

    lost.is_some_and(|shard| {
        let region = state.region(&state.nodes()[&shard.node].region);
        !(region.status == RegionStatus::Failed && region.by_operator)
    })
}

/// Whether a replica has started again in its place, because an admin or its failed checks have asked for that.
fn has_restarted_on_order(before: &ClusterState, id: ReplicaId, after: &Replica) -> bool {
    let Some(replica) = before.replicas().get(&id) else { return false };
    let fence = Fence { replica: id, generation: replica.generation };

    let was_asked = match after.reason {
        MoveReason::Restarted { .. } => before.pending_restart(id).is_some(),
        MoveReason::FailedChecks => before.current_conviction(fence).is_some(),
        _ => false,
    };
    was_asked && after.shards == replica.shards
}

/// The heat that placement uses for a node.
fn heat(state: &ClusterState, node: NodeId) -> Heat {
    state.effective_heat(node, &state.nodes()[&node])
}

/// Whether a replica runs on draining or quarantined GPUs.
pub(crate) fn is_draining(state: &ClusterState, id: ReplicaId) -> bool {
    let shards = &state.replicas()[&id].shards;
    shards.iter().any(|shard| !heat(state, shard.node).scheduling.keeps_shards())
}

/// The nodes that could run another replica of a model.
pub(crate) fn eligible_nodes(
    state: &ClusterState,
    observed: &PlacementInputs,
    key: &ModelKey,
) -> Vec<NodeId> {
    let committed = state.committed();
    let has =
        |id: &NodeId| state.replicas().values().any(|replica| replica.model == *key && replica.runs_on(*id));
    let failed =
        |id: &NodeId| observed.failures.iter().any(|failure| failure.node == *id && failure.model == *key);
    let eligible_nodes = state.nodes().iter().filter(|(id, node)| {
        let used = committed.get(id).map_or(0, |used| used.0);
        let spec = &state.models()[key];
        let fits = used + spec.memory.0 <= node.capacity.memory.0;
        let fits = fits && node.supports(spec) && heat(state, **id).takes_shards();
        let fits = fits && state.version_settings(key).permits(&node.region);
        node.health == NodeHealth::Live && observed.live.contains(id) && fits && !has(id) && !failed(id)
    });
    eligible_nodes.map(|(id, _)| *id).collect()
}

proptest! {
    #[test]
    fn a_plan_is_accepted_completely_and_the_next_one_is_empty((mut state, observed) in any_situation()) {
        let planned = plan(&state, &observed);
        prop_assert_eq!(&planned, &plan(&state, &observed));

        let shortfalls = planned.shortfalls.clone();
        if let Some(command) = planned.into_command() {
            prop_assert_eq!(apply(&mut state, command), CommandOutcome::Applied);
        }

        prop_assert_eq!(check(&state), []);
        let again = plan(&state, &observed);
        prop_assert!(again.is_empty(), "{:?}", again.moves);

        let short = |all: &[helixflow_policy::placement::Shortfall]| -> Vec<_> {
            all.iter().map(|short| (short.model.clone(), short.missing)).collect()
        };
        prop_assert_eq!(short(&again.shortfalls), short(&shortfalls));
    }

    #[test]
    fn a_healthy_replica_is_never_moved_and_removed_only_as_surplus_or_by_force((mut state, observed) in any_situation()) {
        let before = state.clone();
        apply_plan(&mut state, plan(&before, &observed));
        for (id, replica) in before.replicas() {
            let is_healthy = !is_unhealthy(&before, &observed, *id);
            match state.replicas().get(id) {
                Some(after) => {
                    let has_stayed = after == replica || has_restarted_on_order(&before, *id, after);
                    prop_assert!(!is_healthy || has_stayed, "{} was moved although it was healthy", id);
                }
                None => {
                    let held = before.replicas().values().filter(|other| other.model == replica.model).count();
                    let is_forced = replica.shards.iter().any(|shard| before.is_drain_forced(shard.node));
                    let is_ready = |id: &ReplicaId| observed.ready.iter().any(|fence| fence.replica == *id);
                    let is_served = state.replicas().iter().any(|(id, other)| other.model == replica.model && is_ready(id));
                    let has_failed = observed.failures.iter().any(|failure| failure.fence.replica == *id);
                    let is_new = |(id, other): (&ReplicaId, _)| before.replicas().get(id) != Some(other);
                    let makes_room = !is_healthy && has_failed && state.replicas().iter().any(is_new);
                    prop_assert!(held > before.models()[&replica.model].replicas as usize || (is_forced && is_served) || makes_room);
                }
            }
        }
    }

    #[test]
    fn replicas_are_missing_only_if_no_node_can_run_one((mut state, observed) in any_situation()) {
        let planned = plan(&state, &observed);
        apply_plan(&mut state, planned);

        for (key, spec) in state.models() {
            let held: Vec<_> = state.replicas().iter().filter(|(_, replica)| replica.model == *key).map(|(id, _)| *id).collect();
            let serving = held.iter().filter(|id| !is_unhealthy(&state, &observed, **id)).count();
            if serving < spec.replicas as usize {
                prop_assert_eq!(eligible_nodes(&state, &observed, key), []);
            }
        }
    }

    #[test]
    fn a_surplus_replica_stays_only_while_another_one_drains_or_is_silent((mut state, observed) in any_situation()) {
        let planned = plan(&state, &observed);
        apply_plan(&mut state, planned);

        for (key, spec) in state.models() {
            let target = spec.replicas as usize;
            let held = state.replicas().iter().filter(|(_, replica)| replica.model == *key);
            let (silent, others): (Vec<_>, Vec<_>) = held.partition(|(_, replica)| is_silent(&state, replica));

            let draining = others.iter().filter(|(id, _)| is_draining(&state, **id)).count();
            let is_choice_safe = target == 0 || others.iter().all(|(_, replica)| observed.has_reported(replica));
            prop_assert!(others.len() <= target + draining || !is_choice_safe);

            // A silent replica stays until its replacement is ready. One that is heard again is about to be healthy.
            let is_healthy = |id: ReplicaId| !is_unhealthy(&state, &observed, id) && !is_draining(&state, id);
            let ready = others.iter().filter(|(id, replica)| is_healthy(**id) && observed.is_serving(**id, replica)).count();
            let unheard = silent.iter().filter(|(id, replica)| target == 0 || !observed.is_serving(**id, replica)).count();
            prop_assert!(unheard <= target.saturating_sub(ready));
        }
    }

    #[test]
    fn new_replicas_are_placed_only_on_live_and_cool_nodes((mut state, observed) in any_situation()) {
        let before = state.clone();
        apply_plan(&mut state, plan(&before, &observed));
        for (id, replica) in state.replicas() {
            if before.replicas().get(id) != Some(replica) {
                prop_assert!(replica.shards.iter().all(|shard| observed.live.contains(&shard.node)));
                let cool = |node: &NodeId| heat(&state, *node).takes_shards();
                prop_assert!(has_restarted_on_order(&before, *id, replica) || replica.shards.iter().all(|shard| cool(&shard.node)));
            }
        }
    }
}
