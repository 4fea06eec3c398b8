//! The watch stream of a node's desired state: sent immediately and after every change, as long as there is a quorum.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use helixflow_model::{ModelSpec, NodeId, SchedulingState, ShardAssignment, WeightsId};
use helixflow_policy::failover::report_targets;
use helixflow_policy::state::{ClusterState, ModelKey, ReplicaPool};
use helixflow_proto::convert::model_to_wire;
use helixflow_proto::v1::{
    AdapterTrial, Assignment, CheckedVersion, EnginePeers, NodePart, OrderedRestart, PowerShare, RankNode,
    ShardAdapter, StandbyOrders,
};
use helixflow_raft::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_stream::wrappers::WatchStream;

/// A coordinator that has known of no quorum for this long sends its nodes to another one, which may have newer orders for
/// them. An election takes less.
const QUORUM_LEASE: Duration = Duration::from_secs(3);

/// Waits until this coordinator has known of no quorum for a whole lease.
pub(super) async fn quorum_lost(raft: &Handle) {
    while let Some(left) = raft.status().quorum_age.and_then(|age| QUORUM_LEASE.checked_sub(age)) {
        // Never zero, so that other tasks run.
        sleep(left.max(Duration::from_millis(1))).await;
    }
}

/// Returns the node's desired state, again whenever it differs from the last one sent.
///
/// The stream ends when the node's record is removed or overwritten, as by a clone. The node then joins again, and learns why.
pub(super) fn desired_states(
    state: watch::Receiver<Arc<ClusterState>>,
    node: NodeId,
) -> impl Stream<Item = NodePart> + Send {
    let mut sent: Option<NodePart> = None;
    let record = move |state: &ClusterState| {
        state.nodes().get(&node).map(|node| (node.advertise.clone(), Arc::clone(&node.inventory)))
    };

    let registered = record(&state.borrow());
    let is_registered = move |state: &Arc<ClusterState>| std::future::ready(record(state) == registered);
    WatchStream::new(state).take_while(is_registered).filter_map(move |state| {
        let desired = desired_state(&state, node, |_| {});
        let has_changed = sent.as_ref().is_none_or(|sent| differs(sent, &desired));
        let complete = has_changed.then(|| {
            sent = Some(desired);
            desired_state(&state, node, |shard| add_sources(&state, node, shard))
        });
        std::future::ready(complete)
    })
}

/// Whether the node would act differently. Epochs do not count: they rise with every log entry.
fn differs(sent: &NodePart, now: &NodePart) -> bool {
    let without_epochs = |desired: &NodePart| {
        let strip = |a: &Assignment| Assignment { epoch: 0, ..a.clone() };
        let assignments: Vec<_> = desired.assignments.iter().map(strip).collect();
        (desired.incarnation, assignments, desired.coordinators.clone(), desired.draining)
    };
    without_epochs(sent) != without_epochs(now)
        || sent.standby != now.standby
        || sent.power_share != now.power_share
        || sent.priorities != now.priorities
        || sent.unknown != now.unknown
        || sent.distant_coordinators != now.distant_coordinators
}

fn adapter_trials(state: &ClusterState, node: NodeId) -> Vec<AdapterTrial> {
    let replicas = state.replicas().iter().take_while(|_| !state.adapters().is_empty());
    let trials = replicas.filter(|(_, replica)| replica.head() == Some(node)).map(|(id, replica)| {
        let adapters = state.adapter_trials(&replica.model).into_iter();
        AdapterTrial {
            replica: id.0,
            adapters: adapters.map(|adapter| ShardAdapter::new(&adapter.name, &adapter.weights)).collect(),
        }
    });
    trials.filter(|trial| !trial.adapters.is_empty()).collect()
}

fn engine_peers(state: &ClusterState, node: NodeId) -> Vec<EnginePeers> {
    let to_wire = |id: NodeId| {
        let peer = state.nodes().get(&id)?;
        Some(RankNode { node: id.0, address: peer.advertise.clone(), uuid: peer.uuid.to_string() })
    };

    let own = state.replicas().iter().filter(|(_, replica)| replica.runs_on(node));
    let peers = own.map(|(id, replica)| EnginePeers {
        replica: id.0,
        nodes: state.cache_peers(node, replica).into_iter().filter_map(to_wire).collect(),
    });
    peers.filter(|peers| !peers.nodes.is_empty()).collect()
}

/// Returns the versions for which a node checks its engine.
fn checked_versions(state: &ClusterState, node: NodeId) -> Vec<CheckedVersion> {
    let Some(node) = state.nodes().get(&node) else { return Vec::new() };

    let to_order = |pool: ReplicaPool<'_>| {
        // One file tells the format of the weights, and a new number of replicas must not repeat the check.
        let files = &pool.spec.files;
        let weights = files.iter().find(|file| file.path.ends_with(".safetensors")).or(files.first());
        let spec =
            ModelSpec { files: weights.cloned().into_iter().collect(), replicas: 0, ..pool.spec.clone() };

        let (model, details) = model_to_wire(spec);
        let check = state.version_settings(pool.key).engine_check.clone().unwrap_or_default();
        CheckedVersion {
            model: Some(model),
            details,
            classes: check.classes,
            skips_objections: check.skips_objections,
        }
    };

    state.checked_pools().filter(|pool| state.is_checked_by(*pool, node)).map(to_order).collect()
}

