//! Events: a bounded history of what the cluster did and why.
//!
//! Events are derived from the commands that take effect, so every coordinator has the same history without further writes. They
//! never name tenants or keys, which belong in the audit log.

use helixflow_model::{
    HandoverProgress, ModelId, NodeId, RegionStatus, ReplicaId, SchedulingState, UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, Command, DeploymentChange, Finding, Move, MoveReason, NodeHealth, NodeUuid, RolloutPhase,
    RolloutStep, ScalingStep, SharedMap,
};

/// The number of events that the state keeps.
pub const MAX_EVENTS: usize = 1000;
/// The most events of one command, so that one large plan does not displace the whole history.
const MAX_EVENTS_PER_COMMAND: usize = 64;

/// Something that the cluster did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// The time by the leader's clock.
    pub time: UnixMillis,
    /// Whether it reports a fault or the reaction to one.
    pub is_warning: bool,
    /// The kind of event, such as `NodeLost`. A string, so that a new kind needs no feature level.
    pub reason: String,
    /// The model that it concerns.
    pub model: Option<ModelId>,
    /// The nodes that it concerns.
    pub nodes: Vec<NodeId>,
    /// What happened, and why.
    pub message: String,
}

/// The beginning or the end of a handover. It has only counts, and nothing of a conversation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverRecord {
    /// The replica that is about to stop.
    pub replica: ReplicaId,
    /// The replica's model.
    pub model: ModelId,
    /// The replica's node.
    pub node: NodeId,
    /// The counts of the replica's conversations.
    pub progress: HandoverProgress,
    /// Whether the handover has ended.
    pub has_ended: bool,
}

impl HandoverRecord {
    fn event(&self) -> ClusterEvent {
        let Self { replica, model, node, progress, has_ended } = self;
        let event = if *has_ended {
            ClusterEvent::of_model("HandoverEnded", model, format!("{replica}: {progress}"))
                .warning_if(progress.cold > 0)
        } else {
            let message =
                format!("{replica} is about to stop; conversations to hand over: {}", progress.total());
            ClusterEvent::of_model("HandoverStarted", model, message)
        };
        ClusterEvent { nodes: vec![*node], ..event }
    }
}

impl ClusterEvent {
    pub(super) fn new(reason: &str, message: String) -> Self {
        Self {
            time: UnixMillis(0),
            is_warning: false,
            reason: reason.to_owned(),
            model: None,
            nodes: Vec::new(),
            message,
        }
    }

    pub(super) fn of_node(reason: &str, node: NodeId, predicate: &str) -> Self {
        Self { nodes: vec![node], ..Self::new(reason, format!("{node} {predicate}")) }
    }

    pub(super) fn of_model(reason: &str, model: &ModelId, message: String) -> Self {
        Self { model: Some(model.clone()), ..Self::new(reason, message) }
    }

    pub(super) fn warning_if(self, is_warning: bool) -> Self {
        Self { is_warning, ..self }
    }
}

impl ClusterState {
    /// The most recent events, by serial number.
    pub fn events(&self) -> &SharedMap<u64, ClusterEvent> {
        &self.events
    }

    pub(super) fn record_events(&mut self, mut events: Vec<ClusterEvent>) {
        if events.len() > MAX_EVENTS_PER_COMMAND {
            let omitted = events.split_off(MAX_EVENTS_PER_COMMAND - 1).len();
            events
                .push(ClusterEvent::new("EventsOmitted", format!("{omitted} more changes at the same time")));
        }

        for event in events {
            let serial = self.events.last().map_or(1, |(last, _)| last.saturating_add(1));
            self.insert_event(serial, event);
        }
    }

    pub(super) fn insert_event(&mut self, serial: u64, event: ClusterEvent) {
        self.events.insert_mut(serial, ClusterEvent { time: self.clock, ..event });

        let oldest = self.events.first().map(|(oldest, _)| *oldest);
        if let Some(oldest) = oldest.filter(|_| self.events.size() > MAX_EVENTS) {
            self.events.remove_mut(&oldest);
        }
    }

