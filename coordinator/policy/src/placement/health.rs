//! The planner's first step: sorts the replicas of each pool into healthy, draining, silent and unhealthy ones.
//!
//! A draining or silent replica stays until its replacement is ready. An unhealthy one serves nobody, so it moves at once.

use std::collections::BTreeMap;

use helixflow_model::{Fence, NodeId, ReplicaId, SchedulingState};

use super::{
    adoption::GpuConflicts,
    demand::{Demand, DrainingReplica, divide_among_versions},
    planner::Planner,
    silence::{SilentReplica, is_declared_lost},
};
use crate::state::{ModelKey, MoveReason, Replica};

enum ReplicaHealth<'a> {
    Healthy,
    Draining(DrainingReplica<'a>),
    Silent(SilentReplica<'a>),
    Unhealthy(MoveReason),
}

impl<'a> Planner<'a> {
    /// Returns the demand of each pool with its replicas, in the order of the pools' keys.
    pub(super) fn sort_replicas(&self, conflicts: &GpuConflicts) -> Vec<Demand<'a>> {
        let mut demands: BTreeMap<&ModelKey, Demand<'a>> = BTreeMap::new();
        for pool in self.state.pools() {
            demands.insert(pool.key, Demand::of(self.state, self.capacity.observed, pool));
        }

        for (&id, replica) in self.state.replicas() {
            let Some(demand) = demands.get_mut(&replica.model) else { continue };
            let is_group = demand.spec.shape().is_group();

            match self.health(id, replica, is_group, conflicts) {
                ReplicaHealth::Healthy => {
                    demand.healthy.insert(id, replica);
                    demand.serving += 1;
                }
                ReplicaHealth::Draining(draining) => {
                    demand.draining.insert(id, draining);
                    demand.serving += 1;
                }
                ReplicaHealth::Silent(silent) => {
                    demand.silent.insert(id, silent);
                }
                ReplicaHealth::Unhealthy(reason) => {
                    demand.unhealthy.insert(id, (replica, reason));
                }
            }
        }

        // During a rollout, the versions of one model share its need. Their keys are next to each other.
        let mut demands: Vec<Demand<'a>> = demands.into_values().collect();
        for versions in demands.chunk_by_mut(|previous, next| previous.key.id == next.key.id) {
            divide_among_versions(self.state, versions);
        }

        demands
    }

    /// Returns the worst thing that is known about a replica.
    fn health(
        &self,
        id: ReplicaId,
        replica: &'a Replica,
        is_group: bool,
        conflicts: &GpuConflicts,
    ) -> ReplicaHealth<'a> {
        if let Some(health) = self.loss_or_failure(id, replica) {
            return health;
        }
        if let Some(&node) = conflicts.outdated.get(&id) {
            return ReplicaHealth::Unhealthy(MoveReason::GpusChanged { node });
        }

        if let Some(draining) = self.on_draining_gpus(id, replica) {
            // A group on a quarantined GPU gets no requests, so its other nodes need not wait for a replacement.
            if is_group && draining.scheduling == SchedulingState::Quarantined {
                return ReplicaHealth::Unhealthy(draining.reason);
            }
            return ReplicaHealth::Draining(draining);
        }

        // A replica on GPUs that another one claims still serves, so it is replaced like a draining one.
        if let Some(&node) = conflicts.shared.get(&id) {
            let reason = MoveReason::GpusShared { node };
            let scheduling = SchedulingState::Draining;
            return ReplicaHealth::Draining(DrainingReplica { replica, reason, scheduling });
        }

        ReplicaHealth::Healthy
    }

    /// Returns the health of a replica of which a node is lost or a shard has failed.
    fn loss_or_failure(&self, id: ReplicaId, replica: &'a Replica) -> Option<ReplicaHealth<'a>> {
        let observed = self.capacity.observed;
        let fence = Fence { replica: id, generation: replica.generation };
        let nodes = || replica.shards.iter().map(|shard| shard.node);

        let failed = nodes().find(|node| self.has_failed(fence, *node));
        let Some(node) = nodes().find(|node| self.state.is_node_lost(*node)) else {
            return failed.map(|node| ReplicaHealth::Unhealthy(MoveReason::ReplicaFailed { node }));
        };

        if is_declared_lost(self.state, node) {
            return Some(ReplicaHealth::Unhealthy(MoveReason::NodeLost { node }));
        }

        // A replica that has ended is awaited too: its machine may only be rebooting, and then nothing else needs to stop.
        let has_ended = failed.is_some() || observed.ended_groups.contains(&fence);
        let is_awaited = observed.awaits_return(self.state, replica);
        Some(ReplicaHealth::Silent(SilentReplica { replica, node, is_awaited, has_ended }))
    }

    /// Returns the replica as a draining one, if any of its GPUs is draining or quarantined. The worst node decides.
    fn on_draining_gpus(&self, id: ReplicaId, replica: &'a Replica) -> Option<DrainingReplica<'a>> {
        let fence = Fence { replica: id, generation: replica.generation };

        let (scheduling, node) = replica
            .shards
            .iter()
            .filter_map(|shard| Some((self.scheduling_state(fence, shard.node)?, shard.node)))
            .max()?;
        if scheduling.keeps_shards() {
            return None;
        }

        Some(DrainingReplica { replica, reason: MoveReason::GpusDrain { node }, scheduling })
    }

    /// Returns the scheduling state that applies to a replica's shard on a node, or `None` for an unknown node.
    fn scheduling_state(&self, fence: Fence, node: NodeId) -> Option<SchedulingState> {
        // Until the node has reported the shard's own GPUs, the state of the whole node stands in for them.
        let of_node = self.state.nodes().get(&node)?.heat.heat.scheduling;
        let of_gpus = self.capacity.observed.gpus.get(&(fence, node)).copied().unwrap_or(of_node);

        // An admin's drain applies even to GPUs in good health.
        Some(of_gpus.max(self.state.node_setting(node)))
    }

    /// Whether a replica had a working engine at its last reports.
    pub(super) fn is_ready(&self, id: ReplicaId, replica: &Replica) -> bool {
        let fence = Fence { replica: id, generation: replica.generation };
        self.capacity.observed.ready.contains(&fence)
    }

    pub(super) fn has_failed(&self, fence: Fence, node: NodeId) -> bool {
        self.failed_on.get(&fence).is_some_and(|nodes| nodes.contains(&node))
    }
}
