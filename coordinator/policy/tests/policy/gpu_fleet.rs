//! Builders for clusters whose nodes have inventories, and the observations of their leader.

use helixflow_model::{
    Bytes, DeviceKind, EngineGpus, EngineProfile, Fence, GpuId, GpuScaling, GpuTraits, InventoryGpu,
    ModelSpec, NodeId, NodeInventory, ReplicaId, WeightFormat,
};
use helixflow_policy::{
    check::check,
    placement::{PlacementInputs, plan},
    state::{ClusterState, Command, CommandOutcome},
};

use crate::support::{add_version, apply, cluster, spec};

pub(crate) const GPU_MEMORY: u64 = 80_000;

pub(crate) fn gpu(index: usize) -> GpuId {
    GpuId::new(format!("GPU-{index}")).unwrap()
}

/// A server with an engine like vLLM, one NVSwitch, and four GPUs for each CPU socket.
pub(crate) fn server(gpus: u32) -> NodeInventory {
    let describe = |index: u32| InventoryGpu {
        id: gpu(index as usize),
        name: "H100".to_owned(),
        traits: GpuTraits { kind: DeviceKind::Nvidia, features: [].into() },
        memory: Bytes(GPU_MEMORY),
        nvlink_group: 0,
        pcie_group: index / 4,
        is_partitioned: false,
    };

    let engine = EngineProfile {
        name: "engine".to_owned(),
        models: Vec::new(),
        format: WeightFormat::Gguf,
        accepts_safetensors: true,
        gpus: Some(EngineGpus {
            count: 1,
            scaling: GpuScaling::PowerOfTwo,
            can_share: true,
            runs_ranks: false,
        }),
    };

    let gpus = (0..gpus).map(describe).collect();
    NodeInventory {
        host: "host".to_owned(),
        gpus,
        engines: vec![engine],
        built_in_uses_gpus: false,
        labels: Default::default(),
        host_memory: None,
    }
}

pub(crate) fn register(state: &mut ClusterState, node: u64, inventory: NodeInventory) {
    let outcome = apply(state, Command::RegisterInventory { node: NodeId(node), inventory });
    assert!(matches!(outcome, CommandOutcome::Applied | CommandOutcome::Unchanged), "{outcome:?}");
}

pub(crate) fn fleet(inventories: &[NodeInventory]) -> ClusterState {
    let size = |inventory: &NodeInventory| ("a", GPU_MEMORY * inventory.gpus.len() as u64);
    let mut state = cluster(&inventories.iter().map(size).collect::<Vec<_>>());
    for (node, inventory) in (1..).zip(inventories) {
        register(&mut state, node, inventory.clone());
    }
    state
}

/// Adds a model; `gpus` is the value of `--gpus`, or empty.
pub(crate) fn add(state: &mut ClusterState, name: &str, memory: u64, replicas: u32, gpus: &str) {
    let spec = ModelSpec { gpus: gpus.parse().ok(), ..spec(name, memory, replicas) };
    assert_eq!(apply(state, add_version(spec)), CommandOutcome::Applied);
}

pub(crate) fn fence(state: &ClusterState, id: u64) -> Fence {
    Fence { replica: ReplicaId(id), generation: state.replicas()[&ReplicaId(id)].generation }
}

/// Every node is live, and every shard is ready on the GPUs that it claims.
pub(crate) fn running(state: &ClusterState) -> PlacementInputs {
    let mut observed =
        PlacementInputs { live: state.nodes().keys().copied().collect(), ..Default::default() };
    for (id, replica) in state.replicas() {
        for shard in &replica.shards {
            let key = (fence(state, id.0), shard.node);
            let inventory = &state.nodes()[&shard.node].inventory;
            observed.ready.insert(key.0);
            observed.running_on.insert(key, shard.gpus.set.ids(inventory).cloned().collect());
        }
    }

    observed
}

/// The same, but the lost nodes have been silent for an hour.
pub(crate) fn after_long_silence(state: &ClusterState) -> PlacementInputs {
    let mut observed = running(state);
    for node in state.nodes().keys().filter(|node| state.is_node_lost(**node)) {
        observed.live.remove(node);
        observed.silences.insert(*node, std::time::Duration::from_hours(1));
    }

    observed
}

/// Makes a plan, applies it and returns the text of its moves.
pub(crate) fn step(state: &mut ClusterState, observed: &PlacementInputs) -> Vec<String> {
    let planned = plan(state, observed);
    let moves = planned.moves.iter().map(ToString::to_string).collect();
    if let Some(command) = planned.into_command() {
        assert_eq!(apply(state, command), CommandOutcome::Applied, "{moves:?}");
    }
    assert_eq!(check(state), []);

    moves
}

pub(crate) fn settle(state: &mut ClusterState) -> Vec<String> {
    let observed = running(state);
    step(state, &observed)
}

/// The same server with an engine that runs ranks of groups, and a terabyte of host memory.
pub(crate) fn rank_server(gpus: u32) -> NodeInventory {
    let mut inventory = server(gpus);
    inventory.engines[0].gpus.iter_mut().for_each(|gpus| gpus.runs_ranks = true);
    inventory.host_memory = Some(Bytes(1_000_000_000_000));
    inventory
}
