//! Tests of sizing by the memory on each GPU: the GPUs, the context and the notes that a new model gets.

use helixflow_model::{
    Bytes, GpuSizing, InspectedModel, KvCacheOptions, KvProfile, ModelProfile, ModelSpec, NodeInventory,
    ParallelismRequest, Permille, TensorSplit, engine_feature,
};
use helixflow_policy::model_setup::{EngineOffer, ModelChoices, ModelSetup, set_up};
use helixflow_policy::placement::memory_estimates;
use helixflow_policy::state::{ClusterState, Command, VersionSettings};
use proptest::prelude::*;

use crate::gpu_fleet::{rank_server, register, server, settle};
use crate::support::{add_version, apply, cluster, spec};

/// The memory of a GPU. A token takes one byte.
const GPU: u64 = 1_000_000;

fn fleet(nodes: usize) -> ClusterState {
    fleet_of(nodes, server(8))
}

fn fleet_of(nodes: usize, mut inventory: NodeInventory) -> ClusterState {
    let mut state = cluster(&vec![("a", 8 * GPU); nodes]);
    crate::support::register(&mut state, 1, "a");

    for gpu in &mut inventory.gpus {
        gpu.memory = Bytes(GPU);
        gpu.traits.features.insert(engine_feature("engine").unwrap());
    }

    for node in 1..=nodes as u64 {
        let gpus = [inventory.gpus[0].traits.clone()].into();
        apply(&mut state, Command::DescribeGpus { node: helixflow_model::NodeId(node), gpus });
        register(&mut state, node, inventory.clone());
    }

    state
}

/// Sets up a model whose tokens take 8 bytes in this many KV heads.
fn sized(
    state: &ClusterState,
    weights: u64,
    kv_heads: u32,
    choices: &ModelChoices,
) -> Result<ModelSetup, String> {
    sized_with(state, weights, kv_heads, choices, None)
}

fn sized_with(
    state: &ClusterState,
    weights: u64,
    kv_heads: u32,
    choices: &ModelChoices,
    tiers: Option<KvCacheOptions>,
) -> Result<ModelSetup, String> {
    let kv = |gpus: u32| KvProfile::dense(Bytes(8 / u64::from(gpus.min(kv_heads))));
    let profile = ModelProfile { weights: Bytes(weights), kv: kv(1), ..ModelProfile::default() };
    let mut spec =
        ModelSpec { context: 1 << 20, profile: Some(profile), ..spec("m", profile.memory(1 << 20).0, 1) };
    spec.launch.kv_cache = tiers;

    let model = InspectedModel { built_in: Err(String::new()), ..spec.into() };
    let split = |gpus: u32| TensorSplit {
        gpus,
        weights: Bytes(weights / u64::from(gpus)),
        reserve: Bytes(GPU / 10),
        kv: kv(gpus),
    };

    let sizing = GpuSizing {
        splits: [1, 2, 4, 8].map(split).into(),
        usable: Permille::WHOLE,
        sequences: 256,
        ..GpuSizing::default()
    };
    let offer = EngineOffer { name: "engine".to_owned(), sizing: Some(sizing), ..EngineOffer::default() };
    set_up(state, &model, choices, &[offer]).map_err(|error| error.problem)
}

fn replicas(replicas: u32) -> ModelChoices {
    ModelChoices { replicas, ..ModelChoices::default() }
}

/// Returns the number of GPUs of each replica that is placed.
fn placed(mut state: ClusterState, spec: &ModelSpec) -> Vec<u32> {
    apply(&mut state, add_version(spec.clone()));
    settle(&mut state);
    state.replicas().values().map(|replica| replica.shards[0].gpus.set.count()).collect()
}

fn warns(setup: &ModelSetup) -> bool {
    setup.notes.iter().any(|note| note.contains("long requests will queue"))
}

#[test]
fn a_replica_gets_room_for_four_conversations_unless_that_costs_replicas() {
    for (nodes, count, expected, is_warned) in
        [(1, 2, vec![4; 2], false), (1, 8, vec![1; 8], true), (4, 8, vec![4; 8], false)]
    {
        let setup = sized(&fleet(nodes), 500_000, 8, &replicas(count)).unwrap();
        assert_eq!(
            (placed(fleet(nodes), &setup.spec), warns(&setup)),
            (expected, is_warned),
            "{:?}",
            setup.notes
        );
    }
}

#[test]
fn a_cache_that_every_gpu_copies_gives_a_shorter_context() {
    let contexts =
        [8, 1].map(|kv_heads| sized(&fleet(1), 6_400_000, kv_heads, &replicas(1)).unwrap().spec.context);
    // Each of the eight GPUs has 100,000 bytes left, and a tenth of them is the margin.
    assert_eq!(contexts, [90_000 / 1024 * 1024, 90_000 / 8 / 1024 * 1024]);
}

#[test]
fn a_count_that_the_engine_refuses_and_a_context_that_does_not_fit_are_named() {
    let three = ModelChoices { gpus: "3".parse().ok(), ..replicas(1) };
    let refusal = sized(&fleet(1), 1000, 8, &three).unwrap_err();
    assert!(refusal.ends_with("between 3 GPUs: use one of 1, 2, 4, 8"), "{refusal}");
    let setup = sized(&fleet(1), 1000, 1, &ModelChoices { context: Some(200_000), ..replicas(1) }).unwrap();
    assert!(setup.notes.iter().any(|note| note.contains("use a shorter --context")), "{:?}", setup.notes);
    assert_eq!(placed(fleet(1), &setup.spec), [0; 0]);
}

