//! Tests of thermal-aware placement: hot GPUs get no new shards, and draining GPUs lose theirs without downtime.

use std::collections::BTreeSet;

use crate::plan::{eligible_nodes, is_draining, is_unhealthy};
use crate::support::{
    add_version, apply, apply_move, cluster, place, register, set_health, set_heat, spec, whole,
};
use helixflow_model::{Band, Fence, NodeId, ReplicaId, SchedulingState};
use helixflow_policy::{
    check::check,
    placement::{MAX_REPLACEMENTS, PlacementInputs, ShardFailure, ShortfallReason, plan},
    state::{ClusterState, Command, CommandOutcome, NodeHealth},
};
use proptest::prelude::*;

/// Every node is live, and these replicas are ready.
fn observed(state: &ClusterState, is_ready: impl Fn(ReplicaId) -> bool) -> PlacementInputs {
    let ready = state.replicas().iter().filter(|(id, _)| is_ready(**id));
    let ready = ready.map(|(id, replica)| Fence { replica: *id, generation: replica.generation });

    PlacementInputs {
        live: state.nodes().keys().copied().collect(),
        ready: ready.collect(),
        ..PlacementInputs::default()
    }
}

fn add(state: &mut ClusterState, name: &str, replicas: u32) {
    assert_eq!(apply(state, add_version(spec(name, 6, replicas))), CommandOutcome::Applied);
}

/// Makes a plan, applies it and returns the text of its moves.
fn plan_and_apply(state: &mut ClusterState, observed: &PlacementInputs) -> Vec<String> {
    let planned = plan(state, observed);
    let moves = planned.moves.iter().map(ToString::to_string).collect();
    if let Some(command) = planned.into_command() {
        assert_eq!(apply(state, command), CommandOutcome::Applied);
    }
    assert_eq!(check(state), []);

    moves
}

fn all(_: ReplicaId) -> bool {
    true
}

/// One model on the first of several nodes, with every replica ready.
fn with_one_model(nodes: usize, replicas: u32) -> ClusterState {
    let mut state = cluster(&vec![("a", 10); nodes]);
    register(&mut state, 1, "a");
    add(&mut state, "m", replicas);
    let now = observed(&state, all);
    plan_and_apply(&mut state, &now);
    state
}

fn heads(state: &ClusterState) -> BTreeSet<u64> {
    state.replicas().values().filter_map(|replica| replica.head()).map(|node| node.0).collect()
}

#[test]
fn no_surplus_is_removed_before_every_node_with_a_replica_has_reported() {
    let mut state = with_one_model(2, 2);
    let one = Command::ScaleModel { model: spec("m", 6, 1).id, version: "1".to_owned(), replicas: 1 };
    apply(&mut state, one);

    let all_reported = observed(&state, all);
    let some = PlacementInputs { live: [NodeId(2)].into(), ..all_reported.clone() };
    assert!(plan(&state, &some).is_empty());
    assert_eq!(plan(&state, &all_reported).moves.len(), 1);
}

#[test]
fn only_the_shards_on_a_draining_gpu_leave_their_node() {
    let mut state = cluster(&[("a", 20), ("a", 10)]);
    register(&mut state, 1, "a");
    add(&mut state, "m", 1);
    add(&mut state, "n", 1);

    let now = observed(&state, all);
    plan_and_apply(&mut state, &now);
    assert_eq!(heads(&state), [1].into());

    let (id, replica) =
        state.replicas().iter().find(|(_, replica)| replica.model.id.as_str() == "m").unwrap();
    let fence = Fence { replica: *id, generation: replica.generation };

    // The node has another GPU, so its own heat is fine.
    let gpus = [((fence, NodeId(1)), SchedulingState::Draining)].into();
    let now = PlacementInputs { gpus, ..observed(&state, all) };
    let moves = plan_and_apply(&mut state, &now);
    assert_eq!(moves.len(), 1, "{moves:?}");
    assert!(moves[0].starts_with("place m version 1"), "{moves:?}");
}

