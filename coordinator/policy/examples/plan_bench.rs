//! Placement benchmark (`make bench-placement`): the planning time for a thousand nodes of eight GPUs, and the GPUs that small
//! fleets leave stranded.
//!
//! ```text
//! plan_bench RESULTS.json
//! plan-cold-p99          the slowest of the plans that place all models
//! plan-steady-p99        a plan with nothing to do
//! plan-node-lost-p99     the plan after the loss of one node
//! plan-region-lost-p99   the plan after the loss of a fifth of all nodes
//! stranded-at-once       the GPUs that the best packing uses and the plan does not, when all models are added together
//! stranded-one-by-one    the same when each model is placed before the next one is added
//! stranded-by-layout     the part of that which a packing would use that stops no running replica
//! ```
#![expect(clippy::print_stdout, reason = "the result of a benchmark")]

use std::error::Error;
use std::process::ExitCode;
use std::time::Instant;

use helixflow_model::{
    Bytes, ClusterId, CoordinatorId, DeviceKind, EngineGpus, EngineProfile, Fence, GpuId, GpuScaling,
    GpuTraits, Incarnation, InventoryGpu, ModelId, ModelSpec, NodeId, NodeInventory, Region, WeightFormat,
};
use helixflow_policy::placement::{PlacementInputs, plan};
use helixflow_policy::state::{
    Capacity, ClusterState, Command, CommandOutcome, Coordinator, FEATURE_LEVEL, NodeHealth, NodeUuid,
};

const NODES: u64 = 1000;
const REGIONS: u64 = 5;
const MODELS: u64 = 300;
const GPUS: u64 = 8;
const GPU_MEMORY: u64 = 80 << 30;
/// The GPUs of one replica, from which each model draws.
const SIZES: [u64; 8] = [1, 1, 1, 1, 2, 2, 4, 8];
/// The number of large fleets, each with one figure for a row.
const FLEETS: u64 = 100;
/// The number of small fleets, which have two to six nodes.
const SMALL_FLEETS: u64 = 1000;
/// The most that a plan may take, in milliseconds, and the goal.
const BAR: f64 = 250.0;
const GOAL: f64 = 100.0;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// A random number generator (SplitMix64).
struct Random(u64);

impl Random {
    /// Returns a number from `low` to `high`, without the latter.
    fn range(&mut self, low: u64, high: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        low + (mixed ^ (mixed >> 31)) % (high - low)
    }
}

fn apply(state: &mut ClusterState, command: Command) -> Outcome<()> {
    match state.apply(state.epoch().0 + 1, command) {
        CommandOutcome::Refused { reason } => Err(Box::new(reason)),
        _ => Ok(()),
    }
}