#[test]
fn a_machine_whose_gpus_would_stay_idle_is_named() {
    let mut state = cluster(&[("a", 8 * GPU)]);
    let notes =
        |state: &ClusterState| set_up(state, &spec("m", 1000, 1).into(), &replicas(1), &[]).unwrap().notes;
    assert_eq!(notes(&state), [""; 0]);
    register(&mut state, 1, helixflow_model::NodeInventory { engines: Vec::new(), ..server(8) });
    assert!(notes(&state)[0].starts_with("it will compute on the CPU of host"), "{:?}", notes(&state));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_placed_replica_holds_its_context_on_each_gpu_as_estimated(weights in 1000..7_000_000_u64, heads in 0..4_u32, count in 1..9_u32) {
        let setup = sized(&fleet(1), weights, 1 << heads, &replicas(count)).unwrap();
        let gpus = placed(fleet(1), &setup.spec);
        let estimates = memory_estimates(&fleet(1), &setup.spec, &VersionSettings::default());
        prop_assert!(!gpus.is_empty() && gpus.iter().all(|gpus| *gpus == estimates[0].gpus), "{gpus:?} {estimates:?}");

        let cache = u64::from(setup.spec.context) * 8 / u64::from(gpus[0].min(1 << heads));
        prop_assert!(weights / u64::from(gpus[0]) + cache <= GPU * 9 / 10);
        prop_assert_eq!(warns(&setup), estimates[0].conversations < 4);
    }
}

#[test]
fn a_model_that_fits_no_machine_gets_a_pipeline_and_unset_sizes_are_derived() {
    let sizes = |machines, weights, [nodes, tensor, pipeline, data]: [u32; 4]| {
        let [nodes, tensor, pipeline, data] =
            [nodes, tensor, pipeline, data].map(|size| Some(size).filter(|size| *size > 0));
        let choices =
            ModelChoices { parallelism: ParallelismRequest { nodes, tensor, pipeline, data }, ..replicas(1) };
        let mut state = fleet_of(machines, rank_server(8));
        let spec = sized(&state, weights, 8, &choices)?.spec;

        let name = spec.parallelism.map_or_else(
            || format!("gpus {:?}", spec.gpus.map(|gpus| gpus.count())),
            |sizes| sizes.to_string(),
        );
        apply(&mut state, add_version(spec));
        Ok::<_, String>((name, settle(&mut state).len()))
    };

    for (machines, weights, request, expected, placed) in [
        (2, 6 * GPU, [0; 4], "gpus None", 1),
        (4, 10 * GPU, [0; 4], "tp8-pp2-nodes2", 1),
        (4, 20 * GPU, [0; 4], "tp8-pp4-nodes4", 1),
        (1, 10 * GPU, [0; 4], "tp8-pp2-nodes2", 0),
        // A context of 19,000 tokens on the only machine is better than waiting for a second.
        (1, 7_050_000, [0; 4], "gpus None", 1),
        (2, 7_050_000, [0; 4], "tp8-pp2-nodes2", 1),
        (2, GPU, [0, 4, 0, 0], "gpus Some(4)", 1),
        (2, 10 * GPU, [0, 8, 0, 0], "tp8-pp2-nodes2", 1),
        (2, GPU, [2, 0, 0, 0], "tp2-pp2-nodes2", 1),
        (2, GPU, [2, 2, 0, 0], "tp2-pp2-nodes2", 1),
        (2, GPU, [2, 2, 1, 0], "tp2-nodes2", 1),
        (2, GPU, [0, 2, 0, 4], "tp2-dp4", 1),
        (2, GPU, [0, 2, 0, 8], "tp2-dp8-nodes2", 1),
    ] {
        assert_eq!(
            sizes(machines, weights, request),
            Ok((expected.to_owned(), placed)),
            "{machines} {weights} {request:?}"
        );
    }

    for (request, problem) in
        [([0, 3, 0, 0], "use one of 1, 2, 4, 8"), ([0, 0, 5, 0], "4 layers"), ([1, 8, 2, 0], "up to 8 GPUs")]
    {
        assert!(sizes(2, GPU, request).is_err_and(|error| error.contains(problem)), "{request:?}");
    }

    let choices = ModelChoices {
        parallelism: ParallelismRequest { nodes: Some(2), ..Default::default() },
        ..replicas(1)
    };
    assert!(
        sized(&fleet(2), GPU, 8, &choices).is_err_and(|error| error.contains("no live node can run groups"))
    );
}

#[test]
fn a_model_with_a_host_tier_gets_a_pipeline_only_on_request() {
    let state = fleet_of(2, rank_server(8));
    let tiers = Some(KvCacheOptions { host: None, disk: None });
    let stages = [None, Some(2)].map(|pipeline| {
        let parallelism = ParallelismRequest { nodes: Some(2), pipeline, ..Default::default() };
        let choices = ModelChoices { parallelism, ..replicas(1) };
        sized_with(&state, GPU, 8, &choices, tiers).unwrap().spec.shape().pipeline
    });
    assert_eq!(stages, [1, 2]);
}
