//! Invariants of replicas: every layer once (in a group, once on each node), each node once, existing models and nodes, supported GPUs that are not
//! overcommitted, allocated ids.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{LayerRange, NodeId, NodeInventory, ReplicaId};

use super::{Violation, invalid_epoch, over_limit, unallocated_id};
use crate::state::{ClusterState, MAX_LAYERS, MAX_SHARDS, Replica, Shard};

pub(super) fn check(state: &ClusterState, violations: &mut Vec<Violation>) {
    for (id, replica) in &state.replicas {
        let problems = [
            identity(state, *id, replica),
            shards(state, replica),
            layers(state, replica),
            gpus(state, replica),
            regions(state, replica),
        ];
        violations.extend(problems.into_iter().flatten().map(|problem| Violation::of(id, problem)));
    }

    check_claims(state, violations);
}

fn check_claims(state: &ClusterState, violations: &mut Vec<Violation>) {
    let mut claimed: BTreeMap<(NodeId, usize), u32> = BTreeMap::new();
    for Shard { node, gpus, .. } in state.replicas.values().flat_map(|replica| &replica.shards) {
        for index in (0..NodeInventory::MAX_GPUS).filter(|index| gpus.set.contains(*index)) {
            *claimed.entry((*node, index)).or_default() += u32::from(gpus.share.0);
        }
    }

    for ((node, index), thousandths) in claimed {
        if state.nodes.get(&node).is_some_and(|node| index >= node.inventory.gpus.len()) {
            violations
                .push(Violation::of(node, format!("a shard claims GPU {index}, which it does not have")));
        } else if thousandths > 1000 {
            violations.push(Violation::of(node, format!("GPU {index} is given out twice")));
        }
    }
}

fn identity(state: &ClusterState, id: ReplicaId, replica: &Replica) -> Option<String> {
    if id.0 == 0 || id.0 > state.last_replica {
        Some(unallocated_id(state.last_replica))
    } else if replica.generation.0 == 0 {
        Some("it has no generation".to_owned())
    } else if replica.placed > state.changed {
        Some(invalid_epoch(replica.placed))
    } else {
        None
    }
}

fn shards(state: &ClusterState, replica: &Replica) -> Option<String> {
    if replica.shards.len() > MAX_SHARDS {
        return Some(over_limit(replica.shards.len(), MAX_SHARDS));
    }

    let mut nodes = BTreeSet::new();
    for Shard { node, .. } in &replica.shards {
        if !state.nodes.contains_key(node) {
            return Some(format!("one of its shards is on {node}, which is not a member"));
        }
        if !nodes.insert(node) {
            return Some(format!("{node} runs two of its shards"));
        }
    }

    let in_order = replica.shards.is_sorted_by_key(|shard| shard.layers.first);
    (!in_order).then(|| "its shards are not in the order of layers".to_owned())
}

/// Unknown nodes and models are reported by [`shards`] and [`layers`].
fn gpus(state: &ClusterState, replica: &Replica) -> Option<String> {
    let spec = state.pool(&replica.model)?.spec;
    let is_unsupported =
        |shard: &&Shard| state.nodes.get(&shard.node).is_some_and(|node| !node.supports(spec));
    let Shard { node, .. } = replica.shards.iter().find(is_unsupported)?;
    Some(format!("no GPU of {node} meets its model's requirements"))
}

fn regions(state: &ClusterState, replica: &Replica) -> Option<String> {
    let permitted = &state.settings.versions.get(state.pool(&replica.model)?.version)?.regions;
    let nodes = replica.shards.iter().filter_map(|shard| state.nodes.get(&shard.node));
    let outside = nodes.map(|node| &node.region).find(|region| !permitted.contains(*region))?;
    (!permitted.is_empty()).then(|| format!("its model may not run in {outside}"))
}

fn layers(state: &ClusterState, replica: &Replica) -> Option<String> {
    let Some(spec) = state.pool(&replica.model).map(|pool| pool.spec) else {
        return Some(format!("its model, {}, is not served", replica.model));
    };

    let is_invalid = |range: &LayerRange| range.count() == 0 || range.end > spec.layers;
    if let Some(Shard { node, .. }) = replica.shards.iter().find(|shard| is_invalid(&shard.layers)) {
        return Some(format!("the shard on {node} has no layers, or layers that the model does not have"));
    }

    let copies = spec.shape().nodes as usize;
    (0..spec.layers.min(MAX_LAYERS)).find_map(|layer| {
        let contains = |range: &LayerRange| range.first <= layer && layer < range.end;
        let shards = replica.shards.iter().filter(|shard| contains(&shard.layers)).count();
        let expected = || if copies == 1 { "one".to_owned() } else { copies.to_string() };
        (shards != copies).then(|| format!("layer {layer} is in {shards} shards instead of {}", expected()))
    })
}
