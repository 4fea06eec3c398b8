//! Standby decisions of a node: how much it needs some weights, and which sleeping engines it keeps.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{
    Bytes, GpuId, ModelSpec, Permille, RankNode, ReplicaId, Sleeper, VersionCheck, WeightsId,
};

use crate::{DesiredShard, WeightUse};

/// The coordinators' guidance for a node's weights cache and sleeping engines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StandbyOrders {
    /// The node's shards.
    pub assigned: Vec<DesiredShard>,
    /// The weights to download for rollouts.
    pub prefetches: Vec<DesiredShard>,
    /// The weights of all versions in the cluster; `None` until a coordinator has sent them.
    pub deployed: Option<BTreeSet<WeightsId>>,
    /// The version of each model whose engines may sleep.
    pub may_sleep: BTreeMap<String, String>,
    /// The bytes that the KV cache of each model may take on disk.
    pub kv_cache_quotas: BTreeMap<String, u64>,
    /// The shards that an admin restarts, each with whether it empties its disk tier.
    pub restarts: BTreeMap<ReplicaId, bool>,
    /// The versions that the node could get, for each of which it reports whether its engine can run it.
    pub checked_versions: Vec<CheckedVersion>,
    /// The images of all versions in the cluster; `None` until a coordinator has sent them.
    pub images: Option<BTreeSet<String>>,
    /// The other nodes whose engines connect to each replica. A replica is absent until a coordinator has named its peers.
    pub engine_peers: BTreeMap<ReplicaId, Vec<RankNode>>,
}

/// A version for which the node checks its engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedVersion {
    /// The version, with only one of its files.
    pub spec: ModelSpec,
    /// The further inputs of the check.
    pub check: VersionCheck,
}

impl StandbyOrders {
    /// Returns the need for weights that nothing loads at the moment.
    pub fn usage(&self, weights: WeightsId) -> WeightUse {
        if self.assigned.iter().chain(&self.prefetches).any(|shard| WeightsId::of(&shard.spec) == weights) {
            WeightUse::Assigned
        } else if self.deployed.as_ref().is_none_or(|deployed| deployed.contains(&weights)) {
            WeightUse::Deployed
        } else {
            WeightUse::Removed
        }
    }

    /// Returns the host memory that the KV caches of the shards leave to sleepers. A sleeper that is about to wake has its cache already.
    pub fn left_to_sleepers<'a>(
        &self,
        host_memory: Bytes,
        sleepers: &(impl Iterator<Item = &'a Sleeper> + Clone),
    ) -> Bytes {
        let awake =
            self.assigned.iter().filter(|shard| !sleepers.clone().any(|sleeper| wakes(shard, sleeper)));
        Bytes(
            awake
                .filter_map(|shard| shard.spec.host_tier())
                .fold(host_memory.0, |left, tier| left.saturating_sub(tier.0)),
        )
    }

    /// Returns whether an engine would be woken by a shard for which an admin wants a new one.
    pub fn restarts_engine(&self, sleeper: &Sleeper) -> bool {
        let is_restart = |shard: &&DesiredShard| self.restarts.contains_key(&shard.fence().replica);
        self.assigned.iter().filter(is_restart).any(|shard| wakes(shard, sleeper))
    }

    /// Returns whether a sleeper's version may sleep.
    pub fn keeps(&self, sleeper: &Sleeper) -> bool {
        self.may_sleep.get(sleeper.model.as_str()) == Some(&sleeper.version)
    }
}

/// Returns whether a shard can wake a sleeper.
pub fn wakes(shard: &DesiredShard, sleeper: &Sleeper) -> bool {
    sleeper.runs(&shard.spec)
        && sleeper.members == shard.replica.members()
        && shard.replica.gpus.iter().all(|gpu| sleeper.gpus.contains(gpu))
}

/// Returns the indices of the sleepers that exceed the host memory or the allowance of a GPU. Earlier ones take precedence.
pub fn sleepers_to_stop<'a>(
    sleepers: impl Iterator<Item = &'a Sleeper>,
    host_memory: Bytes,
    allowance: impl Fn(&GpuId) -> Permille,
) -> Vec<usize> {
    let mut free = host_memory.0;
    let mut kept = BTreeMap::<&GpuId, u16>::new();
    let mut stopped = Vec::new();
    for (index, sleeper) in sleepers.enumerate() {
        let fits = |gpu| kept.get(gpu).unwrap_or(&0) + sleeper.gpu_memory.0 <= allowance(gpu).0;
        if sleeper.host_memory.0 <= free && sleeper.gpus.iter().all(fits) {
            free -= sleeper.host_memory.0;
            sleeper.gpus.iter().for_each(|gpu| *kept.entry(gpu).or_default() += sleeper.gpu_memory.0);
        } else {
            stopped.push(index);
        }
    }

    stopped
}

#[cfg(test)]
mod tests {
    use helixflow_model::ModelId;

    use super::*;

    #[test]
    fn sleepers_stay_within_the_host_memory_and_the_allowance_of_each_gpu() {
        let sleepers = [("a", 10), ("a", 10), ("b", 90), ("a", 10), ("b", 10)].map(|(gpu, bytes)| Sleeper {
            model: ModelId::new("m").unwrap(),
            version: String::new(),
            gpus: [GpuId::new(gpu).unwrap()].into(),
            host_memory: Bytes(bytes),
            gpu_memory: Permille(30),
            members: Vec::new(),
        });

        let stopped = |bytes, share| sleepers_to_stop(sleepers.iter(), Bytes(bytes), |_| Permille(share));
        assert!(stopped(130, 90).is_empty());
        assert_eq!(stopped(100, 90), [2]);
        assert_eq!(stopped(130, 70), [3]);
        assert_eq!(stopped(130, 30), [1, 3, 4]);
    }
}
