//! The condition of each model's replicas, from the state, the reports and the routing table.

use std::collections::BTreeMap;

use helixflow_model::{Fence, ModelId, NodeId, ReplicaId, SchedulingState, ShardPhase, ShardReport};

use super::nodes::is_drained;
use super::{FleetHistory, ProblemInputs};
use crate::placement::ShortfallReason;
use crate::routing::{PriorityTier, RoutingTable};
use crate::state::{ClusterState, Deployment, MoveReason, Replica};

/// The condition of a replica, as it affects its model's service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// It takes requests.
    Serving,
    /// The replica takes requests only if no other can, because it is slow, or a GPU is hot or is being taken out.
    Reserve,
    /// It starts for the first time, and for no fault.
    Starting,
    /// It is ready, but cannot compute prompts itself, and has no prefill replica.
    AwaitsPrefill,
    /// It finishes its requests, because its node shuts down or the autoscaler removes it.
    Stopping,
    /// This coordinator has just started, and has no report of it yet.
    Unknown,
    /// It is ready, but takes no requests, for this reason.
    KeptOut(String),
    /// It has failed, is silent, or starts because of a fault, as this sentence says.
    Broken(String),
}

/// A placed replica.
pub(super) struct ReplicaView<'a> {
    pub(super) fence: Fence,
    pub(super) replica: &'a Replica,
    pub(super) condition: Condition,
    pub(super) is_prefill: bool,
}

/// A model with all its replicas, of every version and pool.
pub(super) struct ModelView<'a> {
    pub(super) name: &'a ModelId,
    pub(super) deployment: Deployment,
    pub(super) replicas: Vec<ReplicaView<'a>>,
    /// A shortfall of the leader's plan that needs an admin.
    pub(super) lasting_shortfall: Option<&'a str>,
    /// Whether the plan waits for something that ends by itself, such as a download.
    pub(super) has_temporary_shortfall: bool,
}

