//! The rollouts, restarts and drains that an admin has asked for and that do not advance now, each with its reason.

use std::fmt;

use helixflow_model::{ModelId, NodeId, ReplicaId};

use super::{Condition, Phase, ReplicaStatus, ReplicaStatuses};
use crate::placement::{PlanObstacles, ShortfallReason};
use crate::state::{ClusterState, Deployment, ModelKey, Replica, RolloutPhase};

/// The most waits that are listed.
const MAX_WAITS: usize = 64;

/// Something that an admin has asked for, and that takes the cluster a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum OrderedWork {
    /// The rollout of a new version.
    Rollout,
    /// The return to the previous version.
    Rollback,
    /// The restart of a replica.
    Restart(ReplicaId),
    /// The move of a replica off a drained node.
    Drain(ReplicaId, NodeId),
}

/// Why work does not advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason<'a> {
    /// This crash has halted the rollout.
    Halted(&'a str),
    /// The planner cannot place a further replica.
    NoRoom(&'a ShortfallReason),
    /// This replica is not ready, because of this condition.
    Unwell(ReplicaId, Condition<'a>),
    /// This replica has to finish its start first.
    Starting(ReplicaId),
    /// A rollout is stopping the model's replicas already.
    Rollout,
    /// The planner has yet to come to it.
    Turn,
}

/// Work that does not advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait<'a> {
    /// The model whose replicas the work concerns.
    pub model: &'a ModelId,
    /// The work.
    pub work: OrderedWork,
    /// The reason.
    pub reason: WaitReason<'a>,
}

impl fmt::Display for Wait<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let model = self.model;

        match self.work {
            OrderedWork::Rollout => write!(f, "the rollout of {model} waits: "),
            OrderedWork::Rollback => write!(f, "the rollback of {model} waits: "),
            OrderedWork::Restart(replica) => write!(f, "the restart of {replica} of {model} waits: "),
            OrderedWork::Drain(replica, node) => {
                write!(f, "the drain of {node} waits to move {replica} of {model}: ")
            }
        }?;

        match self.reason {
            WaitReason::Halted(crash) => write!(f, "it is halted, because {crash}"),
            WaitReason::NoRoom(reason) => write!(f, "{reason}"),
            WaitReason::Unwell(replica, condition) => write!(f, "{replica} {condition}"),
            WaitReason::Starting(replica) => write!(f, "{replica} is still starting"),
            WaitReason::Rollout => f.write_str("a rollout is under way"),
            WaitReason::Turn => f.write_str("its turn has not come yet"),
        }
    }
}

/// Returns the work that waits: rollouts and rollbacks first, and then the restarts and drains of single replicas.
pub fn waits<'a>(
    state: &'a ClusterState,
    statuses: &'a ReplicaStatuses<'a>,
    obstacles: &'a PlanObstacles,
) -> Vec<Wait<'a>> {
    let cluster = Cluster { state, statuses, obstacles };

    let rollouts =
        state.deployments().iter().filter_map(|(name, deployment)| cluster.rollout(name, deployment));
    let restarts = state.replicas().iter().filter_map(|(id, replica)| cluster.restart(*id, replica));
    let drains = state.replicas().iter().filter_map(|(id, replica)| cluster.drain(*id, replica));

    rollouts.chain(restarts).chain(drains).take(MAX_WAITS).collect()
}

struct Cluster<'a> {
    state: &'a ClusterState,
    statuses: &'a ReplicaStatuses<'a>,
    obstacles: &'a PlanObstacles,
}

impl<'a> Cluster<'a> {
    fn rollout(&self, model: &'a ModelId, deployment: &'a Deployment) -> Option<Wait<'a>> {
        let rollout = deployment.rollout?;
        let work = if rollout.is_rollback { OrderedWork::Rollback } else { OrderedWork::Rollout };

        if let Some(crash) = deployment.halt_reason() {
            return Some(Wait { model, work, reason: WaitReason::Halted(crash) });
        }

        let version = ModelKey { id: model.clone(), version: deployment.version.clone() };
        let replicas = self.replicas_of(&version);

        // A full fleet has a shortfall throughout a rollout, so that is no wait while the rollout has something else to do.
        let observes_canary =
            rollout.phase == RolloutPhase::Canary && replicas.iter().any(|status| status.is_ready());
        let has_start = replicas.iter().any(|status| status.phase() == Phase::Starting);
        if observes_canary || has_start || rollout.phase == RolloutPhase::Draining {
            return None;
        }

        let unwell = replicas.into_iter().find_map(why_not_ready);
        let reason = unwell.or_else(|| self.obstacles.of_pool(&version).map(WaitReason::NoRoom))?;
        Some(Wait { model, work, reason })
    }

    fn restart(&self, id: ReplicaId, replica: &Replica) -> Option<Wait<'a>> {
        self.state.pending_restart(id)?;
        let model = &self.state.pool(&replica.model)?.version.id;

        let reason = if self.state.is_replacing_replicas(model) {
            WaitReason::Rollout
        } else {
            let own = self.statuses.get(id).filter(|status| status.phase() == Phase::Unknown);
            let mut replicas = own.into_iter().chain(self.replicas_of(&replica.model));
            replicas.find_map(why_not_ready).unwrap_or(WaitReason::Turn)
        };

        Some(Wait { model, work: OrderedWork::Restart(id), reason })
    }

    fn drain(&self, id: ReplicaId, replica: &Replica) -> Option<Wait<'a>> {
        let mut nodes = replica.shards.iter().map(|shard| shard.node);
        let node = nodes.find(|node| self.state.is_drained(*node))?;
        let model = &self.state.pool(&replica.model)?.version.id;

        let others = self.replicas_of(&replica.model).into_iter();
        let mut others = others.filter(|status| status.fence.replica != id);
        let no_room = self.obstacles.of_pool(&replica.model).map(WaitReason::NoRoom);
        let reason = no_room.or_else(|| others.find_map(why_not_ready))?;

        Some(Wait { model, work: OrderedWork::Drain(id, node), reason })
    }

    fn replicas_of(&self, pool: &ModelKey) -> Vec<&'a ReplicaStatus<'a>> {
        let placed = self.statuses.placed().iter();
        placed.filter(|status| *status.pool == pool.id && status.version == pool.version).collect()
    }
}

fn why_not_ready<'a>(status: &ReplicaStatus<'a>) -> Option<WaitReason<'a>> {
    let id = status.fence.replica;

    match status.blocking_condition() {
        Some(condition) => Some(WaitReason::Unwell(id, condition)),
        None => (status.phase() == Phase::Starting).then_some(WaitReason::Starting(id)),
    }
}
