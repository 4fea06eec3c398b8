//! Tests of GPU assignment: ownership, packing, faults of single GPUs, and upgrades.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::{
    Band, Bytes, InspectedModel, ModelProfile, ModelSpec, NodeId, NodeInventory, NodeReport, NumericsClass,
    Permille, SchedulingState, ShardPhase, ShardReport,
};
use helixflow_policy::{
    model_setup::{ModelChoices, set_up},
    placement::{FailureLog, PlacementInputs, ShortfallReason, plan},
    state::{ClusterState, CommandOutcome, CommandRefusal, GpuClaim, GpuSet, Heat, Shard},
};

use crate::gpu_fleet::{GPU_MEMORY, add, fence, fleet, gpu, register, running, server, settle, step};
use crate::support::{add_version, apply, apply_move, cluster, model, place, region, spec, whole};

/// Returns the node and the GPUs of each shard of a model.
fn places(state: &ClusterState, name: &str) -> Vec<String> {
    let replicas = state.replicas().values().filter(|replica| replica.model.id == model(name));
    replicas
        .flat_map(|replica| &replica.shards)
        .map(|shard| format!("{} {}", shard.node, shard.gpus))
        .collect()
}

fn reasons(state: &ClusterState) -> Vec<ShortfallReason> {
    plan(state, &running(state)).shortfalls.into_iter().map(|shortfall| shortfall.reason).collect()
}

#[test]
fn sixteen_gpus_are_filled_in_whichever_order_the_models_are_added() {
    let models = [("four", 1, "4"), ("two", 1, "2"), ("one", 10, "")];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut state = fleet(&[server(8), server(8)]);
        for (name, replicas, gpus) in order.map(|index| models[index]) {
            add(&mut state, name, 1000, replicas, gpus);
            settle(&mut state);
        }

        assert_eq!(state.replicas().len(), 12, "{order:?}");
        add(&mut state, "late", 1000, 1, "");
        assert_eq!(reasons(&state), [ShortfallReason::NoFreeGpus { needed: 1 }]);
    }
}

#[test]
fn replicas_of_one_model_spread_over_nodes_and_different_models_are_packed() {
    let mut state = fleet(&[server(8), server(8), server(8)]);
    for name in ["a", "b"] {
        add(&mut state, name, 1000, 1, "");
    }

    add(&mut state, "c", 1000, 2, "");
    add(&mut state, "whole", 1000, 0, "8");
    settle(&mut state);
    assert_eq!([places(&state, "a"), places(&state, "b")].concat(), ["node-1 GPU 0", "node-1 GPU 1"]);
    assert_eq!(places(&state, "c"), ["node-1 GPU 2", "node-2 GPU 0"]);
}

#[test]
fn the_number_of_gpus_follows_from_the_size() {
    for (memory, count) in [(72_000, 1), (72_001, 2), (150_000, 4), (300_000, 8), (640_000, 8)] {
        let mut state = fleet(&[server(8)]);
        add(&mut state, "m", memory, 1, "");
        settle(&mut state);
        assert_eq!(state.replicas().values().next().unwrap().shards[0].gpus.set.count(), count, "{memory}");
    }
}

#[test]
fn a_long_context_is_shortened_instead_of_taking_more_gpus() {
    let large = ModelSpec { context: 1 << 20, size: Bytes(100_000), ..spec("m", 100_000 + (1 << 20), 1) };
    let context = |state: &ClusterState, gpus: &str| {
        let choices = ModelChoices { replicas: 1, gpus: gpus.parse().ok(), ..ModelChoices::default() };
        set_up(state, &InspectedModel::from(large.clone()), &choices, &[]).unwrap().spec.context
    };
    let mut state = fleet(&[server(8)]);

    // A token takes one byte, and a GPU holds 72,000.
    let expected = (44_000 / 1024 * 1024, 188_000 / 1024 * 1024);
    assert_eq!((context(&state, ""), context(&state, "4")), expected);

    add(&mut state, "other", 1000, 8, "");
    assert_eq!((context(&state, ""), context(&state, "4")), expected, "also while all GPUs are taken");
}