#[test]
fn gpus_that_are_hot_or_accept_no_shards_receive_none() {
    for (scheduling, band) in [
        (SchedulingState::Probation, Band::Cool),
        (SchedulingState::Cordoned, Band::Cool),
        (SchedulingState::Draining, Band::Cool),
        (SchedulingState::Quarantined, Band::Cool),
        (SchedulingState::Active, Band::Hot),
        (SchedulingState::Active, Band::Critical),
    ] {
        let mut state = cluster(&[("a", 10), ("a", 100)]);
        set_heat(&mut state, 2, scheduling, band);
        add(&mut state, "m", 2);

        let now = observed(&state, all);
        plan_and_apply(&mut state, &now);
        assert_eq!(heads(&state), [1].into(), "{scheduling} {band}");

        let short = plan(&state, &now).shortfalls;
        assert_eq!((short[0].missing, &short[0].reason), (1, &ShortfallReason::TooHot));
    }
}

#[test]
fn a_warm_gpu_receives_shards_and_a_hot_one_keeps_its_own() {
    let mut state = with_one_model(2, 1);
    set_heat(&mut state, 1, SchedulingState::Cordoned, Band::Critical);
    set_heat(&mut state, 2, SchedulingState::Active, Band::Warm);

    let now = observed(&state, all);
    assert!(plan_and_apply(&mut state, &now).is_empty());

    add(&mut state, "n", 1);
    let now = observed(&state, all);
    assert_eq!(plan_and_apply(&mut state, &now), ["place n version 1 on node-2: desired replicas: 1"]);
}

#[test]
fn a_replica_on_draining_gpus_is_removed_once_its_replacement_is_ready() {
    for scheduling in [SchedulingState::Draining, SchedulingState::Quarantined] {
        let mut state = with_one_model(2, 1);
        set_heat(&mut state, 1, scheduling, Band::Hot);

        let begun = observed(&state, all);
        assert_eq!(
            plan_and_apply(&mut state, &begun),
            ["place m version 1 on node-2: the GPUs of node-1 are draining"]
        );

        let loading = observed(&state, |id| id == ReplicaId(1));
        assert!(plan_and_apply(&mut state, &loading).is_empty(), "the old one still serves");

        let ready = observed(&state, all);
        assert_eq!(plan_and_apply(&mut state, &ready), ["remove replica-1: the GPUs of node-1 are draining"]);
        assert_eq!(heads(&state), [2].into());
    }
}

#[test]
fn a_ready_replica_stays_if_its_replacement_has_to_drain_too() {
    let mut state = with_one_model(3, 1);
    set_heat(&mut state, 1, SchedulingState::Draining, Band::Hot);

    let now = observed(&state, all);
    plan_and_apply(&mut state, &now);
    set_heat(&mut state, 2, SchedulingState::Draining, Band::Hot);

    let loading = observed(&state, |id| id == ReplicaId(1));
    assert_eq!(
        plan_and_apply(&mut state, &loading),
        [
            "remove replica-2: the GPUs of node-2 are draining",
            "place m version 1 on node-3: the GPUs of node-1 are draining",
        ]
    );

    let ready = observed(&state, all);
    assert_eq!(plan_and_apply(&mut state, &ready), ["remove replica-1: the GPUs of node-1 are draining"]);
}

#[test]
fn recovered_gpus_cause_no_moves() {
    let mut state = with_one_model(2, 1);
    set_heat(&mut state, 1, SchedulingState::Draining, Band::Hot);

    for _ in 0..2 {
        let now = observed(&state, all);
        plan_and_apply(&mut state, &now);
    }

    for (scheduling, band) in [
        (SchedulingState::Quarantined, Band::Cool),
        (SchedulingState::Probation, Band::Cool),
        (SchedulingState::Active, Band::Cool),
    ] {
        set_heat(&mut state, 1, scheduling, band);
        let now = observed(&state, all);
        assert!(plan_and_apply(&mut state, &now).is_empty(), "{scheduling}");
    }

    assert_eq!(heads(&state), [2].into());
}

