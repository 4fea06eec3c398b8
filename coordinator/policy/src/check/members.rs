//! Invariants of coordinators and nodes: ids, uuids, epochs, committed memory and GPUs.

use std::collections::BTreeMap;

use helixflow_model::{Bytes, NodeId};

use super::{Violation, invalid_epoch, over_limit, unallocated_id};
use crate::state::{ClusterState, MAX_FEATURES, MAX_GPU_KINDS, NodeUuid};

pub(super) fn check(state: &ClusterState, violations: &mut Vec<Violation>) {
    for id in state.coordinators.keys() {
        if id.0 == 0 || id.0 > state.last_coordinator {
            violations.push(Violation::of(id, unallocated_id(state.last_coordinator)));
        }
    }

    for id in &state.observers {
        if !state.coordinators.contains_key(id) {
            violations.push(Violation::of(id, "it is an observer, but is not registered"));
        }
    }

    check_nodes(state, violations);
}

fn check_nodes(state: &ClusterState, violations: &mut Vec<Violation>) {
    let mut uuids: BTreeMap<NodeUuid, NodeId> = BTreeMap::new();
    let committed = state.committed();
    for (id, node) in &state.nodes {
        let mut add = |problem| violations.push(Violation::of(id, problem));
        if id.0 == 0 || id.0 > state.last_node {
            add(unallocated_id(state.last_node));
        }

        if let Some(other) = uuids.insert(node.uuid, *id) {
            add(format!("its uuid is also that of {other}"));
        }

        // A node joins before its health changes, and neither is later than the last change of the state.
        if node.joined > node.health_since || node.health_since > state.changed {
            add(invalid_epoch(node.health_since));
        }

        if node.heat.since > state.epoch {
            add(invalid_epoch(node.heat.since));
        }

        let features = node.gpus.iter().map(|gpu| gpu.features.len()).max().unwrap_or(0);
        for (count, limit) in [(node.gpus.len(), MAX_GPU_KINDS), (features, MAX_FEATURES)] {
            if count > limit {
                add(over_limit(count, limit));
            }
        }

        let committed = committed.get(id).copied().unwrap_or(Bytes(0));
        if committed > node.capacity.memory {
            add(format!("{committed} are committed of {}", node.capacity.memory));
        }
    }
}