    /// Returns the events that a command causes if it takes effect. Call it before the command is applied.
    pub(super) fn events_of(&self, command: &Command) -> Vec<ClusterEvent> {
        if !self.records_events() {
            return Vec::new();
        }

        match command {
            Command::ApplyPlan { moves, .. } => {
                moves.iter().filter_map(|step| self.move_event(step)).collect()
            }
            Command::ApplyDeployments { changes, remove } => {
                let changed = changes.iter().filter_map(|(name, change)| self.deployment_event(name, change));
                let removed = remove.iter().map(|name| {
                    ClusterEvent::of_model("ModelRemoved", name, "an admin removed the model".to_owned())
                });
                changed.chain(removed).collect()
            }
            Command::SetRestarts { replicas, options } => {
                self.restart_event(replicas, options.is_some()).into_iter().collect()
            }
            Command::RecordVerdict { fence, verdict } => {
                self.verdict_event(*fence, verdict).into_iter().collect()
            }
            Command::LiftBlocks { hashes } => self.lift_events(hashes),
            Command::RecordProblems { log } => self.problem_log.events_until(log),
            Command::RecordHeat { changes } => changes
                .iter()
                .filter_map(|(id, heat)| {
                    let before = self.nodes.get(id)?.heat.heat.scheduling;
                    let now = heat.scheduling;
                    let band = heat.band.as_str();
                    let text =
                        format!("went from {} to {}; its best GPU is {band}", before.as_str(), now.as_str());
                    (before != now).then(|| {
                        ClusterEvent::of_node("GpuStateChanged", *id, &text).warning_if(now > before)
                    })
                })
                .collect(),
            _ => self.member_event(command).or_else(|| self.model_event(command)).into_iter().collect(),
        }
    }

    fn member_event(&self, command: &Command) -> Option<ClusterEvent> {
        Some(match command {
            Command::JoinNode { uuid, advertise, .. } => self.join_event(*uuid, advertise)?,
            Command::SetNodeHealth { node, health: NodeHealth::Lost, .. } => {
                ClusterEvent::of_node("NodeLost", *node, "is lost: it has not reported for a whole lease")
                    .warning_if(true)
            }
            Command::SetNodeHealth { node, .. } => {
                ClusterEvent::of_node("NodeReturned", *node, "reports again")
            }
            Command::SetScheduling { node, scheduling, .. } => match scheduling {
                SchedulingState::Draining => {
                    ClusterEvent::of_node("NodeDraining", *node, "is drained by an admin")
                }
                SchedulingState::Cordoned => {
                    ClusterEvent::of_node("NodeCordoned", *node, "is cordoned by an admin")
                }
                _ => ClusterEvent::of_node("NodeUncordoned", *node, "is uncordoned by an admin"),
            },
            Command::ForceDrain { node } => {
                ClusterEvent::of_node("NodeDraining", *node, "is drained by an admin, with force")
            }
            Command::RemoveNode { node } => {
                ClusterEvent::of_node("NodeRemoved", *node, "is removed by an admin")
            }
            Command::AdmitCoordinator { id, coordinator, .. } => {
                ClusterEvent::new("CoordinatorAdded", format!("{id} joined at {}", coordinator.grpc))
            }
            Command::SetRecipe { name, recipe } => {
                let verb = if recipe.is_some() { "set" } else { "removed" };
                ClusterEvent::new("RecipeChanged", format!("an admin {verb} the recipe {name}"))
            }
            Command::SetPowerBudgets { watts } => power_event(watts),
            Command::RemoveCoordinator { id } => {
                ClusterEvent::new("CoordinatorRemoved", format!("{id} is removed"))
            }
            Command::SetRegionStatus { region, status, expected } => {
                let is_down = matches!(status, RegionStatus::Suspect | RegionStatus::Failed);
                let why = match expected {
                    None => "set by an admin",
                    Some(_) if is_down => "its coordinators are silent",
                    Some(_) => "its coordinators answer again",
                };
                ClusterEvent::new("RegionChanged", format!("region {region} is {status}: {why}"))
                    .warning_if(is_down)
            }
            _ => return None,
        })
    }

    fn join_event(&self, uuid: NodeUuid, address: &str) -> Option<ClusterEvent> {
        let Some((id, known)) = self.node_by_uuid(uuid) else {
            let id = NodeId(self.last_node.saturating_add(1));
            return Some(ClusterEvent::of_node("NodeJoined", id, &format!("joined at {address}")));
        };
        let text = || format!("moved from {} to {address}", known.advertise);
        (known.advertise != address).then(|| ClusterEvent::of_node("NodeAddressChanged", id, &text()))
    }

