//! The standing of each model's replicas: their statuses, together with their past.

use std::collections::BTreeMap;

use helixflow_model::{Fence, ModelId, NodeId, ReplicaId};

use super::{FleetHistory, ProblemInputs};
use crate::health::{Condition, Phase, ReplicaStatus};
use crate::placement::Shortfall;
use crate::routing::PriorityTier;
use crate::state::{ClusterState, Deployment, MoveReason, Replica};

/// How a replica affects its model's service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Standing<'a> {
    /// It takes requests.
    Serving,
    /// The replica takes requests only if no other can, because it is slow, or a GPU is hot or is being taken out.
    Reserve,
    /// It starts for the first time, and for no fault.
    Starting,
    /// It finishes its requests, because its node shuts down, the autoscaler removes it, or its version is rolled back.
    Stopping,
    /// This coordinator has just started, and has no report of it yet.
    Unknown,
    /// The replica's engine works, but takes no requests because of this condition.
    KeptOut(Condition<'a>),
    /// It has failed, is silent, or starts because of a fault, as this sentence says.
    Broken(String),
}

/// A placed replica.
pub(super) struct ReplicaView<'a> {
    pub(super) fence: Fence,
    pub(super) replica: &'a Replica,
    pub(super) conditions: Vec<Condition<'a>>,
    pub(super) standing: Standing<'a>,
    pub(super) is_prefill: bool,
}

/// A model with all its replicas, of every version and pool.
pub(super) struct ModelView<'a> {
    pub(super) name: &'a ModelId,
    pub(super) deployment: Deployment,
    pub(super) replicas: Vec<ReplicaView<'a>>,
    /// A shortfall of the leader's plan that needs an admin.
    pub(super) lasting_shortfall: Option<&'a Shortfall>,
    /// Whether the plan waits for something that ends by itself, such as a download.
    pub(super) has_temporary_shortfall: bool,
}

impl ReplicaView<'_> {
    pub(super) const fn answers(&self) -> bool {
        matches!(self.standing, Standing::Serving | Standing::Reserve)
    }
}

impl ModelView<'_> {
    /// Returns the number of replicas that can answer a client.
    pub(super) fn answering(&self) -> usize {
        self.replicas.iter().filter(|view| view.answers() && !view.is_prefill).count()
    }

    /// Whether the model should answer, and cannot.
    pub(super) fn is_down(&self) -> bool {
        self.deployment.spec.replicas > 0 && self.answering() == 0
    }

    /// Returns the number of replicas below which some are missing. An autoscaler may wish for more than the fleet has.
    pub(super) fn required(&self) -> usize {
        let spec = &self.deployment.spec;
        spec.autoscaling.map_or(spec.replicas, |limits| limits.min.min(spec.replicas)) as usize
    }

    pub(super) fn has(&self, standing: &Standing<'_>) -> bool {
        self.replicas.iter().any(|view| view.standing == *standing)
    }

    /// Whether a rollout is under way that does not pause for an admin's decision.
    pub(super) fn is_rolling_out(&self) -> bool {
        self.deployment.rollout.is_some() && self.deployment.paused_at().is_none()
    }

    /// Whether a replica starts, or the plan waits for something that ends by itself.
    pub(super) fn advances(&self) -> bool {
        self.has(&Standing::Starting) || self.has_temporary_shortfall
    }

    /// Returns a replica that is still on a drained node.
    pub(super) fn on_drained_node(&self, state: &ClusterState) -> Option<(ReplicaId, NodeId)> {
        self.replicas.iter().find_map(|view| {
            let shard = view.replica.shards.iter().find(|shard| state.is_drained(shard.node))?;
            Some((view.fence.replica, shard.node))
        })
    }
}

/// Returns a view of each model.
pub(super) fn model_views<'a>(inputs: &'a ProblemInputs<'_>, history: &FleetHistory) -> Vec<ModelView<'a>> {
    let state = inputs.state;
    let mut views: BTreeMap<&ModelId, ModelView<'_>> = BTreeMap::new();

    for pool in state.pools() {
        let name = &pool.version.id;
        if !views.contains_key(name)
            && let Some(deployment) = state.deployment(name)
        {
            let replicas = Vec::new();
            let view = ModelView {
                name,
                deployment,
                replicas,
                lasting_shortfall: None,
                has_temporary_shortfall: false,
            };
            views.insert(name, view);
        }

        let Some(view) = views.get_mut(name) else { continue };
        for shortfall in inputs.shortfalls.iter().flatten().filter(|shortfall| shortfall.model == *pool.key) {
            if shortfall.reason.is_temporary() {
                view.has_temporary_shortfall = true;
            } else {
                view.lasting_shortfall = Some(shortfall);
            }
        }
    }

    let statuses = inputs.statuses();
    for (replica, status) in state.replicas().values().zip(statuses.placed()) {
        let Some(pool) = state.pool(&replica.model) else { continue };
        let Some(view) = views.get_mut(&pool.version.id) else { continue };

        view.replicas.push(ReplicaView {
            fence: status.fence,
            replica,
            conditions: status.conditions.clone(),
            standing: standing(inputs, history, replica, status),
            is_prefill: pool.key != pool.version,
        });
    }

    views.into_values().collect()
}

fn standing<'a>(
    inputs: &ProblemInputs<'_>,
    history: &FleetHistory,
    replica: &Replica,
    status: &ReplicaStatus<'a>,
) -> Standing<'a> {
    let broken = |condition: Condition<'_>| Standing::Broken(format!("{} {condition}", status.fence.replica));

    let is_failure = |condition: &Condition<'_>| {
        matches!(condition, Condition::EngineFailed { .. } | Condition::EngineRestarting { .. })
    };
    let failure = status.conditions.iter().copied().find(is_failure);

    match (status.phase(), status.blocking_condition(), failure) {
        (_, Some(Condition::NodeSilent(_)), _) if inputs.now < inputs.lease => Standing::Unknown,
        (Phase::Unknown, Some(condition), _) | (_, _, Some(condition)) => broken(condition),
        (Phase::Stopping, ..) | (_, Some(Condition::ScalingDown | Condition::VersionRejected(_)), _) => {
            Standing::Stopping
        }
        (Phase::Starting | Phase::Failed | Phase::Unknown, ..) => {
            start_standing(inputs.state, history, status.fence, replica)
        }
        (Phase::Running, Some(condition @ (Condition::MemberSilent | Condition::ChecksFailed { .. })), _) => {
            broken(condition)
        }
        (Phase::Running, Some(condition), _) => Standing::KeptOut(condition),
        (Phase::Running, None, _) if status.tier() == PriorityTier::Open => Standing::Serving,
        (Phase::Running, None, _) => Standing::Reserve,
    }
}

/// Tells a start that an admin or the autoscaler has asked for from one that follows a fault.
fn start_standing<'a>(
    state: &ClusterState,
    history: &FleetHistory,
    fence: Fence,
    replica: &Replica,
) -> Standing<'a> {
    let id = fence.replica;
    if history.was_ready(fence) {
        return Standing::Broken(format!("{id} starts again, because its node has restarted"));
    }

    let follows_fault = match replica.reason {
        MoveReason::GpusDrain { node } => !state.is_drained(node),
        MoveReason::NodeLost { .. }
        | MoveReason::ReplicaFailed { .. }
        | MoveReason::GroupRestarted
        | MoveReason::FailedChecks => true,
        _ => false,
    };

    if follows_fault {
        Standing::Broken(format!("{id} is starting, because {}", replica.reason))
    } else {
        Standing::Starting
    }
}
