//! Cluster warnings for admins, each with its remedy.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::{Bytes, CoordinatorId};
use helixflow_policy::failover::{Advice, quorum_risk};
use helixflow_policy::routing::cache_advice;
use helixflow_policy::state::{ClusterState, NodeHealth, StartStatus};
use helixflow_policy::validation::{Problem, problems};
use helixflow_proto::v1::CoordinatorStorage;
use helixflow_raft::RaftStatus;
use tokio::time::Instant;

/// Without a quorum for this long, the majority is missing: many times the duration of an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Less free space is a warning: well above the 128 MiB at which records stop, and the same as in the alert.
const LOW_DISK_BYTES: u64 = 512 << 20;
/// The most nodes or deployments that are listed for one kind of problem.
const MAX_LISTED: usize = 16;

/// Returns all warnings, as far as this coordinator knows.
pub(super) fn warnings(state: &ClusterState, raft: &RaftStatus, advice: Option<Advice>) -> Vec<String> {
    let regions = raft.voters.iter().filter_map(|id| state.coordinators().get(id));
    let fragile = quorum_risk(regions.map(|coordinator| coordinator.region.clone()));
    let fragile = fragile.map(|fragile| fragile.to_string());
    let advice = advice.map(|advice| advice.to_string());
    let rollbacks = state.deployments().iter().map(|(name, deployment)| {
        let reason = deployment.rollback_reason.as_ref()?;
        Some(format!("{name} was rolled back, because {reason}; correct the deployment and apply it again"))
    });

    let regressions = state.deployments().iter().map(|(name, deployment)| {
        let regression = deployment.findings.regression.as_ref()?;
        Some(format!(
            "{name} {regression}; `helixflow model rollback {name}` returns to that version, and applying it again dismisses this"
        ))
    });

    let failures = state.deployments().iter().map(|(name, deployment)| {
        let StartStatus::Failed(error) = &deployment.start else { return None };
        // While a replica is placed, the status shows its error.
        let is_placed = state.replicas().values().any(|replica| replica.model.id == *name);
        (!is_placed).then(|| format!("{name} has not been ready since it failed {error}"))
    });

    let adapters = state.adapters().values().filter_map(|adapter| {
        Some(format!("the adapter {} cannot be loaded {}", adapter.name, adapter.health.failure.as_ref()?))
    });

    let invalid = problems(state).into_iter().take(MAX_LISTED);
    let invalid = invalid
        .map(|Problem { name, setting, .. }| Some(format!("the deployment {name} is invalid: {setting}")));
    [missing_quorum(raft), even_voters(raft), fragile, advice]
        .into_iter()
        .chain(rollbacks)
        .chain(regressions)
        .chain(failures)
        .chain(invalid)
        .flatten()
        .chain(adapters.take(MAX_LISTED))
        .collect()
}

/// Warns of coordinators whose disks are nearly full or fail.
pub(super) fn storage_warnings(
    storage: &BTreeMap<CoordinatorId, CoordinatorStorage>,
) -> impl Iterator<Item = String> {
    storage.iter().flat_map(|(id, storage)| {
        let low = storage.disk_free_bytes.filter(|free| *free < LOW_DISK_BYTES).map(|free| {
            format!("{id} has only {} of free disk space: free some, or it will stop recording usage and refuse writes", Bytes(free))
        });
        let stalled = storage.records_stalled.then(|| {
            format!("{id} cannot write its usage and audit records, and loses them if it restarts: check its disk")
        });
        low.into_iter().chain(stalled)
    })
}

/// Warns of nodes that are unreachable, duplicated or short of disk space, and of caches that are too small.
pub(super) fn node_warnings(state: &ClusterState, reports: &NodeReports, now: Instant) -> Vec<String> {
    let duplicates = reports.duplicates(now).map(|duplicate| duplicate.to_string());
    let full = reports.iter().filter(|(id, _)| !state.is_node_lost(*id)).filter_map(|(id, received)| {
        let free = received.report.process.disk_free_bytes.filter(|free| *free < LOW_DISK_BYTES)?;
        Some(format!(
            "{id} has only {} of free disk space: free some, or it will be unable to start and stop replicas",
            Bytes(free)
        ))
    });

    let shards = reports.iter().flat_map(|(_, received)| &received.report.replicas);
    let caches = cache_advice(shards.filter(|shard| state.replicas().contains_key(&shard.fence.replica)));
    let listed = duplicates.take(MAX_LISTED).chain(full.take(MAX_LISTED)).chain(caches.take(MAX_LISTED));
    unreachable_nodes(state, reports).into_iter().chain(listed).collect()
}

/// Warns of live nodes that nobody can connect to.
fn unreachable_nodes(state: &ClusterState, reports: &NodeReports) -> Option<String> {
    let unreachable = reports.unreachable();
    let live = unreachable.iter().filter_map(|id| Some((id, state.nodes().get(id)?)));
    let mut live = live.filter(|(_, node)| node.health == NodeHealth::Live);
    let (id, node) = live.next()?;

    let others = match live.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!(
        "cannot connect to {id} at {}{others}, so it gets no replicas: correct grpc.advertise in its configuration",
        node.advertise
    ))
}

/// Warns when there is no group, or when it cannot write.
fn missing_quorum(raft: &RaftStatus) -> Option<String> {
    if raft.misdirected_message.is_some() {
        return raft.misdirected_message.clone();
    }

    if raft.members.is_empty() {
        return Some(
            "this coordinator belongs to no cluster yet: make one with helixflow cluster bootstrap, or add it to one with \
             helixflow coordinator add"
                .to_owned(),
        );
    }

    let voters = raft.voters.len();
    let needed = voters / 2 + 1;
    let since = match raft.quorum_age {
        Some(age) if age < QUORUM_TIMEOUT => return None,
        Some(age) => format!("for {} s", age.as_secs()),
        None => "since it started".to_owned(),
    };

    Some(format!(
        "this coordinator has had no contact with a majority ({needed} of {voters} voters) {since}, so nothing can be written: \
         start the missing ones; use helixflow coordinator recover only if they are lost for good"
    ))
}

/// Warns of an even number of voters: one of them adds no fault tolerance.
fn even_voters(raft: &RaftStatus) -> Option<String> {
    let voters = raft.voters.len();
    let survives = (voters / 2).saturating_sub(1);
    (voters > 0 && voters.is_multiple_of(2)).then(|| {
        format!(
            "{voters} voters tolerate the loss of {survives}, no more than {} would: add one, or remove one",
            voters - 1
        )
    })
}