#[test]
fn a_replica_gets_gpus_with_the_fastest_link() {
    let mut bridged = server(8);
    for (index, gpu) in (0..).zip(&mut bridged.gpus) {
        gpu.nvlink_group = index / 4 * 2 + index % 2;
    }

    let mut state = fleet(&[bridged]);
    for (name, gpus) in [("a", "2"), ("b", "1"), ("c", "4"), ("d", "1")] {
        add(&mut state, name, 1000, 1, gpus);
        settle(&mut state);
    }

    let all = ["a", "b", "c", "d"].map(|name| places(&state, name).concat());
    assert_eq!(all, ["node-1 GPUs 0,2", "node-1 GPU 1", "node-1 GPUs 4,5,6,7", "node-1 GPU 3"]);
}

#[test]
fn shares_fill_one_gpu_before_the_next() {
    let mut state = fleet(&[server(2)]);
    add(&mut state, "half", 1000, 1, "0.5");
    add(&mut state, "quarter", 500, 2, "0.25");
    settle(&mut state);
    add(&mut state, "whole", 1000, 1, "");
    settle(&mut state);
    assert_eq!(places(&state, "quarter"), ["node-1 25.0 % of GPU 0"; 2]);
    assert_eq!(places(&state, "whole"), ["node-1 GPU 1"]);
}

#[test]
fn a_request_that_cannot_be_met_names_its_cause() {
    let with = |change: fn(&mut NodeInventory)| {
        let mut inventory = server(4);
        change(&mut inventory);
        inventory
    };

    let too_small = ShortfallReason::GpusTooSmall { needed: Bytes(100_000), available: Bytes(GPU_MEMORY) };
    for (inventory, memory, gpus, reason) in [
        (server(4), 1, "8", ShortfallReason::TooFewGpus { needed: 8, found: 4 }),
        (server(4), 100_000, "1", too_small),
        (with(|node| node.engines[0].gpus = None), 1, "1", ShortfallReason::CannotAssignGpus),
        (
            with(|node| node.engines[0].gpus.as_mut().unwrap().can_share = false),
            1,
            "0.5",
            ShortfallReason::CannotShareGpus,
        ),
    ] {
        let mut state = fleet(&[inventory]);
        add(&mut state, "m", memory, 1, gpus);
        assert_eq!(reasons(&state), [reason]);
    }
}

#[test]
fn the_built_in_engine_shares_gpus_by_memory_but_not_with_its_own_replicas() {
    let mut state = fleet(&[NodeInventory { engines: Vec::new(), built_in_uses_gpus: true, ..server(2) }]);
    add(&mut state, "large", 100_000, 1, "");
    add(&mut state, "small", 8000, 3, "");
    settle(&mut state);
    assert_eq!(places(&state, "large"), ["node-1 62.5 % of GPUs 0,1"]);
    assert_eq!(places(&state, "small"), ["node-1 10.0 % of GPU 0", "node-1 10.0 % of GPU 1"]);
}

#[test]
fn the_state_refuses_a_gpu_that_is_taken_or_missing() {
    let mut state = fleet(&[server(2)]);
    add(&mut state, "m", 1, 4, "");
    let mut claim = |index: usize, share| {
        let gpus = GpuClaim { set: GpuSet::from_iter([index]), share: Permille(share) };
        apply_move(&mut state, place("m", vec![Shard { gpus, ..whole(1)[0] }]))
    };

    let refused = CommandOutcome::Refused { reason: CommandRefusal::GpuUnavailable { node: NodeId(1) } };
    assert_eq!([claim(0, 600), claim(0, 400)], [CommandOutcome::Applied, CommandOutcome::Applied]);
    assert_eq!([claim(0, 1), claim(2, 1)], [refused.clone(), refused]);
}