impl ReplicaView<'_> {
    pub(super) const fn answers(&self) -> bool {
        matches!(self.condition, Condition::Serving | Condition::Reserve)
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

    pub(super) fn has(&self, condition: &Condition) -> bool {
        self.replicas.iter().any(|view| view.condition == *condition)
    }

    /// Whether a rollout is under way that does not pause for an admin's decision.
    pub(super) fn is_rolling_out(&self) -> bool {
        self.deployment.rollout.is_some() && self.deployment.paused_at().is_none()
    }

    /// Whether a replica starts, or the plan waits for something that ends by itself.
    pub(super) fn advances(&self) -> bool {
        self.has(&Condition::Starting) || self.has_temporary_shortfall
    }

    /// Returns a replica that is still on a drained node.
    pub(super) fn on_drained_node(&self, state: &ClusterState) -> Option<(ReplicaId, NodeId)> {
        self.replicas.iter().find_map(|view| {
            let shard = view.replica.shards.iter().find(|shard| is_drained(state, shard.node))?;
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

        // The leader sends its shortfalls as sentences, which begin with the pool and end with the reason.
        let Some(view) = views.get_mut(name) else { continue };
        let beginning = format!("{} lacks ", pool.key);
        for shortfall in inputs.shortfalls.iter().flatten().filter(|text| text.starts_with(&beginning)) {
            if ShortfallReason::TEMPORARY.iter().any(|reason| shortfall.ends_with(&reason.to_string())) {
                view.has_temporary_shortfall = true;
            } else {
                view.lasting_shortfall = Some(shortfall);
            }
        }
    }

    let tiers = routed_tiers(inputs);
    for (id, replica) in state.replicas() {
        let Some(pool) = state.pool(&replica.model) else { continue };
        let Some(view) = views.get_mut(&pool.version.id) else { continue };

        let fence = Fence { replica: *id, generation: replica.generation };
        let condition = condition(inputs, history, fence, replica, tiers.get(id).copied());
        view.replicas.push(ReplicaView { fence, replica, condition, is_prefill: pool.key != pool.version });
    }

    views.into_values().collect()
}

/// Returns the replicas that a gateway routes to. A gateway also tries those of silent nodes, which do not count here.
fn routed_tiers(inputs: &ProblemInputs<'_>) -> BTreeMap<ReplicaId, PriorityTier> {
    let mut reports = inputs.reports.clone();
    reports.retain(|node, _| inputs.fresh_report(*node).is_some());

    let table = RoutingTable::build(inputs.state, &reports, |_, _| 0);
    table.candidates().map(|candidate| (candidate.fence.replica, candidate.tier)).collect()
}

fn condition(
    inputs: &ProblemInputs<'_>,
    history: &FleetHistory,
    fence: Fence,
    replica: &Replica,
    tier: Option<PriorityTier>,
) -> Condition {
    let id = fence.replica;

    if let Some(tier) = tier {
        return match replica.head().filter(|head| inputs.unreachable.contains(head)) {
            Some(head) => Condition::KeptOut(format!("no gateway can connect to {head}")),
            None if tier == PriorityTier::Open => Condition::Serving,
            None => Condition::Reserve,
        };
    }

    let mut shards: Vec<(NodeId, Option<&ShardReport>)> = Vec::new();
    for node in replica.shards.iter().map(|shard| shard.node) {
        if inputs.state.is_node_lost(node) {
            return Condition::Broken(format!("{id} is on {node}, which is lost"));
        }

        match inputs.fresh_report(node) {
            Some(timed) => {
                shards.push((node, timed.report.replicas.iter().find(|shard| shard.fence == fence)));
            }
            None if inputs.now < inputs.lease => return Condition::Unknown,
            None => return Condition::Broken(format!("{id} is on {node}, which does not report")),
        }
    }

    let reported = || shards.iter().filter_map(|(node, shard)| Some((*node, (*shard)?)));
    if let Some((node, shard)) = reported().find(|(_, shard)| shard.phase == ShardPhase::Failed) {
        return Condition::Broken(format!("{id} has failed on {node}: {}", shard.detail));
    }

    if let Some((node, shard)) = reported().find(|(_, shard)| shard.failures.count > 0) {
        return Condition::Broken(format!(
            "{id} starts again on {node}, after: {}",
            shard.failures.last_error
        ));
    }

    let is_draining = reported().any(|(_, shard)| shard.phase == ShardPhase::Draining);
    if is_draining || inputs.state.is_scaling_away(&replica.model.id, id) {
        return Condition::Stopping;
    }

    let ready = reported().filter(|(_, shard)| shard.phase == ShardPhase::Ready).count();
    if ready < shards.len() {
        return start_condition(inputs.state, history, fence, replica);
    }

    if inputs.state.is_withdrawn(fence) {
        return Condition::Broken(format!("{id} has failed its checks"));
    }

    if reported().any(|(_, shard)| shard.awaits_member) {
        return Condition::Broken(format!("{id} waits for a member of its group that is silent or frozen"));
    }

    match reported().find(|(node, shard)| has_quarantined_gpu(inputs, *node, shard)) {
        Some((node, _)) => Condition::KeptOut(format!("one of its GPUs on {node} is quarantined")),
        None => Condition::AwaitsPrefill,
    }
}

/// Tells a start that an admin or the autoscaler has asked for from one that follows a fault.
fn start_condition(
    state: &ClusterState,
    history: &FleetHistory,
    fence: Fence,
    replica: &Replica,
) -> Condition {
    let id = fence.replica;
    if history.was_ready(fence) {
        return Condition::Broken(format!("{id} starts again, because its node has restarted"));
    }

    let follows_fault = match replica.reason {
        MoveReason::GpusDrain { node } => !is_drained(state, node),
        MoveReason::NodeLost { .. }
        | MoveReason::ReplicaFailed { .. }
        | MoveReason::GroupRestarted
        | MoveReason::FailedChecks => true,
        _ => false,
    };

    if follows_fault {
        Condition::Broken(format!("{id} is starting, because {}", replica.reason))
    } else {
        Condition::Starting
    }
}

fn has_quarantined_gpu(inputs: &ProblemInputs<'_>, node: NodeId, shard: &ShardReport) -> bool {
    let gpus = inputs.fresh_report(node).into_iter().flat_map(|timed| &timed.report.gpus);
    let mut own = gpus.filter(|gpu| shard.gpus.is_empty() || shard.gpus.contains(&gpu.info.gpu));
    own.any(|gpu| gpu.assessment.scheduling == SchedulingState::Quarantined)
}
