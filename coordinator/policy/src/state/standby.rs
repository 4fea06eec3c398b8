//! Standby decisions that follow from the state: the weights that a node prefetches, and the engines that may sleep on it.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{Fence, Generation, LayerRange, ModelId, NodeId, Permille, ReplicaId, ShardAssignment};

use super::{ClusterState, MAX_HOLDERS, ModelKey, Replica, ReplicaPool};

impl ClusterState {
    /// Returns the version of each pool whose engines may sleep on a node. A drained node keeps none.
    pub fn may_sleep(&self, node: NodeId) -> BTreeMap<ModelId, String> {
        let keeps_engines = self.node_setting(node).keeps_shards();
        let is_current = |version: &ModelKey| {
            self.deployments.get(&version.id).is_some_and(|deployment| deployment.version == version.version)
        };
        let sleeping =
            self.pools().filter(|pool| keeps_engines && pool.spec.launch.sleep && is_current(pool.version));
        sleeping.map(|pool| (pool.key.id.clone(), pool.key.version.clone())).collect()
    }

    /// Returns whether a node is live, and has the region, the labels and the kind of GPUs that a version requires.
    pub fn is_eligible(&self, node: NodeId, key: &ModelKey) -> bool {
        let settings = self.version_settings(key);
        self.nodes.get(&node).zip(self.pool(key)).is_some_and(|(node, ReplicaPool { spec, .. })| {
            !self.is_lost(node)
                && settings.permits(&node.region)
                && node.inventory.matches(&settings.node_selector)
                && node.supports(spec)
        })
    }

    /// Returns the versions whose weights a node downloads while their predecessors still serve on it.
    pub fn prefetches(&self, node: NodeId) -> BTreeSet<&ModelKey> {
        if self.deployments.values().all(|deployment| deployment.rollout.is_none()) {
            return BTreeSet::new();
        }
        let replicas = self.replicas.values().filter(|replica| replica.runs_on(node));
        replicas.filter_map(|replica| self.successor_on(replica, node)).collect()
    }

    /// Returns the version with other weights that is to take a replica's place on a node. A rollback waits for no download.
    pub(crate) fn successor_on(&self, replica: &Replica, node: NodeId) -> Option<&ModelKey> {
        let own = self.pool(&replica.model)?;
        let deployment =
            self.deployments.get(&own.version.id).filter(|deployment| deployment.is_unproven())?;
        let next = ModelKey { id: own.version.id.clone(), version: deployment.version.clone() };
        let ReplicaPool { key, spec, .. } = self.pool_of(&next, own.role)?;

        // The layers of a split replica are known only once it is placed.
        let is_whole = spec.node_memory() <= self.nodes.get(&node)?.capacity.memory;
        (is_whole && spec.sha256 != own.spec.sha256 && self.is_eligible(node, key)).then_some(key)
    }

    /// Describes the download of all layers of a version as an assignment without a replica.
    pub fn prefetch_assignment(&self, key: &ModelKey) -> Option<ShardAssignment> {
        Some(ShardAssignment {
            fence: Fence { replica: ReplicaId(0), generation: Generation(0) },
            epoch: self.added(key),
            model: key.id.clone(),
            version: key.version.clone(),
            layers: LayerRange { first: 0, end: self.pool(key)?.spec.layers },
            peers: Vec::new(),
            peer_uuids: Vec::new(),
            chunks: Vec::new(),
            holders: Vec::new(),
            regions: self.version_settings(key).regions.iter().cloned().collect(),
            gpus: Vec::new(),
            gpu_share: Permille(0),
            group: None,
        })
    }

    /// Adds further nodes of the region to a shard's holders, since they may have cached its files or be about to download them. Those
    /// with any version of the model come first.
    pub fn add_neighbours(&self, node: NodeId, shard: &mut ShardAssignment) {
        let region = self.nodes.get(&node).map(|node| &node.region);
        let replicas = self.replicas.values().filter(|replica| replica.model.id == shard.model);
        let ids =
            replicas.flat_map(|replica| &replica.shards).map(|shard| &shard.node).chain(self.nodes.keys());
        for other in ids.filter(|id| **id != node).filter_map(|id| self.nodes.get(id)) {
            if shard.holders.len() >= 2 * MAX_HOLDERS {
                break;
            }
            if Some(&other.region) == region
                && !self.is_lost(other)
                && !shard.holders.contains(&other.advertise)
            {
                shard.holders.push(other.advertise.clone());
            }
        }
    }
}
