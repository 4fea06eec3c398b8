//! The nodes whose engines exchange KV caches with a replica. A node's firewall admits them, and the members of the replica's own group.

use std::collections::BTreeSet;

use helixflow_model::NodeId;

use super::{ClusterState, Replica, ReplicaPool};

/// Whether the engines of two pools connect to each other.
fn exchanges_caches(own: ReplicaPool<'_>, other: ReplicaPool<'_>) -> bool {
    let transfers = own.version == other.version && own.role != other.role;

    // A rollout hands conversations over from one version to the next.
    let pulls = may_pull(own) && may_pull(other) && own.version.id == other.version.id;

    transfers || pulls
}

/// Whether a pool's engines pull blocks from others, on a node that has a network for that.
fn may_pull(ReplicaPool { spec, .. }: ReplicaPool<'_>) -> bool {
    spec.launch.kv_cache.is_some() && spec.launch.prefill.is_none() && !spec.shape().is_group()
}

impl ClusterState {
    /// Returns the other nodes of its region with which a replica on this node transfers or pulls KV caches.
    pub fn cache_peers(&self, node: NodeId, replica: &Replica) -> BTreeSet<NodeId> {
        let Some(own) = self.pool(&replica.model) else { return BTreeSet::new() };

        // Most models have no such peers, and each node asks after every change of the state.
        if own.spec.launch.prefill.is_none() && !own.spec.launch.is_prefill && !may_pull(own) {
            return BTreeSet::new();
        }

        let is_peer =
            |other: &&Replica| self.pool(&other.model).is_some_and(|pool| exchanges_caches(own, pool));
        let region_of = |id: NodeId| self.nodes.get(&id).map(|node| &node.region);

        let nodes =
            self.replicas.values().filter(is_peer).flat_map(|peer| &peer.shards).map(|shard| shard.node);
        nodes.filter(|other| *other != node && region_of(*other) == region_of(node)).collect()
    }
}
