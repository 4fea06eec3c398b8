//! The replicated facts about KV caches: the secret behind the tenants' salts, the sizes of host tiers, and the nodes with a disk tier.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{Bytes, Epoch, ModelSpec, NodeId, NodeInventory, Permille, ReplicaId, TenantId};
use serde::{Deserialize, Serialize};

use super::{ClusterState, CommandOutcome, GpuClaim, SharedMap, StreamSecret};

/// The state must not name an erased tenant, so salts change by bucket. The other tenants of a bucket lose their cached prompts once.
const SALT_BUCKETS: u32 = 4093;
/// The percentage of its share of a node's host memory that a replica takes with `auto`. By default that memory is as large as
/// `/dev/shm`, which the engine's workers need too.
const AUTO_PERCENT: u64 = 80;
/// The same for a replica that may sleep. The rest is left to the weights of sleepers.
const AUTO_PERCENT_WITH_SLEEP: u64 = 20;
/// A replica without assigned GPUs counts as one of so many on its node.
const UNASSIGNED_REPLICAS: u64 = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KvCacheRecords {
    secret: Option<StreamSecret>,
    /// The log index of the last removal of a tenant, by bucket.
    removals: SharedMap<u32, Epoch>,
    /// The nodes that have ever been assigned a replica with a disk tier.
    pub(super) disks: BTreeSet<NodeId>,
}

impl KvCacheRecords {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn bucket(tenant: &TenantId) -> u32 {
    tenant.as_str().bytes().fold(0, |hash, byte| (hash * 257 + u32::from(byte)) % SALT_BUCKETS)
}

/// Returns the host memory that placement reserves for a shard's KV cache; `None` without a host tier.
pub(crate) fn reserved_host_memory(
    spec: &ModelSpec,
    inventory: &NodeInventory,
    claim: GpuClaim,
) -> Option<Bytes> {
    let automatic = || automatic_host_tier(spec, inventory, gpu_thousandths(claim));
    Some(spec.launch.kv_cache?.host.unwrap_or_else(automatic))
}

/// Returns the size that `auto` stands for, for a shard with so many thousandths of GPUs on a node.
pub(crate) fn automatic_host_tier(
    spec: &ModelSpec,
    inventory: &NodeInventory,
    gpu_thousandths: u64,
) -> Bytes {
    let percent = if spec.launch.sleep { AUTO_PERCENT_WITH_SLEEP } else { AUTO_PERCENT };
    let (own, all) = match gpu_thousandths {
        0 => (1, UNASSIGNED_REPLICAS),
        own => (own, own.max(inventory.gpus.len() as u64 * u64::from(Permille::WHOLE.0))),
    };

    // The size is never 0, so that a node without host memory takes no such replica.
    Bytes((inventory.host_memory.unwrap_or_default().0 / 100 * percent / all * own).max(1))
}

fn gpu_thousandths(claim: GpuClaim) -> u64 {
    u64::from(claim.set.count()) * u64::from(claim.share.0)
}

impl ClusterState {
    /// Returns whether the leader is to draw the secret for cache salts.
    pub const fn is_cache_secret_due(&self) -> bool {
        self.kv_cache.secret.is_none()
    }

    /// Returns the key and the message whose HMAC is a tenant's cache salt. A restore changes every salt, since the backup may be
    /// older than an erasure.
    pub fn cache_salt_input(&self, tenant: &TenantId) -> Option<(&StreamSecret, Vec<u8>)> {
        let secret = self.kv_cache.secret.as_ref()?;
        let identity = self.identity.as_ref()?;
        let removal = self.kv_cache.removals.get(&bucket(tenant)).copied().unwrap_or_default();
        Some((
            secret,
            [&identity.incarnation.0.to_le_bytes(), &removal.0.to_le_bytes(), tenant.as_str().as_bytes()]
                .concat(),
        ))
    }

    /// Returns the size of a replica's host tier. The members of a group need the same size, and so get the smallest reservation.
    pub fn host_tier(&self, id: ReplicaId) -> Option<Bytes> {
        let replica = self.replicas.get(&id)?;
        let spec = self.pool(&replica.model)?.spec;
        replica
            .shards
            .iter()
            .filter_map(|shard| {
                reserved_host_memory(spec, &self.nodes.get(&shard.node)?.inventory, shard.gpus)
            })
            .min()
    }

    /// Returns the size of the host tier that a replica would get with `auto`.
    pub(crate) fn automatic_host_tier(&self, id: ReplicaId) -> Option<Bytes> {
        let replica = self.replicas.get(&id)?;
        let spec = self.pool(&replica.model)?.spec;

        let sizes = replica.shards.iter().filter_map(|shard| {
            let inventory = &self.nodes.get(&shard.node)?.inventory;
            Some(automatic_host_tier(spec, inventory, gpu_thousandths(shard.gpus)))
        });
        sizes.min()
    }

    /// Returns the nodes that may have files of a disk tier.
    pub const fn disk_tier_nodes(&self) -> &BTreeSet<NodeId> {
        &self.kv_cache.disks
    }

    /// Returns a node's disk quota for each pool, which its versions share. A node that an erasure would not ask may keep nothing.
    pub fn disk_tier_quotas(&self, node: NodeId) -> BTreeMap<String, u64> {
        let mut quotas = BTreeMap::<String, u64>::new();
        let unknown = self.unknown_replicas().iter().map(|replica| &replica.spec);
        let specs = self.pools().map(|pool| pool.spec).chain(unknown);

        for spec in specs.take_while(|_| self.kv_cache.disks.contains(&node)) {
            if let Some(Bytes(quota)) = spec.disk_tier() {
                let largest = quotas.entry(spec.id.to_string()).or_default();
                *largest = quota.max(*largest);
            }
        }

        quotas
    }

    pub(super) fn record_disk_tiers(&mut self) {
        let pools: BTreeSet<_> = self
            .pools()
            .filter(|pool| pool.spec.disk_tier().is_some())
            .map(|pool| pool.key.clone())
            .collect();
        if !pools.is_empty() {
            let replicas = self.replicas.values().filter(|replica| pools.contains(&replica.model));
            self.kv_cache.disks.extend(replicas.flat_map(|replica| &replica.shards).map(|shard| shard.node));
        }
    }

    pub(super) fn set_cache_secret(&mut self, secret: StreamSecret) -> CommandOutcome {
        if self.kv_cache.secret.is_some() {
            return CommandOutcome::Unchanged;
        }
        self.kv_cache.secret = Some(secret);
        CommandOutcome::Applied
    }

    /// Changes a tenant's salt, and returns whether there is one.
    pub(super) fn retire_cache_salt(&mut self, tenant: &TenantId) -> bool {
        if self.kv_cache.secret.is_some() {
            self.kv_cache.removals.insert_mut(bucket(tenant), self.epoch);
        }
        self.kv_cache.secret.is_some()
    }
}
