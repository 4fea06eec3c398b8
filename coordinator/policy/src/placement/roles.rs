//! Keeps the prefill and the decode replicas of a version in the same zones, since the KV cache of a prompt travels between them.
//! A version that cannot answer without a prefill replica gets one before any second decode replica.

use std::collections::BTreeSet;

use helixflow_model::{Fence, PoolRole};

use super::capacity::{FreeCapacity, NodeCapacity};
use super::demand::Demand;
use super::planner::Planner;
use super::preemption::Claim;
use crate::state::{MAX_MOVES, ModelKey, Move, MoveReason, Replica};

/// The zones for a further replica: required for prefill, and preferred for decoding. Nodes without a zone form one in their region.
#[derive(Default)]
pub(super) struct RoleZones {
    zones: Option<BTreeSet<(usize, Option<usize>)>>,
    pub(super) are_required: bool,
}

impl RoleZones {
    pub(super) fn of(capacity: &FreeCapacity<'_>, key: &ModelKey) -> Self {
        let prefill =
            capacity.state.pool(key).and_then(|own| capacity.state.pool_of(own.version, PoolRole::Prefill));
        let Some(prefill) = prefill else { return Self::default() };

        let zones = |key| {
            let nodes = capacity.holders(key).iter().map(|(index, _)| &capacity.nodes[*index]);
            nodes.filter(|node| node.is_usable).map(|node| (node.region, node.zone)).collect::<BTreeSet<_>>()
        };
        if prefill.key == key {
            return Self { zones: Some(zones(prefill.version)), are_required: true };
        }

        // Decode replicas spread over as many zones as can each have a prefill replica.
        let used = &zones(key) | &zones(prefill.key);
        Self { zones: (used.len() >= prefill.spec.replicas as usize).then_some(used), are_required: false }
    }

    pub(super) fn contain(&self, node: &NodeCapacity<'_>) -> bool {
        self.zones.as_ref().is_none_or(|zones| zones.contains(&(node.region, node.zone)))
    }
}

impl<'a> Planner<'a> {
    /// Returns whether the decode replicas of a version wait for the first replica of this pool.
    pub(super) fn is_essential(&self, demands: &[Demand<'a>], pool: &Demand<'a>) -> bool {
        let mut decoders =
            demands.iter().filter(|other| other.key == pool.version).flat_map(Demand::replicas);
        pool.role == PoolRole::Prefill
            && pool.missing() == pool.target()
            && decoders.any(|(id, _)| self.capacity.observed.decode_only.contains(&id))
    }

    /// Removes the prefill replicas in zones without a decode replica. The zone of a silent node may be any.
    pub(super) fn remove_stranded(&mut self, pool: &mut Demand<'a>) {
        let PoolRole::Prefill = pool.role else { return };
        let version = pool.version;
        let is_stranded = |replica: &Replica| {
            let own = replica.head().and_then(|id| self.capacity.node(id)).filter(|node| node.is_usable);
            let mut decoders =
                self.capacity.holders(version).iter().map(|(index, _)| &self.capacity.nodes[*index]);
            own.is_some_and(|own| {
                decoders.all(|node| node.region != own.region || (node.is_usable && node.zone != own.zone))
            })
        };

        let stranded = pool.replicas().filter(|(_, replica)| is_stranded(replica));
        for (id, replica) in stranded.take(MAX_MOVES.saturating_sub(self.moves.len())).collect::<Vec<_>>() {
            pool.healthy.remove(&id);
            pool.draining.remove(&id);
            pool.serving = pool.serving.saturating_sub(1);
            self.capacity.release(id, replica);
            self.replicas = self.replicas.saturating_sub(1);

            let fence = Fence { replica: id, generation: replica.generation };
            self.moves.push(Move::RemoveReplica { fence, reason: MoveReason::NoDecoder });
        }
    }

    /// Returns the claim of a prefill pool during a rollout. The new one displaces old prefill replicas one by one, but not the last.
    pub(super) fn pool_claim(&self, demands: &[Demand<'a>], pool: &Demand<'a>) -> Option<Claim> {
        let deployment =
            self.state.deployments().get(&pool.version.id).filter(|_| pool.role == PoolRole::Prefill)?;
        deployment.rollout?;

        let old = demands.iter().filter(|other| other.key.id == pool.key.id && other.key != pool.key);
        let mut old = old.filter(|other| other.serving > 0).peekable();
        let may_displace = pool.key.version == deployment.version
            && self.ready_count(pool) == pool.serving
            && old.peek().is_some()
            && old.all(|other| self.ready_count(other) > 1);
        Some(if may_displace { Claim::OldVersions(1) } else { Claim::Nothing })
    }
}