    fn model_event(&self, command: &Command) -> Option<ClusterEvent> {
        let (reason, model, message) = match command {
            Command::AddVersion { spec, .. } => {
                ("ModelAdded", &spec.id, format!("an admin added version {}", spec.version))
            }
            Command::ScaleModel { model, version, replicas } => (
                "ModelScaled",
                model,
                format!("an admin set the replicas of version {version} to {replicas}"),
            ),
            Command::SetTraffic { model, version, traffic } => (
                "TrafficChanged",
                model,
                format!("an admin set the traffic of version {version} to {} %", traffic.0),
            ),
            Command::RemoveModel { model, version } => {
                ("ModelRemoved", model, format!("an admin removed version {version}"))
            }
            Command::RecordHandover { record } => return Some(record.event()),
            Command::RecordFinding { name, finding: Finding::Crash { description, .. }, .. } => {
                let message = format!("the rollout is halted, because {description}");
                return Some(ClusterEvent::of_model("RolloutHalted", name, message).warning_if(true));
            }
            Command::RecordFinding { name, version, finding } => {
                let after = self.with_finding(name, version, finding.clone()).ok()?.findings.regression;
                let message = after.filter(|_| self.deployments[name].findings.regression.is_none())?;
                return Some(ClusterEvent::of_model("Regression", name, message).warning_if(true));
            }
            Command::StepRollout { name, step, .. } => return self.rollout_event(name, step),
            Command::Autoscale { name, step, .. } => return self.scaling_event(name, step),
            Command::RecordStart { name, version, error: Some(error) } => {
                let message = format!("version {version} failed {error}");
                return Some(ClusterEvent::of_model("StartFailed", name, message).warning_if(true));
            }
            Command::RecordAdapter { name, health, .. } => {
                match (&self.adapters.get(name)?.health.failure, &health.failure) {
                    (None, Some(error)) => {
                        let message = format!("the adapter cannot be loaded {error}");
                        return Some(ClusterEvent::of_model("AdapterFailed", name, message).warning_if(true));
                    }
                    (Some(_), None) => (
                        "AdapterRecovered",
                        name,
                        "no replica fails to load the adapter any longer".to_owned(),
                    ),
                    _ => return None,
                }
            }
            Command::BlockRequest { request: Some(request), .. } => {
                let message = format!(
                    "a request has crashed engines of version {}, and is refused for an hour: `helixflow logs` shows their errors",
                    request.model.version
                );
                return Some(
                    ClusterEvent::of_model("RequestBlocked", &request.model.id, message).warning_if(true),
                );
            }
            Command::RollBack { name, reason, .. } => {
                let why = reason.as_deref().unwrap_or("an admin requested it");
                let event =
                    ClusterEvent::of_model("RolledBack", name, format!("rolling back, because {why}"));
                return Some(event.warning_if(reason.is_some()));
            }
            _ => return None,
        };
        Some(ClusterEvent::of_model(reason, model, message))
    }

    fn deployment_event(&self, name: &ModelId, change: &DeploymentChange) -> Option<ClusterEvent> {
        if let Some(base) = &change.spec.base {
            let version = change.version.name();
            let is_known = self
                .adapters
                .get(name)
                .is_some_and(|adapter| adapter.weights.version() == version && adapter.spec() == change.spec);
            return (!is_known).then(|| {
                ClusterEvent::of_model(
                    "AdapterApplied",
                    name,
                    format!("an admin applied version {version} on {base}"),
                )
            });
        }

        let version = change.version.name();
        let replicas = change.spec.replicas;
        let (reason, message) = match self.deployment(name) {
            None => ("ModelAdded", format!("an admin added version {version}; desired replicas: {replicas}")),
            Some(old) if old.version != version => {
                ("RolloutStarted", format!("an admin replaced version {} with {version}", old.version))
            }
            Some(old) if old.spec.replicas != replicas => (
                "ModelScaled",
                format!("an admin changed the replicas from {} to {replicas}", old.spec.replicas),
            ),
            Some(old) if old.spec != change.spec => {
                ("ModelChanged", "an admin changed the deployment".to_owned())
            }
            Some(_) => return None,
        };
        Some(ClusterEvent::of_model(reason, name, message))
    }