/// Returns the inventory of a server with vLLM. Every fourth one has NVLink bridges between pairs instead of a switch.
fn inventory(node: u64) -> Outcome<NodeInventory> {
    let gpu = |index: u32| {
        GpuId::new(format!("GPU-{node:024}-{index:08}")).map(|id| InventoryGpu {
            id,
            name: "NVIDIA H100".to_owned(),
            traits: GpuTraits { kind: DeviceKind::Nvidia, features: [].into() },
            memory: Bytes(GPU_MEMORY),
            nvlink_group: if node % 4 == 3 { index / 2 } else { 0 },
            pcie_group: index / 4,
            is_partitioned: false,
        })
    };

    let engine = EngineProfile {
        name: "vllm".to_owned(),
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

    let gpus = (0..GPUS as u32).map(gpu).collect::<Result<_, _>>()?;
    Ok(NodeInventory {
        host_memory: None,
        host: format!("node-{node}"),
        gpus,
        engines: vec![engine],
        built_in_uses_gpus: false,
        labels: Default::default(),
    })
}

fn fleet(nodes: u64, regions: u64) -> Outcome<ClusterState> {
    let mut state = ClusterState::default();
    let cluster = ClusterId::new("bench")?;
    apply(&mut state, Command::Bootstrap { cluster, incarnation: Incarnation(1) })?;

    let region = Region::new("region-0")?;
    let grpc = "coordinator:1".to_owned();
    let raft = "coordinator:2".to_owned();
    let coordinator = Coordinator { region, grpc, raft, level: FEATURE_LEVEL };
    apply(&mut state, Command::RegisterCoordinator { id: CoordinatorId(1), coordinator })?;

    for node in 0..nodes {
        let join = Command::JoinNode {
            uuid: NodeUuid(u128::from(node)),
            region: Region::new(format!("region-{}", node % regions))?,
            advertise: format!("node-{node}:7400"),
            capacity: Capacity { gpus: 1, memory: Bytes(GPUS * GPU_MEMORY) },
        };

        apply(&mut state, join)?;
        apply(
            &mut state,
            Command::RegisterInventory { node: NodeId(node + 1), inventory: inventory(node)? },
        )?;
    }

    Ok(state)
}

/// Adds a model whose memory needs a drawn number of GPUs. Returns that number for each replica.
fn add_model(state: &mut ClusterState, random: &mut Random, most_replicas: u64) -> Outcome<Vec<u64>> {
    let number = state.models().len();
    let gpus = SIZES[usize::try_from(random.range(0, SIZES.len() as u64))?];
    let replicas = u32::try_from(random.range(1, most_replicas + 1))?;
    let spec = ModelSpec {
        layers: 80,
        context: 8192,
        sha256: format!("{number:064}"),
        size: Bytes(1 << 30),
        replicas,
        ..ModelSpec::fixture(
            ModelId::new(format!("model-{number}"))?,
            Bytes(gpus * GPU_MEMORY / 100 * random.range(50, 90)),
        )
    };
    apply(state, Command::AddVersion { spec, settings: Some(Box::default()) })?;
    Ok(vec![gpus; replicas as usize])
}

/// Returns the observations of a fleet whose shards are all ready.
fn observe(state: &ClusterState) -> PlacementInputs {
    let live = state.nodes().iter().filter(|(_, node)| node.health == NodeHealth::Live);
    let mut inputs =
        PlacementInputs { live: live.map(|(id, _)| *id).collect(), ..PlacementInputs::default() };
    for (id, replica) in state.replicas() {
        for shard in &replica.shards {
            let key = (Fence { replica: *id, generation: replica.generation }, shard.node);
            inputs.ready.insert(key.0);
            inputs
                .running_on
                .insert(key, shard.gpus.set.ids(&state.nodes()[&shard.node].inventory).cloned().collect());
        }
    }

    inputs
}

/// Plans and applies until nothing remains to be moved. Returns the milliseconds of the slowest plan.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
fn settle(state: &mut ClusterState) -> Outcome<f64> {
    let mut slowest = 0.0_f64;
    loop {
        let inputs = observe(state);
        let began = Instant::now();
        let planned = plan(state, &inputs);
        slowest = slowest.max(began.elapsed().as_secs_f64() * 1000.0);
        let Some(command) = planned.into_command() else { return Ok(slowest) };
        apply(state, command)?;
    }
}

/// Loses the nodes that `is_lost` selects and returns the milliseconds of the slowest plan that follows.
fn lose(state: &mut ClusterState, is_lost: impl Fn(u64) -> bool) -> Outcome<f64> {
    let lost = state.nodes().iter().filter(|(id, node)| node.health == NodeHealth::Live && is_lost(id.0));
    let lost: Vec<_> = lost.map(|(id, node)| (*id, node.health_since)).collect();
    for (node, expected) in lost {
        apply(state, Command::SetNodeHealth { node, health: NodeHealth::Lost, expected })?;
    }
    settle(state)
}

/// Returns the most GPUs that these replicas can use. Each size divides the next, so first fit in descending order is optimal.
fn optimum(mut replicas: Vec<u64>, nodes: u64) -> u64 {
    replicas.sort_unstable();
    let mut used = vec![0; nodes as usize];
    for size in replicas.into_iter().rev() {
        if let Some(node) = used.iter_mut().find(|used| **used + size <= GPUS) {
            *node += size;
        }
    }

    used.into_iter().sum()
}

/// Returns the most GPUs that can be used if the placed replicas stay, on any nodes. Sizes that divide each other always pack, so this is
/// the largest sum of missing replicas that the free GPUs can hold.
fn optimum_keeping(placed: &[u64], mut wanted: Vec<u64>, nodes: u64) -> u64 {
    for size in placed {
        if let Some(index) = wanted.iter().position(|other| other == size) {
            wanted.swap_remove(index);
        }
    }

    wanted.sort_unstable();
    let add = |used: u64, size: u64| if used + size <= nodes * GPUS { used + size } else { used };
    wanted.into_iter().rev().fold(placed.iter().sum(), add)
}

/// Returns the share of all GPUs that small fleets leave stranded, against the best packing and against the best one that stops no
/// replica. Models are added until they want every GPU.
fn stranded(places_each_model: bool) -> Outcome<[f64; 2]> {
    let mut stranded = 0;
    let mut by_layout = 0;
    let mut all = 0;
    for seed in 0..SMALL_FLEETS {
        let nodes = 2 + seed % 5;
        let mut state = fleet(nodes, 1)?;
        let random = &mut Random(seed);
        let mut wanted = Vec::new();
        while wanted.iter().sum::<u64>() < nodes * GPUS {
            wanted.extend(add_model(&mut state, random, 4)?);
            if places_each_model {
                settle(&mut state)?;
            }
        }

        settle(&mut state)?;
        let shards = state.replicas().values().flat_map(|replica| &replica.shards);
        let placed: Vec<u64> = shards.map(|shard| shard.gpus.set.count().into()).collect();
        let used: u64 = placed.iter().sum();
        by_layout += optimum_keeping(&placed, wanted.clone(), nodes) - used;
        stranded += optimum(wanted, nodes) - used;
        all += nodes * GPUS;
    }

    Ok([stranded, by_layout].map(|gpus| gpus as f64 / all as f64))
}

fn p99(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() * 99).div_ceil(100) - 1]
}

