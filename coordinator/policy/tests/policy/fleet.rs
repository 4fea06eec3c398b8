//! Shared builders for the routing tests: a model with a replica on each node, the nodes' reports, and picks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use helixflow_model::{LoadReport, NodeId, NodeReport, ReplicaId, ShardPhase, ShardReport};
use helixflow_policy::{
    routing::{InFlight, NoReplica, PickContext, RoutingTable, TimedReport, pick},
    state::ClusterState,
};

use crate::support::{add_version, apply, apply_move, cluster, model, place, region, spec, whole};

/// A state with a replica of model `m` on a node in each of these regions: replica n is on node n.
pub(crate) fn served(regions: &[&str]) -> ClusterState {
    let nodes: Vec<_> = regions.iter().map(|region| (*region, 10)).collect();
    let mut state = cluster(&nodes);
    apply(&mut state, add_version(spec("m", 5, 3)));
    for (node, _) in (1..).zip(regions) {
        apply_move(&mut state, place("m", whole(node)));
    }

    state
}

/// The report of node n with replica n in this phase and without load.
pub(crate) fn report_with_phase(state: &ClusterState, node: u64, phase: ShardPhase) -> TimedReport {
    let replica = ShardReport {
        epoch: state.epoch(),
        phase,
        load: LoadReport { millitokens_per_second: 100_000, ..LoadReport::default() },
        ..ShardReport::fixture(model("m"), ReplicaId(node))
    };

    let registered = &state.nodes()[&NodeId(node)];
    let report = NodeReport {
        advertise: registered.advertise.clone(),
        replicas: vec![replica],
        ..NodeReport::fixture(NodeId(node), registered.region.clone())
    };
    TimedReport { report: Arc::new(report), age: Duration::from_millis(250) }
}

/// The reports of all nodes, each with a ready replica.
pub(crate) fn all_ready(state: &ClusterState) -> BTreeMap<NodeId, TimedReport> {
    state.nodes().keys().map(|node| (*node, report_with_phase(state, node.0, ShardPhase::Ready))).collect()
}

pub(crate) fn load_of(reports: &mut BTreeMap<NodeId, TimedReport>, node: u64) -> &mut LoadReport {
    &mut replica_of(reports, node).load
}

pub(crate) fn replica_of(reports: &mut BTreeMap<NodeId, TimedReport>, node: u64) -> &mut ShardReport {
    &mut Arc::make_mut(&mut reports.get_mut(&NodeId(node)).unwrap().report).replicas[0]
}

pub(crate) fn picked(table: &RoutingTable, from: &str, random: u64) -> Result<u64, NoReplica> {
    let region = region(from);
    let context = PickContext::new(&region, random);
    pick(table, &model("m"), None, &context, |_| InFlight::default())
        .map(|pick| pick.candidate.fence.replica.0)
}

/// Uniform 64-bit numbers, the same in each run (SplitMix64, Steele and others 2014).
pub(crate) fn numbers() -> impl Iterator<Item = u64> {
    (1_u64..).map(|n| {
        let mut z = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    })
}

/// The number of times that each replica is picked in 3,000 picks.
pub(crate) fn shares(table: &RoutingTable, from: &str) -> BTreeMap<u64, u32> {
    let mut shares = BTreeMap::new();
    for random in numbers().take(3000) {
        *shares.entry(picked(table, from, random).unwrap()).or_default() += 1;
    }
    shares
}

/// The table as the gateway builds it.
pub(crate) fn table(state: &ClusterState, reports: &BTreeMap<NodeId, TimedReport>) -> RoutingTable {
    RoutingTable::build(state, reports, |_, _| 0)
}