/// Returns the shards that a node is to run, each completed by `complete`, and the coordinators that it reports to.
fn desired_state(state: &ClusterState, node: NodeId, complete: impl Fn(&mut ShardAssignment)) -> NodePart {
    let completed = |mut assignment| {
        complete(&mut assignment);
        to_wire(state, assignment)
    };

    let prefetches = state.prefetches(node).into_iter().filter_map(|key| state.prefetch_assignment(key));
    let standby = StandbyOrders {
        deployed_weights: state
            .models()
            .values()
            .chain(state.unknown_replicas().iter().map(|replica| &replica.spec))
            .map(WeightsId::of)
            .chain(state.adapters().values().map(|adapter| adapter.weights.id()))
            .map(|weights| weights.0)
            .collect(),
        may_sleep: state
            .may_sleep(node)
            .into_iter()
            .map(|(model, version)| (model.to_string(), version))
            .collect(),
        prefetches: prefetches.filter_map(completed).collect(),
        adapter_trials: adapter_trials(state, node),
        kv_cache_quotas: state.disk_tier_quotas(node),
        restarts: state
            .restarted_on(node)
            .map(|(replica, clears_cache)| OrderedRestart { replica: replica.0, clears_cache })
            .collect(),
        checked_versions: checked_versions(state, node),
        deployed_images: state.deployed_images().into_iter().map(str::to_owned).collect(),
        has_engine_checks: true,
        engine_peers: engine_peers(state, node),
    };

    let assignments = state.assignments(node);
    let priorities = assignments.iter().map(|shard| (shard.fence.replica.0, state.priority(&shard.model)));
    let unknown = state.unknown_replicas().iter().filter(|replica| replica.runs_on(node));

    let coordinators = coordinators(state, node);
    let addresses = state.coordinators().values().map(|coordinator| &coordinator.grpc);
    let distant_coordinators = addresses.filter(|address| !coordinators.contains(address)).cloned().collect();

    NodePart {
        unknown: unknown.map(|replica| replica.fence.into()).collect(),
        distant_coordinators,
        standby: Some(standby),
        power_share: state
            .power()
            .shares
            .get(&node)
            .map(|share| PowerShare { watts: share.watts, epoch: share.epoch.0 }),
        priorities: priorities.filter(|(_, priority)| *priority != 0).collect(),
        epoch: state.epoch().0,
        incarnation: state.identity().map_or(0, |identity| identity.incarnation.0),
        assignments: assignments.into_iter().filter_map(completed).collect(),
        coordinators,
        draining: state.node_setting(node) == SchedulingState::Draining,
    }
}

fn add_sources(state: &ClusterState, node: NodeId, shard: &mut ShardAssignment) {
    state.add_file(node, shard);
    state.add_neighbours(node, shard);
}

/// Returns the order with which a node downloads the weights of a version.
pub(crate) fn prefetch_order(state: &ClusterState, node: NodeId, key: &ModelKey) -> Option<Assignment> {
    let mut assignment = state.prefetch_assignment(key)?;
    add_sources(state, node, &mut assignment);
    to_wire(state, assignment)
}

/// Returns the addresses that the node reports to.
fn coordinators(state: &ClusterState, node: NodeId) -> Vec<String> {
    let region = state.nodes().get(&node).map(|node| &node.region);
    region
        .into_iter()
        .flat_map(|region| report_targets(state, region))
        .map(|coordinator| coordinator.grpc.clone())
        .collect()
}

/// Returns an assignment with the spec of its model; `None` if the model has been removed.
fn to_wire(state: &ClusterState, assignment: ShardAssignment) -> Option<Assignment> {
    let ShardAssignment {
        fence,
        epoch,
        model,
        version,
        layers,
        peers,
        peer_uuids,
        chunks,
        holders,
        regions,
        gpus,
        gpu_share,
        group,
    } = assignment;
    let mut spec = state.pool(&ModelKey { id: model, version })?.spec.clone();

    if let Some(tiers) = &mut spec.launch.kv_cache {
        tiers.host = tiers.host.or_else(|| state.host_tier(fence.replica));
    }
    let (model, details) = model_to_wire(spec);
    Some(Assignment {
        fence: Some(fence.into()),
        epoch: epoch.0,
        model: Some(model),
        details,
        first_layer: layers.first,
        end_layer: layers.end,
        peers,
        peer_uuids,
        chunks: chunks.into_iter().map(Into::into).collect(),
        holders,
        regions: regions.iter().map(ToString::to_string).collect(),
        gpus: gpus.iter().map(ToString::to_string).collect(),
        gpu_share_permille: gpu_share.0.into(),
        group: group.map(Into::into),
    })
}