fn main() -> Outcome<ExitCode> {
    let output = std::env::args().nth(1).ok_or("usage: plan_bench RESULTS.json")?;
    let mut times = ["plan-cold-p99", "plan-steady-p99", "plan-node-lost-p99", "plan-region-lost-p99"]
        .map(|row| (row, Vec::new()));
    let empty = fleet(NODES, REGIONS)?;
    for seed in 0..FLEETS {
        let mut state = empty.clone();
        let random = &mut Random(seed);

        // The models want about 85 % of the GPUs, so that the loss of a region leaves too few.
        for _ in 0..MODELS {
            add_model(&mut state, random, 17)?;
        }

        let figures = [
            settle(&mut state)?,
            settle(&mut state)?,
            lose(&mut state, |node| node == 1 + seed % NODES)?,
            lose(&mut state, |node| node % REGIONS == seed % REGIONS)?,
        ];
        times.iter_mut().zip(figures).for_each(|((_, all), figure)| all.push(figure));
    }

    let times = times.map(|(row, values)| (row, p99(values)));
    let mut rows = Vec::new();
    for (row, value) in &times {
        println!("{row:22} {value:7.1} ms   bar {BAR} ms   goal {GOAL} ms");
        rows.push(format!("{{\"row\":\"{row}\",\"ms\":{value:.2}}}"));
    }

    let [at_once, _] = stranded(false)?;
    let [one_by_one, by_layout] = stranded(true)?;
    for (row, share) in [
        ("stranded-at-once", at_once),
        ("stranded-one-by-one", one_by_one),
        ("stranded-by-layout", by_layout),
    ] {
        println!("{row:22} {:7.2} %    goal 2 %", 100.0 * share);
        rows.push(format!("{{\"row\":\"{row}\",\"share\":{share:.5}}}"));
    }

    #[expect(clippy::disallowed_methods, reason = "a benchmark writes its result to the real disk")]
    std::fs::write(output, format!("[{}]\n", rows.join(",")))?;
    let missed = times.iter().any(|(_, value)| *value > BAR);
    Ok(ExitCode::from(u8::from(missed)))
}
