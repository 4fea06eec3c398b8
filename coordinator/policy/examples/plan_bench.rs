//! Placement benchmark (`make bench-placement`): the planning time for a thousand heterogeneous nodes, and the gap between
//! the plan and the upper bound of what could be placed.
//!
//! ```text
//! plan_bench RESULTS.json
//! plan-cold-p99          the first plan for all models
//! plan-node-lost-p99     the plan after the loss of one node
//! plan-region-lost-p99   the plan after the loss of a fifth of all nodes
//! bound-gap              the memory that an overloaded fleet leaves unused, beside the maximum flow from models to nodes
//! ```
#![expect(clippy::print_stdout, reason = "the result of a benchmark")]

use std::collections::{BTreeSet, VecDeque};
use std::error::Error;
use std::process::ExitCode;
use std::time::Instant;

use helixflow_model::{Bytes, ClusterId, Incarnation, ModelId, ModelSpec, NodeId, Region, Requirements};
use helixflow_policy::placement::{PlacementInputs, PlacementPlan, plan};
use helixflow_policy::state::{Capacity, ClusterState, Command, CommandOutcome, NodeHealth, NodeUuid};

const NODES: u64 = 1000;
const REGIONS: u64 = 5;
const MODELS: u64 = 100;
/// The number of fleets, each with one plan for a row.
const FLEETS: u64 = 200;
/// The number of overloaded fleets whose bound is computed.
const OVERLOADED: u64 = 10;
/// Memory of the nodes in GiB: one card of each kind, and servers with several.
const NODE_SIZES: [u64; 6] = [24, 48, 80, 141, 320, 640];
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

/// Returns a fleet whose models want `load` times a number of replicas that leaves some memory free.
fn fleet(seed: u64, load: u64) -> Outcome<ClusterState> {
    let (mut state, random) = (ClusterState::default(), &mut Random(seed));
    let cluster = ClusterId::new("bench")?;
    apply(&mut state, Command::Bootstrap { cluster, incarnation: Incarnation(1) })?;
    for node in 0..NODES {
        let size = NODE_SIZES[usize::try_from(random.range(0, NODE_SIZES.len() as u64))?];
        let join = Command::JoinNode {
            uuid: NodeUuid(u128::from(node)),
            region: Region::new(format!("region-{}", node % REGIONS))?,
            advertise: format!("node-{node}:7400"),
            capacity: Capacity { gpus: 1, memory: Bytes(size << 30) },
        };
        apply(&mut state, join)?;
    }
    for model in 0..MODELS {
        let spec = ModelSpec {
            id: ModelId::new(format!("model-{model}"))?,
            version: "1".to_owned(),
            architecture: "llama".parse()?,
            layers: 80,
            context: 8192,
            memory: Bytes(random.range(4, 160) << 30),
            sha256: format!("{model:064}"),
            size: Bytes(1 << 30),
            sources: Vec::new(),
            replicas: u32::try_from(load * random.range(1, 30))?,
            requires: Requirements::default(),
            profile: None,
            files: Vec::new(),
            quantization: None,
            aliases: [].into(),
        };
        apply(&mut state, Command::AddVersion { spec, settings: Some(Box::default()) })?;
    }
    Ok(state)
}

/// Plans and applies until nothing remains to be moved. Returns the milliseconds of the first plan.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
fn settle(state: &mut ClusterState) -> Outcome<f64> {
    let is_live = |(id, node): (&NodeId, &_)| is_live(node).then_some(*id);
    let live: BTreeSet<NodeId> = state.nodes().iter().filter_map(is_live).collect();
    let inputs = PlacementInputs { live, ..PlacementInputs::default() };
    let mut first = None;
    loop {
        let began = Instant::now();
        let planned: PlacementPlan = plan(state, &inputs);
        first.get_or_insert(began.elapsed().as_secs_f64() * 1000.0);
        let Some(command) = planned.into_command() else { return Ok(first.unwrap_or_default()) };
        apply(state, command)?;
    }
}

fn is_live(node: &helixflow_policy::state::Node) -> bool {
    node.health == NodeHealth::Live
}

/// Loses the nodes that `is_lost` selects and returns the milliseconds of the next plan.
fn lose(state: &mut ClusterState, is_lost: impl Fn(u64) -> bool) -> Outcome<f64> {
    let lost: Vec<_> = state.nodes().iter().filter(|(id, node)| is_live(node) && is_lost(id.0)).collect();
    let lost: Vec<_> = lost.into_iter().map(|(id, node)| (*id, node.health_since)).collect();
    for (node, expected) in lost {
        apply(state, Command::SetNodeHealth { node, health: NodeHealth::Lost, expected })?;
    }
    settle(state)
}

/// Returns the share of the memory that could be placed at most but is not.
fn bound_gap(state: &ClusterState) -> f64 {
    let placed: u64 = state.committed().values().map(|memory| memory.0 >> 20).sum();
    let bound = MaximumFlow::of(state).run();
    1.0 - placed as f64 / bound as f64
}