#[test]
fn without_a_better_node_replicas_stay_and_quarantined_ones_count_as_missing() {
    let mut state = with_one_model(2, 2);
    set_heat(&mut state, 1, SchedulingState::Draining, Band::Hot);

    let now = observed(&state, all);
    assert!(plan_and_apply(&mut state, &now).is_empty());
    assert_eq!(plan(&state, &now).shortfalls, []);

    set_heat(&mut state, 1, SchedulingState::Quarantined, Band::Hot);
    assert!(plan_and_apply(&mut state, &now).is_empty());

    let short = plan(&state, &now).shortfalls;
    assert_eq!((short[0].missing, &short[0].reason), (1, &ShortfallReason::NoFurtherNode));
}

#[test]
fn a_replacement_that_is_no_longer_needed_is_removed_as_surplus() {
    let mut state = with_one_model(2, 1);
    set_heat(&mut state, 1, SchedulingState::Draining, Band::Hot);

    let now = observed(&state, all);
    plan_and_apply(&mut state, &now);
    set_heat(&mut state, 1, SchedulingState::Active, Band::Cool);

    let now = observed(&state, |id| id == ReplicaId(1));
    assert_eq!(plan_and_apply(&mut state, &now), ["remove replica-2: more replicas than the desired 1"]);
    assert_eq!(heads(&state), [1].into());
}

/// One model with a quarantined replica on node 1, its loading replacement on node 2, and a free node 3.
fn with_a_replacement() -> ClusterState {
    let mut state = with_one_model(3, 1);
    set_heat(&mut state, 1, SchedulingState::Quarantined, Band::Hot);

    let now = observed(&state, all);
    assert_eq!(
        plan_and_apply(&mut state, &now),
        ["place m version 1 on node-2: the GPUs of node-1 are draining"]
    );

    state
}

/// No replica is ready, and this one has failed on its node.
fn failed(state: &ClusterState, id: u64) -> PlacementInputs {
    let replica = &state.replicas()[&ReplicaId(id)];
    let fence = Fence { replica: ReplicaId(id), generation: replica.generation };
    let failure =
        ShardFailure { model: replica.model.clone(), node: replica.head().unwrap(), fence, gpus: Vec::new() };
    PlacementInputs { failures: [failure].into(), ..observed(state, |_| false) }
}

#[test]
fn a_lost_or_failed_replacement_starts_again_on_another_node() {
    let mut state = with_a_replacement();
    let now = failed(&state, 2);
    assert_eq!(plan_and_apply(&mut state, &now), ["move replica-2 to node-3: it failed on node-2"]);

    let mut state = with_a_replacement();
    set_health(&mut state, 2, NodeHealth::Lost);
    let now = observed(&state, |_| false);
    assert_eq!(
        plan_and_apply(&mut state, &now),
        ["place m version 1 on node-3: the GPUs of node-1 are draining"]
    );
    let mut now = observed(&state, all);
    now.live.remove(&NodeId(2));
    assert_eq!(
        plan_and_apply(&mut state, &now),
        [
            "remove replica-1: the GPUs of node-1 are draining",
            "remove replica-2: more replicas than the desired 1"
        ]
    );
}

#[test]
fn a_replacement_that_failed_on_every_node_stays_and_counts_as_missing() {
    let mut state = with_a_replacement();
    let mut now = failed(&state, 2);
    assert_eq!(plan_and_apply(&mut state, &now).len(), 1);

    now.failures.extend(failed(&state, 2).failures);
    assert!(plan_and_apply(&mut state, &now).is_empty());

    let short = plan(&state, &now).shortfalls;
    assert_eq!((short[0].missing, &short[0].reason), (1, &ShortfallReason::FailedEverywhere));
}

