//! The parallel sizes of a new version: those that its deployment sets, and the fewest nodes and GPUs that hold it for the others.

use std::collections::BTreeMap;

use helixflow_model::{Bytes, InvalidSetting, ModelSpec, ParallelismRequest, ReplicaShape};

use super::context_fit::{AMPLE, SHORTEST};
use super::gpu_needs::{USABLE, group_products, scaled};
use super::memory_estimates;
use super::sizing::{LONG_CONVERSATION, SizedReplica};
use crate::state::{ClusterState, VersionSettings};

/// The conversations for which a replica gets further GPUs on the nodes that it has anyway.
const CONVERSATIONS: u32 = 4;

/// The nodes of one region with the same GPUs.
#[derive(Clone, Copy)]
struct Machines {
    count: u32,
    gpus: u32,
    gpu_memory: Bytes,
}

/// The order of the possible sizes: the lowest one is best, compared field by field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    is_too_small: bool,
    lacks_nodes: bool,
    nodes: u32,
    /// Tensor parallelism exchanges activations in every layer, so it suffers most from a network.
    tensor_spans_nodes: bool,
    pipeline: u32,
    /// The fewest GPUs with room for several conversations, or else the most.
    gpus: (bool, i64),
}

/// Returns the sizes of a model that requires its engine; `None` if the deployment sets none and a single node holds the model, or no group
/// would. `context` is the length that the deployment sets.
pub(crate) fn choose_parallelism(
    state: &ClusterState,
    spec: &ModelSpec,
    settings: &VersionSettings,
    request: ParallelismRequest,
    context: Option<u32>,
) -> Result<Option<ReplicaShape>, InvalidSetting> {
    let fits_one_node =
        |context| !memory_estimates(state, &spec.clone().within_context(Some(context)), settings).is_empty();
    if request.is_empty() && (spec.gpus.is_some() || fits_one_node(context.unwrap_or(AMPLE))) {
        return Ok(None);
    }

    let fleet = machines(state, spec, settings);
    let least = spec.clone().within_context(context.or(Some(AMPLE)));
    let ample = spec.clone().within_context(context.or(Some(LONG_CONVERSATION)));

    let options = possible_sizes(spec, request).flat_map(|sizes| {
        let large_enough = fleet.iter().filter(move |machines| machines.gpus >= sizes.gpus_per_node());
        large_enough.map(move |machines| (sizes, *machines))
    });
    let best = options
        .map(|(sizes, machines)| (cost(&least, &ample, sizes, machines), sizes))
        .min_by_key(|(cost, _)| *cost);

    let Some(key) = request.first_key() else {
        // A short context on the nodes that exist is better than a group that waits for more.
        let is_worse = |cost: &Cost| {
            cost.is_too_small || (cost.lacks_nodes && context.is_none() && fits_one_node(SHORTEST))
        };
        return Ok(best.filter(|(cost, sizes)| sizes.nodes > 1 && !is_worse(cost)).map(|(_, sizes)| sizes));
    };

    best.map(|(_, sizes)| Some(sizes)).ok_or_else(|| refusal(spec, request, key, &fleet))
}

fn machines(state: &ClusterState, spec: &ModelSpec, settings: &VersionSettings) -> Vec<Machines> {
    let mut kinds = BTreeMap::new();
    for node in state.nodes().values().filter(|node| !state.is_lost(node) && settings.selects(node)) {
        for (name, gpus, gpu_memory) in group_products(&node.inventory, spec) {
            let known =
                kinds.entry((&node.region, name, gpus)).or_insert(Machines { count: 0, gpus, gpu_memory });
            known.count += 1;
            known.gpu_memory = known.gpu_memory.min(gpu_memory);
        }
    }

    kinds.into_values().collect()
}

/// Returns every combination of sizes that the request and the model permit.
fn possible_sizes(spec: &ModelSpec, request: ParallelismRequest) -> impl Iterator<Item = ReplicaShape> {
    let range = |size: Option<u32>, max: u32| size.map_or(1..=max, |size| size..=size);
    let divides = move |tensor: &u32| {
        (request.tensor.is_some() || tensor.is_power_of_two())
            && spec.sizing.as_ref().is_none_or(|sizing| sizing.split(*tensor).is_some())
    };
    let data = request.data.unwrap_or(1);

    // No engine transfers a KV cache between pipelines, and vLLM cannot offload that of a pipeline.
    let moves_cache = spec.launch.prefill.is_some() || spec.launch.kv_cache.is_some();
    let stages = request.pipeline.or(moves_cache.then_some(1));
    let all = range(request.tensor, ReplicaShape::MAX_SIZE).filter(divides).flat_map(move |tensor| {
        range(request.nodes, ReplicaShape::MAX_NODES).flat_map(move |nodes| {
            range(stages, nodes).map(move |pipeline| ReplicaShape { nodes, tensor, pipeline, data })
        })
    });
    all.filter(|sizes| sizes.is_valid() && sizes.pipeline <= spec.layers)
}

fn cost(least: &ModelSpec, ample: &ModelSpec, sizes: ReplicaShape, machines: Machines) -> Cost {
    let holds = |spec: &ModelSpec, sequences: u32| match SizedReplica::in_parallel(
        spec,
        sizes,
        machines.gpu_memory,
    ) {
        Some(sized) => sized.holds(sequences, spec.context),
        None => spec.memory <= scaled(machines.gpu_memory, sizes.tensor * sizes.pipeline, USABLE),
    };

    let is_tight = !holds(ample, CONVERSATIONS);
    let gpus = i64::from(sizes.gpus());
    Cost {
        is_too_small: !holds(least, 1),
        lacks_nodes: machines.count < sizes.nodes,
        nodes: sizes.nodes,
        tensor_spans_nodes: sizes.tensor > sizes.gpus_per_node(),
        pipeline: sizes.pipeline,
        gpus: (is_tight, if is_tight { -gpus } else { gpus }),
    }
}

/// Explains why no sizes are possible. `key` is one that the request sets.
fn refusal(
    spec: &ModelSpec,
    request: ParallelismRequest,
    key: &'static str,
    fleet: &[Machines],
) -> InvalidSetting {
    let engine = spec.requires.engine().unwrap_or_default();
    let uneven =
        spec.sizing.as_ref().zip(request.tensor).filter(|(sizing, tensor)| sizing.split(*tensor).is_none());
    match (fleet.iter().map(|machines| machines.gpus).max(), uneven) {
        (None, _) => InvalidSetting::new(
            key,
            format!(
                "no live node can run groups of the engine {engine}: upgrade all coordinators and nodes, and give it `group_arguments`"
            ),
        ),
        (_, Some((sizing, _))) => {
            let counts: Vec<String> = sizing.splits.iter().map(|split| split.gpus.to_string()).collect();
            let problem = format!(
                "the heads and the weights of this model do not divide evenly: use one of {}",
                counts.join(", ")
            );
            InvalidSetting::new("tensor_parallel_size", problem)
        }
        _ if request.pipeline > Some(spec.layers) => InvalidSetting::new(
            "pipeline_parallel_size",
            format!("use at most the model's {} layers", spec.layers),
        ),
        (Some(gpus), None) => InvalidSetting::new(
            key,
            format!(
                "the replica's GPUs do not divide evenly among at most {} nodes with up to {gpus} GPUs each: change a size, or omit one to have it derived",
                request.nodes.unwrap_or(ReplicaShape::MAX_NODES)
            ),
        ),
    }
}