/// A flow of memory in MiB from the models to the nodes: a model gives a node at most one replica.
struct MaximumFlow {
    /// For each vertex its edges: target, remaining capacity, index of the reverse edge.
    edges: Vec<Vec<(usize, u64, usize)>>,
}

impl MaximumFlow {
    fn of(state: &ClusterState) -> Self {
        let (models, nodes) = (state.models().len(), state.nodes().iter().count());
        let (source, sink) = (models + nodes, models + nodes + 1);
        let mut flow = Self { edges: vec![Vec::new(); sink + 1] };
        for (model, spec) in state.models().values().enumerate() {
            let memory = spec.memory.0 >> 20;
            flow.connect(source, model, memory * u64::from(spec.replicas));
            (0..nodes).for_each(|node| flow.connect(model, models + node, memory));
        }
        for (node, (_, known)) in state.nodes().iter().enumerate() {
            flow.connect(models + node, sink, known.capacity.memory.0 >> 20);
        }
        flow
    }

    fn connect(&mut self, from: usize, to: usize, capacity: u64) {
        let (forward, backward) = (self.edges[from].len(), self.edges[to].len());
        self.edges[from].push((to, capacity, backward));
        self.edges[to].push((from, 0, forward));
    }

    /// Dinic's algorithm: fills the shortest paths, all of one length at a time.
    fn run(mut self) -> u64 {
        let (source, sink) = (self.edges.len() - 2, self.edges.len() - 1);
        let mut total = 0;
        loop {
            let distances = self.distances(source);
            if distances[sink] == usize::MAX {
                return total;
            }
            let mut next = vec![0; self.edges.len()];
            while let added @ 1.. = self.fill(source, sink, u64::MAX, &distances, &mut next) {
                total += added;
            }
        }
    }

    fn distances(&self, source: usize) -> Vec<usize> {
        let mut distances = vec![usize::MAX; self.edges.len()];
        distances[source] = 0;
        let mut open = VecDeque::from([source]);
        while let Some(vertex) = open.pop_front() {
            for &(to, capacity, _) in &self.edges[vertex] {
                if capacity > 0 && distances[to] == usize::MAX {
                    distances[to] = distances[vertex] + 1;
                    open.push_back(to);
                }
            }
        }
        distances
    }

    fn fill(&mut self, from: usize, sink: usize, most: u64, distances: &[usize], next: &mut [usize]) -> u64 {
        if from == sink {
            return most;
        }
        while let Some(&(to, capacity, reverse)) = self.edges[from].get(next[from]) {
            if capacity > 0 && distances[to] == distances[from] + 1 {
                let added = self.fill(to, sink, most.min(capacity), distances, next);
                if added > 0 {
                    self.edges[from][next[from]].1 -= added;
                    self.edges[to][reverse].1 += added;
                    return added;
                }
            }
            next[from] += 1;
        }
        0
    }
}

fn p99(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() * 99).div_ceil(100) - 1]
}

fn main() -> Outcome<ExitCode> {
    let output = std::env::args().nth(1).ok_or("usage: plan_bench RESULTS.json")?;
    let (mut cold, mut node_lost, mut region_lost) = (Vec::new(), Vec::new(), Vec::new());
    for seed in 0..FLEETS {
        let mut state = fleet(seed, 1)?;
        cold.push(settle(&mut state)?);
        node_lost.push(lose(&mut state, |node| node == 1 + seed % NODES)?);
        region_lost.push(lose(&mut state, |node| node % REGIONS == seed % REGIONS)?);
    }
    let mut gap = 0.0;
    for seed in 0..OVERLOADED {
        let mut state = fleet(seed, 3)?;
        settle(&mut state)?;
        gap += bound_gap(&state) / OVERLOADED as f64;
    }
    let times =
        [("plan-cold-p99", cold), ("plan-node-lost-p99", node_lost), ("plan-region-lost-p99", region_lost)];
    let times = times.map(|(row, values)| (row, p99(values)));
    for (row, value) in &times {
        println!("{row:22} {value:7.1} ms   bar {BAR} ms   goal {GOAL} ms");
    }
    println!("{:22} {:7.2} %    goal 2 %", "bound-gap", 100.0 * gap);
    let mut rows: Vec<String> =
        times.iter().map(|(row, value)| format!("{{\"row\":\"{row}\",\"ms\":{value:.2}}}")).collect();
    rows.push(format!("{{\"row\":\"bound-gap\",\"share\":{gap:.5}}}"));
    #[expect(clippy::disallowed_methods, reason = "a benchmark writes its result to the real disk")]
    std::fs::write(output, format!("[{}]\n", rows.join(",")))?;
    let missed = times.iter().any(|(_, value)| *value > BAR);
    Ok(ExitCode::from(u8::from(missed)))
}