#[test]
fn a_draining_gpu_moves_only_its_replica_and_a_hot_one_gets_none() {
    let mut state = fleet(&[server(8)]);
    add(&mut state, "m", 1000, 6, "");
    settle(&mut state);

    let observe = |state: &ClusterState| {
        let draining = SchedulingState::Draining;
        let hot = Heat { band: Band::Hot, ..Heat::default() };
        let heat = [(gpu(2), Heat { scheduling: draining, ..Heat::default() }), (gpu(6), hot)];
        let mut observed = PlacementInputs { gpu_heat: [(NodeId(1), heat.into())].into(), ..running(state) };
        let affected = observed.running_on.iter().filter(|(_, gpus)| gpus.contains(&gpu(2)));
        observed.gpus = affected.map(|(shard, _)| (*shard, draining)).collect();
        observed
    };

    for expected in [
        &["place m version 1 on node-1 (GPU 7): the GPUs of node-1 are draining"][..],
        &["remove replica-3: the GPUs of node-1 are draining"],
        &[],
    ] {
        let observed = observe(&state);
        assert_eq!(step(&mut state, &observed), expected);
    }
}

/// Reports a replica of the model `m` as failed and all others as ready, and plans.
fn fail(state: &mut ClusterState, log: &mut FailureLog, failed: u64) -> Vec<String> {
    let mut observed = running(state);
    observed.ready.remove(&fence(state, failed));

    let shard = |((fence, _), gpus): (&(helixflow_model::Fence, NodeId), &Vec<_>)| ShardReport {
        fence: *fence,
        phase: if fence.replica.0 == failed { ShardPhase::Failed } else { ShardPhase::Ready },
        numerics: NumericsClass(String::new()),
        gpus: gpus.clone(),
        ..ShardReport::fixture(model("m"), fence.replica)
    };

    let report = NodeReport {
        replicas: observed.running_on.iter().map(shard).collect(),
        ..NodeReport::fixture(NodeId(1), region("a"))
    };
    log.record(&report, Duration::ZERO);
    step(state, &PlacementInputs { failures: log.recent(Duration::ZERO), ..observed })
}

#[test]
fn a_failed_replica_tries_other_gpus_but_a_broken_model_does_not_try_them_all() {
    for (replicas, moves) in [(2, [1, 1, 1]), (1, [1, 0, 0])] {
        let mut state = fleet(&[server(8)]);
        let mut log = FailureLog::default();
        add(&mut state, "m", 1000, replicas, "");
        settle(&mut state);
        assert_eq!([(); 3].map(|()| fail(&mut state, &mut log, 1).len()), moves, "{replicas}");
    }
}

#[test]
fn an_upgrade_adopts_the_reported_gpus_and_replaces_only_a_double_booked_replica() {
    let mut state = cluster(&[("a", 4 * GPU_MEMORY)]);
    for name in ["a", "b", "c"] {
        add(&mut state, name, 1000, 1, "");
    }

    settle(&mut state);
    register(&mut state, 1, server(4));
    add(&mut state, "new", 1000, 1, "");
    assert_eq!(reasons(&state), [ShortfallReason::GpusUnknown]);

    let mut observed = running(&state);
    let before = fence(&state, 1);
    for (id, index) in [(1, 3), (2, 0), (3, 3)] {
        observed.running_on.insert((fence(&state, id), NodeId(1)), vec![gpu(index)]);
    }

    let expected = [
        "keep replica-1 on node-1 (GPU 3): it already runs there",
        "keep replica-2 on node-1 (GPU 0): it already runs there",
        "place new version 1 on node-1 (GPU 1): desired replicas: 1",
        "place c version 1 on node-1 (GPU 2): it shared GPUs with another replica on node-1",
    ];
    assert_eq!(step(&mut state, &observed), expected);
    assert_eq!(fence(&state, 1), before);
    assert_eq!(step(&mut state, &observed), [""; 0], "it serves until its replacement is ready");

    observed.ready = running(&state).ready;
    assert_eq!(
        step(&mut state, &observed),
        ["remove replica-3: it shared GPUs with another replica on node-1"]
    );
}