    fn scaling_event(&self, name: &ModelId, step: &ScalingStep) -> Option<ClusterEvent> {
        let ScalingStep { replicas, record, reason } = step;
        if let Some(model) = self.pool_owner(name) {
            let before = self.deployments.get(model)?.spec.prefill.replicas;
            let message =
                format!("the autoscaler changed the prefill replicas from {before} to {replicas}: {reason}");
            return Some(ClusterEvent::of_model("ModelAutoscaled", model, message));
        }

        let before = self.deployments.get(name)?;
        if before.spec.replicas != *replicas {
            let message = format!(
                "the autoscaler changed the replicas from {} to {replicas}: {reason}",
                before.spec.replicas
            );
            return Some(ClusterEvent::of_model("ModelAutoscaled", name, message));
        }

        let draining: Vec<String> =
            record.draining.difference(&before.scaling.draining).map(ToString::to_string).collect();
        let message = format!("draining {} to make room for another model", draining.join(", "));
        let desired: usize = self.versions(name).iter().map(|(_, spec)| spec.replicas as usize).sum();
        (!draining.is_empty() && record.draining.len() + desired > self.replicas_of(name))
            .then(|| ClusterEvent::of_model("ReplicaDraining", name, message))
    }

    fn replicas_of(&self, name: &ModelId) -> usize {
        self.replicas.values().filter(|replica| replica.model.id == *name).count()
    }

    /// Only a change of phase is an event: the steps within a phase show as replicas that are placed and removed.
    fn rollout_event(&self, name: &ModelId, step: &RolloutStep) -> Option<ClusterEvent> {
        let deployment = self.deployments.get(name)?;
        let (reason, progress) = match step.phase {
            phase if phase == deployment.rollout.map(|rollout| rollout.phase) => return None,
            None => ("RolloutCompleted", "is complete"),
            Some(RolloutPhase::Canary) => ("RolloutAdvanced", "starts a canary"),
            Some(RolloutPhase::Replacing) => ("RolloutAdvanced", "replaces the old replicas"),
            Some(RolloutPhase::Draining) => ("RolloutAdvanced", "drains the last old replicas"),
            Some(RolloutPhase::Finishing) => ("RolloutAdvanced", "starts the last new replicas"),
        };

        Some(ClusterEvent::of_model(
            reason,
            name,
            format!("the rollout of version {} {progress}", deployment.version),
        ))
    }

    fn move_event(&self, step: &Move) -> Option<ClusterEvent> {
        let (kind, fence, targets, reason) = match step {
            Move::PlaceReplica { shards, reason, .. } => ("ReplicaPlaced", None, shards.as_slice(), reason),
            Move::MoveReplica {
                fence,
                reason: reason @ (MoveReason::Restarted { .. } | MoveReason::FailedChecks),
                ..
            } => ("ReplicaRestarted", Some(fence), &[][..], reason),
            Move::MoveReplica { fence, shards, reason } => {
                ("ReplicaMoved", Some(fence), shards.as_slice(), reason)
            }
            Move::RemoveReplica { fence, reason } => ("ReplicaRemoved", Some(fence), &[][..], reason),
            Move::AdoptGpus { .. } => return None,
        };

        let replica = fence.and_then(|fence| self.replicas.get(&fence.replica));
        let model = if let Move::PlaceReplica { model, .. } = step { model } else { &replica?.model.id };
        let shards = replica.into_iter().flat_map(|replica| &replica.shards).chain(targets);
        let mut nodes: Vec<NodeId> = shards.map(|shard| shard.node).collect();
        nodes.dedup();

        // A replacement also concerns the node that it makes up for.
        if let Move::PlaceReplica { reason: MoveReason::NodeLost { node }, .. } = step
            && self.names_evidence()
        {
            nodes.insert(0, *node);
        }

        let is_routine = matches!(
            reason,
            MoveReason::BelowTarget { .. }
                | MoveReason::AboveTarget { .. }
                | MoveReason::Superseded
                | MoveReason::Yielded { .. }
                | MoveReason::MakesRoom { .. }
                | MoveReason::Restarted { .. }
        );

        let message = match self.stop_evidence(step).filter(|_| self.names_evidence()) {
            Some(evidence) => evidence.annotate(&step.to_string()),
            None => step.to_string(),
        };

        Some(ClusterEvent { nodes, ..ClusterEvent::of_model(kind, model, message) }.warning_if(!is_routine))
    }
}

fn power_event(budgets: &std::collections::BTreeMap<helixflow_model::PowerScope, u32>) -> ClusterEvent {
    let text = match budgets.first_key_value().filter(|_| budgets.len() == 1) {
        Some((scope, 0)) => format!("the power budget of {scope} is removed"),
        Some((scope, watts)) => format!("the power budget of {scope} is {watts} W"),
        None => format!("{} power budgets are changed", budgets.len()),
    };
    ClusterEvent::new("PowerBudgetChanged", text)
}