#[test]
fn a_failed_replacement_frees_its_memory_for_another_model() {
    let mut state = cluster(&[("a", 10), ("a", 10), ("a", 6)]);
    register(&mut state, 1, "a");
    add(&mut state, "m", 1);

    let now = observed(&state, all);
    plan_and_apply(&mut state, &now);
    set_heat(&mut state, 1, SchedulingState::Quarantined, Band::Hot);
    plan_and_apply(&mut state, &now);
    assert_eq!(apply(&mut state, add_version(spec("n", 10, 1))), CommandOutcome::Applied);

    let now = failed(&state, 2);
    assert_eq!(
        plan_and_apply(&mut state, &now),
        [
            "remove replica-2: it failed on node-2",
            "place n version 1 on node-2: desired replicas: 1",
            "place m version 1 on node-3: the GPUs of node-1 are draining"
        ]
    );
}

#[test]
fn replacements_that_fail_everywhere_do_not_block_other_models() {
    let mut state = cluster(&vec![("a", 10); 2 * MAX_REPLACEMENTS + 2]);
    register(&mut state, 1, "a");

    for model in 0..=MAX_REPLACEMENTS {
        add(&mut state, &format!("model-{model:02}"), 1);
    }

    let now = observed(&state, all);
    plan_and_apply(&mut state, &now);
    for node in heads(&state) {
        set_heat(&mut state, node, SchedulingState::Draining, Band::Hot);
    }
    assert_eq!(plan_and_apply(&mut state, &now).len(), MAX_REPLACEMENTS, "one waits");

    let replacements: Vec<u64> = state.replicas().keys().map(|id| id.0).skip(MAX_REPLACEMENTS + 1).collect();
    let mut now = observed(&state, |_| false);
    for failure in replacements.iter().flat_map(|id| failed(&state, *id).failures) {
        let everywhere = state.nodes().keys().map(|node| ShardFailure { node: *node, ..failure.clone() });
        now.failures.extend(everywhere);
    }

    let moves = plan_and_apply(&mut state, &now);
    assert!(moves.len() == 1 && moves[0].starts_with("place model-16 "), "{moves:?}");
}

#[test]
fn surplus_replicas_that_are_not_ready_are_removed_first() {
    let mut state = cluster(&[("a", 8), ("a", 10)]);
    register(&mut state, 1, "a");
    add(&mut state, "m", 1);
    apply_move(&mut state, place("m", whole(1)));
    set_heat(&mut state, 1, SchedulingState::Draining, Band::Hot);

    let now = observed(&state, all);
    assert_eq!(
        plan_and_apply(&mut state, &now),
        ["place m version 1 on node-2: the GPUs of node-1 are draining"]
    );

    set_heat(&mut state, 1, SchedulingState::Active, Band::Cool);
    let loading = observed(&state, |id| id == ReplicaId(1));
    let both = observed(&state, all);
    let first = |now| plan(&state, now).moves.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(first(&loading), ["remove replica-2: more replicas than the desired 1"]);
    assert_eq!(first(&both), ["remove replica-1: more replicas than the desired 1"], "the more crowded one");
}

#[test]
fn few_replicas_are_replaced_at_a_time_and_quarantined_ones_first() {
    let nodes = 2 * MAX_REPLACEMENTS as u64 + 2;
    let mut state = cluster(&vec![("a", 10); 2 * nodes as usize]);
    register(&mut state, 1, "a");

    for model in 0..nodes {
        add(&mut state, &format!("model-{model:02}"), 1);
    }

    let now = observed(&state, all);
    plan_and_apply(&mut state, &now);

    let hot = heads(&state);
    for node in &hot {
        set_heat(&mut state, *node, SchedulingState::Draining, Band::Hot);
    }

    let last = *hot.last().unwrap();
    set_heat(&mut state, last, SchedulingState::Quarantined, Band::Hot);

    let now = observed(&state, all);
    let first = plan_and_apply(&mut state, &now);
    assert_eq!(first.len(), MAX_REPLACEMENTS);
    assert!(first[0].contains(&format!("node-{last} ")), "{first:?}");

    let loading = observed(&state, |_| false);
    assert!(plan_and_apply(&mut state, &loading).is_empty(), "the next ones wait until these are ready");

    for _ in 0..4 {
        let now = observed(&state, all);
        plan_and_apply(&mut state, &now);
    }

    assert!(heads(&state).is_disjoint(&hot));
    assert_eq!(state.replicas().len() as u64, nodes);
}

