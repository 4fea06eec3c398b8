//! The caches of a pool's ready replicas, as their engines report them, and the changes that would enlarge them.

use std::collections::BTreeMap;

use helixflow_model::{Bytes, ModelId, ShardPhase, ShardReport};

use super::model::CacheCapacity;
use super::proposals::{bytes_per_token, can_add_host_tier, has_fp8_cache};
use crate::state::ClusterState;

/// A change that gives a model more room for conversations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheChange {
    /// The KV cache gets one byte for each value, and so holds about twice the tokens.
    Fp8,
    /// Each replica gets a host tier, of about this size.
    HostTier(Bytes),
    /// The model gets one more replica.
    Replica,
}

/// The caches of one replica, in tokens.
#[derive(Clone, Copy, Debug)]
struct ReplicaCaches {
    gpu_tokens: f64,
    /// The larger of its host tier and its disk tier; 0 without tiers.
    tier_tokens: f64,
    /// The bytes and the tokens of the host tier that it would get with `auto`, if that would enlarge its cache.
    possible_tier: Option<(Bytes, f64)>,
    has_fp8: bool,
    /// `None` until its node has measured the engine.
    prefill_rate: Option<f64>,
}

/// The ready replicas of one pool.
#[derive(Clone, Debug)]
pub struct PoolCaches {
    replicas: Vec<ReplicaCaches>,
    /// The mean speed of the replicas that were measured.
    prefill_rate: f64,
}

impl PoolCaches {
    /// Finds a pool's replicas among some reports. Returns `None` unless one of them has reported the size of its cache and its speed.
    pub fn of<'a>(
        state: &ClusterState,
        pool: &ModelId,
        shards: impl Iterator<Item = &'a ShardReport>,
    ) -> Option<Self> {
        let ready = shards.filter(|shard| shard.model == *pool && shard.phase == ShardPhase::Ready);

        // A replica with several data-parallel ranks may be listed once for each.
        let by_id: BTreeMap<_, _> =
            ready.filter_map(|shard| Some((shard.fence.replica, replica_caches(state, shard)?))).collect();
        let replicas: Vec<ReplicaCaches> = by_id.into_values().collect();

        let rates: Vec<f64> = replicas.iter().filter_map(|replica| replica.prefill_rate).collect();
        if rates.is_empty() {
            return None;
        }

        Some(Self { replicas, prefill_rate: rates.iter().sum::<f64>() / rates.len() as f64 })
    }

    /// Returns the number of replicas.
    pub const fn replicas(&self) -> usize {
        self.replicas.len()
    }

    /// Returns the changes that the pool has not had yet.
    pub fn possible_changes(&self) -> Vec<CacheChange> {
        let lacks_fp8 = self.replicas.iter().any(|replica| !replica.has_fp8);
        let smallest_tier =
            self.replicas.iter().filter_map(|replica| replica.possible_tier).map(|(bytes, _)| bytes).min();

        let changes = [
            lacks_fp8.then_some(CacheChange::Fp8),
            smallest_tier.map(CacheChange::HostTier),
            Some(CacheChange::Replica),
        ];
        changes.into_iter().flatten().collect()
    }

    /// Returns the capacity of all replicas, after a change or as they are.
    pub fn capacity(&self, change: Option<CacheChange>) -> CacheCapacity {
        let count = self.replicas.len() as f64;
        let replicas = if change == Some(CacheChange::Replica) { count + 1.0 } else { count };
        let scale = replicas / count;

        let mut capacity = CacheCapacity {
            replicas,
            prefill_rate: replicas * self.prefill_rate,
            ..CacheCapacity::default()
        };

        for replica in &self.replicas {
            let tier_tokens = match (change, replica.possible_tier) {
                (Some(CacheChange::HostTier(_)), Some((_, tokens))) => tokens,
                _ => replica.tier_tokens,
            };
            let density = if change == Some(CacheChange::Fp8) && !replica.has_fp8 { 2.0 } else { 1.0 };

            capacity.gpu_tokens += scale * density * replica.gpu_tokens;
            capacity.tokens += scale * density * replica.gpu_tokens.max(tier_tokens);
        }

        capacity
    }
}

fn replica_caches(state: &ClusterState, shard: &ShardReport) -> Option<ReplicaCaches> {
    let id = shard.fence.replica;
    let key = &state.replicas().get(&id)?.model;
    let spec = state.pool(key)?.spec;

    let caches = shard.ranks().map(|(_, _, cache)| cache);
    let gpu_tokens: f64 = caches.clone().map(|cache| cache.gpu_tokens as f64).sum();
    if gpu_tokens <= 0.0 {
        return None;
    }

    let ranks = caches.clone().count() as f64;
    let rates: Vec<f64> =
        caches.map(|cache| f64::from(cache.prefill_rate)).filter(|rate| *rate > 0.0).collect();
    let prefill_rate = (!rates.is_empty()).then(|| ranks * rates.iter().sum::<f64>() / rates.len() as f64);

    // The replicas on one node share the quota of the disk tier.
    let nodes = |replica: &crate::state::Replica| replica.shards.first().map(|shard| shard.node);
    let own_node = state.replicas().get(&id).and_then(nodes);
    let sharing = state
        .replicas()
        .values()
        .filter(|other| other.model.id == key.id && nodes(other) == own_node)
        .count();
    let disk = spec
        .disk_tier()
        .filter(|_| !shard.lacks_disk_tier)
        .map(|quota| Bytes(quota.0 / sharing.max(1) as u64));

    let token_bytes = bytes_per_token(state, spec);
    let tokens_in = |size: Bytes| size.0 as f64 / token_bytes;
    let possible_size =
        state.automatic_host_tier(id).filter(|size| tokens_in(*size) > gpu_tokens && can_add_host_tier(spec));

    Some(ReplicaCaches {
        gpu_tokens,
        tier_tokens: state.host_tier(id).max(disk).map_or(0.0, tokens_in),
        possible_tier: possible_size.map(|size| (size, tokens_in(size))),
        has_fp8: has_fp8_cache(spec),
        prefill_rate,
    })
}
