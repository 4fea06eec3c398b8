//! Node failure detector (the judge): turns leases into health changes.

use std::{cmp::Reverse, time::Duration};

use helixflow_model::{Backoff, Epoch, NodeId};

use super::{HealthScope, Lease, Leases};
use crate::state::{ClusterState, Command, Node, NodeHealth};

/// A lost node that has reported without a gap for this long is live again: long enough that a node in a crash loop does
/// not count as recovered.
const STEADY: Backoff = Backoff { first: Duration::from_secs(5), longest: Duration::from_secs(320) };
/// If the fault is more likely in this coordinator than in the nodes, none is lost before this time or a longer lease.
const DOUBTFUL_LEASE: Duration = Duration::from_secs(30);
/// If a judge no longer hears from more than this share of its live nodes, in percent, the fault is more likely its own.
const MAX_SILENT_PERCENT: usize = 30;
/// The maximum number of health changes in one round. The loss of a region with dozens of nodes is recorded within seconds,
/// while a faulty judge is slow enough to be stopped.
pub const MAX_CHANGES: usize = 16;

/// A change of health.
struct Change {
    node: NodeId,
    health: NodeHealth,
    expected: Epoch,
}

/// Returns the health changes to propose now: first recoveries, then losses, the longest silence first.
///
/// Only nodes in the judge's scope count. A node is lost after a lease without reports, if the judge has been
/// listening for as long. It is live again after a time of steady reports, which grows with each recent recovery.
/// Neither time counts from before the last recorded change of the node's health, which another judge may have made. A node that
/// any coordinator hears is not lost. If no node reports at all, or if many are silent and no other coordinator can tell of them, the
/// judge may be cut off itself and waits longer.
/// While it is [cut off](Leases::since_cut_off), and for a lease afterwards, it declares no node lost. At most
/// [`MAX_CHANGES`] changes are returned at once; the next round returns the others.
pub fn judge(
    state: &ClusterState,
    leases: &Leases,
    lease: Duration,
    scope: &HealthScope<'_>,
) -> Vec<Command> {
    let mut changes = recovered(state, leases, lease, scope);
    changes.extend(lost(state, leases, lease, scope));
    changes.truncate(MAX_CHANGES);
    changes
        .into_iter()
        .map(|Change { node, health, expected }| Command::SetNodeHealth { node, health, expected })
        .collect()
}

fn recovered(state: &ClusterState, leases: &Leases, lease: Duration, scope: &HealthScope<'_>) -> Vec<Change> {
    let has_recovered = |node: NodeId| {
        let health = leases.health_of(node);
        let required = STEADY.pause(health.recoveries.saturating_add(1));
        let is_steady = |node: &Lease| node.silent < lease && node.steady.min(health.unchanged) >= required;
        leases.nodes.get(&node).is_some_and(is_steady)
    };

    with_health(state, NodeHealth::Lost, scope)
        .filter(|(node, _)| has_recovered(*node))
        .map(|(node, expected)| Change { node, health: NodeHealth::Live, expected })
        .collect()
}

/// Returns the nodes about which a judge asks other coordinators before it declares any lost: only the link to it may have failed.
///
/// Their leases end one after the other, since each reports at its own time. So those with half of it behind them count as silent too.
pub fn doubtful(
    state: &ClusterState,
    leases: &Leases,
    lease: Duration,
    scope: &HealthScope<'_>,
) -> Vec<NodeId> {
    if silent(state, leases, lease, scope).next().is_none() {
        return Vec::new();
    }

    silent(state, leases, lease / 2, scope).map(|(_, node, _)| node).collect()
}

/// Whether all nodes or several have fallen silent at the same time. Most of them are probably sound then, and the fault is the judge's own.
pub fn are_many_silent(
    state: &ClusterState,
    leases: &Leases,
    lease: Duration,
    scope: &HealthScope<'_>,
) -> bool {
    let live = with_health(state, NodeHealth::Live, scope).count();
    let silent = silent(state, leases, lease / 2, scope).count();

    silent == live || (silent > 1 && silent * 100 > live * MAX_SILENT_PERCENT)
}

fn lost(state: &ClusterState, leases: &Leases, lease: Duration, scope: &HealthScope<'_>) -> Vec<Change> {
    // The write would take effect as soon as the partition ends, while the nodes are still connecting again, one after the other.
    if leases.since_cut_off.is_some_and(|since| since < lease) {
        return Vec::new();
    }

    let is_in_scope = |id: &NodeId| state.nodes().get(id).is_some_and(|node| scope.includes(&node.region));
    let are_all_silent = !leases.live(lease).iter().any(is_in_scope);
    let doubtful_lease = DOUBTFUL_LEASE.max(lease);
    let limit = if are_all_silent { doubtful_lease } else { lease };

    // One machine that dies often takes the only other witness with it, so only the silence of many needs a second opinion.
    let needs_witness = leases.elsewhere.is_some() && are_many_silent(state, leases, lease, scope);
    let is_lost = |silence: Duration, node: NodeId| match leases
        .elsewhere
        .as_ref()
        .and_then(|elsewhere| elsewhere.get(&node))
    {
        Some(silence_elsewhere) => silence.min(*silence_elsewhere) >= limit,
        None if needs_witness => silence >= doubtful_lease,
        None => silence >= limit,
    };

    let silent = silent(state, leases, lease, scope);
    let mut lost: Vec<_> = silent.filter(|(silence, node, _)| is_lost(silence.0, *node)).collect();
    lost.sort_unstable();
    lost.into_iter().map(|(_, node, expected)| Change { node, health: NodeHealth::Lost, expected }).collect()
}

/// The live nodes that have been silent for at least this long, with the time for which they have.
fn silent<'a>(
    state: &'a ClusterState,
    leases: &'a Leases,
    limit: Duration,
    scope: &'a HealthScope<'_>,
) -> impl Iterator<Item = (Reverse<Duration>, NodeId, Epoch)> + 'a {
    let silence = |node| leases.silence(node).min(leases.observed_for).min(leases.health_of(node).unchanged);
    with_health(state, NodeHealth::Live, scope)
        .map(move |(node, since)| (Reverse(silence(node)), node, since))
        .filter(move |(silence, ..)| silence.0 >= limit)
}

fn with_health<'a>(
    state: &'a ClusterState,
    health: NodeHealth,
    scope: &'a HealthScope<'_>,
) -> impl Iterator<Item = (NodeId, Epoch)> + 'a {
    let is_match = move |(_, node): &(&NodeId, &Node)| node.health == health && scope.includes(&node.region);
    state.nodes().iter().filter(is_match).map(|(id, node)| (*id, node.health_since))
}
