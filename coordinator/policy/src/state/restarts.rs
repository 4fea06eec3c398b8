//! The restarts that admins have ordered. The planner carries them out in turn, each as a move to the replica's next generation in its place.

use std::collections::BTreeSet;

use helixflow_model::{Fence, Generation, Incarnation, ModelId, NodeId, ReplicaId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{ClusterEvent, ClusterState, CommandOutcome, ModelKey, MoveReason, Replica, ReplicaPool};

/// An order that has not had its turn for a day is dropped. It must not stop an engine when everybody has forgotten it.
const ORDER_LIFETIME_MS: u64 = 24 * 3_600_000;

/// How replicas are restarted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartOptions {
    /// Whether the replicas' cache tiers are emptied.
    pub clears_cache: bool,
    /// The replicas of a pool that may be down at a time, in place of the deployment's limit.
    pub max_unavailable: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestartOrder {
    /// The generation to stop. Any later one has a new engine already.
    generation: Generation,
    /// A restored cluster must not repeat an order that was in its backup.
    incarnation: Option<Incarnation>,
    until: UnixMillis,
    options: RestartOptions,
}

/// Why replicas cannot be restarted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestartRefusal {
    /// The model has no replica, or is not served.
    #[error("{0} has no replica: `helixflow status` lists the models and their replicas")]
    NoReplicas(ModelId),
    /// A named replica belongs to another model, or to none.
    #[error("{0} is no replica of {1}: `helixflow status` lists them")]
    OtherReplica(ReplicaId, ModelId),
    /// A rollout is replacing the replicas.
    #[error("a rollout of {0} is under way: wait for its end, or run `helixflow model rollback {0}`")]
    RollingOut(ModelId),
    /// The model's limit lets no ready replica stop.
    #[error(
        "{0} can spare no ready replica, and would lack it for a whole start: scale the model up first, or allow one replica to be down at a time (--max-unavailable 1)"
    )]
    NoSpareReplica(ModelId),
}

impl ClusterState {
    /// Returns the replicas that an admin's request names, or all of the model if it names none.
    pub fn replicas_to_restart(
        &self,
        model: &ModelId,
        named: &BTreeSet<ReplicaId>,
        options: RestartOptions,
        is_ready: impl Fn(Fence) -> bool,
    ) -> Result<BTreeSet<Fence>, RestartRefusal> {
        if self.is_replacing_replicas(model) {
            return Err(RestartRefusal::RollingOut(model.clone()));
        }

        let mut fences = BTreeSet::new();
        for (fence, pool) in self.replicas_with_pools(model) {
            if !named.is_empty() && !named.contains(&fence.replica) {
                continue;
            }
            if is_ready(fence) && self.restart_limit(pool.version, pool.spec.replicas, options) == 0 {
                return Err(RestartRefusal::NoSpareReplica(model.clone()));
            }
            fences.insert(fence);
        }

        if let Some(other) = named.iter().find(|id| fences.iter().all(|fence| fence.replica != **id)) {
            return Err(RestartRefusal::OtherReplica(*other, model.clone()));
        }
        if fences.is_empty() {
            return Err(RestartRefusal::NoReplicas(model.clone()));
        }

        Ok(fences)
    }