proptest! {
    #[test]
    fn draining_gpus_never_reduce_the_number_of_ready_replicas(
        replicas in 1..4_u32,
        drained in prop::collection::vec(prop::option::of(0..10_u64), 6),
        quick in any::<u64>(),
    ) {
        let mut state = with_one_model(6, replicas);
        let desired = state.replicas().len();
        for round in 0..20_u64 {
            for (node, _) in (1..).zip(&drained).filter(|(_, drains)| **drains == Some(round)) {
                set_heat(&mut state, node, SchedulingState::Draining, Band::Hot);
            }

            let now = observed(&state, |id| id.0 <= desired as u64 || (quick >> ((id.0 + round) % 64)) & 1 == 1);
            let ready = now.ready.len();
            plan_and_apply(&mut state, &now);

            let kept = state.replicas().iter().filter(|(id, replica)| {
                let fence = Fence { replica: **id, generation: replica.generation };
                now.ready.contains(&fence)
            });
            prop_assert!(kept.count() >= desired.min(ready));
        }

        for _ in 0..2 {
            let now = observed(&state, all);
            plan_and_apply(&mut state, &now);
        }

        let is_drained = |node: &u64| drained[*node as usize - 1].is_some();
        let cool = drained.iter().filter(|drains| drains.is_none()).count();
        prop_assert_eq!(heads(&state).iter().filter(|node| is_drained(node)).count(), desired.saturating_sub(cool));
        prop_assert!(state.nodes().contains_key(&NodeId(1)));
    }
}

/// Applies one event to a node: a change of heat or health, or a failure.
fn apply_event(state: &mut ClusterState, failures: &mut BTreeSet<ShardFailure>, node: u64, event: u8) {
    match event {
        0 => drop(set_heat(state, node, SchedulingState::Active, Band::Cool)),
        1 => drop(set_heat(state, node, SchedulingState::Draining, Band::Hot)),
        2 => drop(set_heat(state, node, SchedulingState::Quarantined, Band::Hot)),
        3 => drop(set_health(state, node, NodeHealth::Lost)),
        4 => drop(set_health(state, node, NodeHealth::Live)),
        _ => {
            let replicas = state.replicas().iter().filter(|(_, replica)| replica.runs_on(NodeId(node)));
            failures.extend(replicas.flat_map(|(id, _)| failed(state, id.0).failures));
        }
    }
}

proptest! {
    #[test]
    fn a_draining_replica_has_a_serving_replacement_unless_no_node_can_run_one(
        replicas in 1..4_u32, events in prop::collection::vec((1..=6_u64, 0..6_u8), 1..16),
    ) {
        let mut state = with_one_model(6, replicas);
        apply(&mut state, add_version(spec("n", 10, 1)));
        let mut failures = BTreeSet::new();
        for (node, event) in events {
            apply_event(&mut state, &mut failures, node, event);
            let now = PlacementInputs { failures: failures.clone(), ..observed(&state, |id| id.0 % 2 == 0) };
            plan_and_apply(&mut state, &now);
            prop_assert_eq!(plan(&state, &now).moves, []);

            for (key, spec) in state.models() {
                let of_model = state.replicas().iter().filter(|(_, replica)| replica.model == *key);
                let healthy: Vec<_> = of_model.map(|(id, _)| *id).filter(|id| !is_unhealthy(&state, &now, *id)).collect();
                let draining = healthy.iter().filter(|id| is_draining(&state, **id)).count();
                if healthy.len() < spec.replicas as usize + draining {
                    prop_assert_eq!(eligible_nodes(&state, &now, key), []);
                }
            }
        }
    }
}