#[test]
fn claims_follow_a_node_that_restarts_with_other_gpus_or_engines() {
    let mut state = fleet(&[server(4)]);
    add(&mut state, "m", 1000, 2, "");
    settle(&mut state);

    let mut changed = server(4);
    changed.gpus.remove(0);
    register(&mut state, 1, changed.clone());
    assert_eq!(
        state.assignments(NodeId(1)).iter().map(|shard| shard.gpus.clone()).collect::<Vec<_>>(),
        [[gpu(1)]]
    );

    changed.engines[0].gpus.as_mut().unwrap().count = 2;
    register(&mut state, 1, changed);
    assert_eq!(
        settle(&mut state),
        ["move replica-2 to node-1 (GPUs 0,1): the configuration of node-1 changed"]
    );

    register(&mut state, 1, NodeInventory::default());
    assert!(
        state.replicas().values().all(|replica| replica.shards[0].gpus.is_empty())
            && state.replicas().len() == 1
    );
}

fn expert_model(memory: u64, replicas: u32) -> ModelSpec {
    let profile = ModelProfile { can_be_split: true, needs_cpu: true, ..ModelProfile::default() };
    ModelSpec { profile: Some(profile), ..spec("m", memory, replicas) }
}

#[test]
fn a_model_that_needs_a_cpu_gets_no_built_in_engine_on_gpus_whole_or_in_part() {
    let on_cpu = NodeInventory { engines: Vec::new(), ..server(1) };
    let on_gpus = NodeInventory { built_in_uses_gpus: true, ..on_cpu.clone() };
    let attached = NodeInventory { built_in_uses_gpus: true, ..server(1) };
    let placed = |inventories: &[NodeInventory], spec: ModelSpec| {
        let mut state = fleet(inventories);
        assert_eq!(apply(&mut state, add_version(spec)), CommandOutcome::Applied);
        settle(&mut state);
        let shards = state.replicas().values().flat_map(|replica| &replica.shards);
        (shards.map(|shard| shard.node.0).collect::<BTreeSet<_>>(), reasons(&state))
    };

    assert_eq!(
        placed(&[on_gpus.clone(), on_cpu.clone()], expert_model(1, 2)),
        ([2].into(), vec![ShortfallReason::NeedsCpu])
    );
    assert_eq!(placed(&[on_gpus.clone(), attached], expert_model(1, 2)).0, [2].into());

    let large = || expert_model(GPU_MEMORY * 3 / 2, 1);
    assert_eq!(placed(&[on_gpus.clone(), on_cpu.clone(), on_cpu.clone()], large()).0, [2, 3].into());
    assert_eq!(placed(&[on_gpus, on_cpu], large()).0, [].into());
}

#[test]
fn a_model_that_needs_a_cpu_is_refused_if_no_node_can_ever_run_it() {
    let on_cpu = NodeInventory { engines: Vec::new(), ..server(1) };
    let on_gpus = NodeInventory { built_in_uses_gpus: true, ..on_cpu.clone() };
    let gpu_refusal = Some("it has no GPU kernels for the experts of qwen3moe".to_owned());
    let model = InspectedModel { gpu_refusal, ..expert_model(1, 1).into() };
    let choices = ModelChoices { replicas: 1, ..ModelChoices::default() };
    let refusal = |inventories: &[NodeInventory]| set_up(&fleet(inventories), &model, &choices, &[]).err();
    assert_eq!([refusal(&[]), refusal(&[on_gpus.clone(), on_cpu])], [None, None]);

    let problem = refusal(&[on_gpus]).unwrap().problem;
    assert!(
        problem.starts_with(
            "the built-in engine cannot run m: it has no GPU kernels for the experts of qwen3moe"
        ) && problem.contains("--engine llama-server"),
        "{problem}"
    );
}