    /// Returns the replicas of all versions and pools of a model.
    fn replicas_with_pools<'a>(
        &'a self,
        model: &'a ModelId,
    ) -> impl Iterator<Item = (Fence, ReplicaPool<'a>)> {
        self.replicas.iter().filter_map(move |(id, replica)| {
            let pool = self.pool(&replica.model).filter(|pool| pool.version.id == *model)?;
            Some((Fence { replica: *id, generation: replica.generation }, pool))
        })
    }

    /// Whether a rollout is stopping replicas, and so uses the model's limit on unavailability itself.
    pub(crate) fn is_replacing_replicas(&self, model: &ModelId) -> bool {
        let deployment = self.deployments.get(model);
        deployment.is_some_and(|deployment| deployment.rollout.is_some() && deployment.paused_at().is_none())
    }

    /// Returns how many replicas of a pool of this size may be down. The default is that of rollouts: a quarter, but never the only one.
    pub(crate) fn restart_limit(&self, version: &ModelKey, size: u32, options: RestartOptions) -> u32 {
        let deployment = self.deployments.get(&version.id);
        let configured = deployment.and_then(|deployment| deployment.spec.rollout.max_unavailable);

        // The stable version takes the requests of a paused canary, so that can spare its only replica.
        let is_canary = deployment.is_some_and(|deployment| {
            deployment.paused_at().is_some() && deployment.version == version.version
        });
        let default = if size > 1 || is_canary { (size / 4).max(1) } else { 0 };

        options.max_unavailable.or(configured).unwrap_or(default)
    }

    /// Returns the options of a replica's restart, if that waits for its turn.
    pub fn pending_restart(&self, id: ReplicaId) -> Option<RestartOptions> {
        let order = self.restarts.get(&id)?;
        let is_current = self.replicas.get(&id)?.generation == order.generation
            && order.incarnation == self.identity.as_ref().map(|identity| identity.incarnation);

        (is_current && self.clock < order.until).then_some(order.options)
    }

    /// Returns the replicas that wait for their turn to restart, of one model or of all.
    pub fn pending_restarts(&self, model: Option<&ModelId>) -> BTreeSet<Fence> {
        let is_of_model = |replica: &Replica| {
            model.is_none_or(|model| self.pool(&replica.model).is_some_and(|pool| pool.version.id == *model))
        };

        let mut fences = BTreeSet::new();
        for (id, replica) in &self.replicas {
            if self.pending_restart(*id).is_some() && is_of_model(replica) {
                fences.insert(Fence { replica: *id, generation: replica.generation });
            }
        }

        fences
    }

    /// Whether an admin wants the blocks in a replica's caches gone, so that they must not spread to other replicas.
    ///
    /// A replica that is leaving is the generation from before its last move.
    pub fn is_cache_distrusted(&self, id: ReplicaId, is_leaving: impl FnOnce() -> bool) -> bool {
        let reason = self.replicas.get(&id).map(|replica| &replica.reason);
        let was_cleared = reason == Some(&MoveReason::Restarted { clears_cache: true });

        self.pending_restart(id).is_some_and(|options| options.clears_cache) || (was_cleared && is_leaving())
    }

    /// Returns a node's replicas whose present generation is a restart, each with whether it clears its cache.
    pub fn restarted_on(&self, node: NodeId) -> impl Iterator<Item = (ReplicaId, bool)> {
        self.replicas.iter().filter_map(move |(id, replica)| {
            let clears_cache = match replica.reason {
                MoveReason::Restarted { clears_cache } => clears_cache,
                MoveReason::FailedChecks => true,
                _ => return None,
            };
            replica.shards.iter().any(|shard| shard.node == node).then_some((*id, clears_cache))
        })
    }

    /// Orders restarts, or withdraws them if there are no options. A replica that has another generation by now is left out.
    pub(super) fn set_restarts(
        &mut self,
        replicas: &BTreeSet<Fence>,
        options: Option<RestartOptions>,
    ) -> CommandOutcome {
        let before = self.restarts.clone();
        let incarnation = self.identity.as_ref().map(|identity| identity.incarnation);
        let until = UnixMillis(self.clock.0.saturating_add(ORDER_LIFETIME_MS));

        for &Fence { replica: id, generation } in replicas {
            if self.replicas.get(&id).is_none_or(|replica| replica.generation != generation) {
                continue;
            }

            match options {
                Some(options) => {
                    self.restarts.insert_mut(id, RestartOrder { generation, incarnation, until, options });
                }
                None => drop(self.restarts.remove_mut(&id)),
            }
        }

        if self.restarts == before {
            return CommandOutcome::Unchanged;
        }

        // A plan from before a withdrawal must not restart the replica.
        self.mark_changed();
        CommandOutcome::Applied
    }

    /// Drops the orders that have been carried out, have expired, or whose replicas are gone.
    pub(super) fn forget_ended_restarts(&mut self) {
        let ended: Vec<ReplicaId> =
            self.restarts.keys().copied().filter(|id| self.pending_restart(*id).is_none()).collect();

        for id in ended {
            self.restarts.remove_mut(&id);
        }
    }

    /// Returns the event of [`Self::set_restarts`].
    pub(super) fn restart_event(&self, replicas: &BTreeSet<Fence>, is_order: bool) -> Option<ClusterEvent> {
        let first = self.replicas.get(&replicas.first()?.replica)?;
        let model = &self.pool(&first.model)?.version.id;

        let subject = match (replicas.first(), replicas.len()) {
            (Some(only), 1) => only.replica.to_string(),
            (_, count) => format!("{count} replicas"),
        };
        let (reason, verb) =
            if is_order { ("RestartOrdered", "ordered") } else { ("RestartCancelled", "withdrew") };

        Some(ClusterEvent::of_model(reason, model, format!("an admin {verb} the restart of {subject}")))
    }
}
