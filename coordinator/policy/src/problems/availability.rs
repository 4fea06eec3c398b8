//! Models that cannot answer or lack replicas, and rollouts and drains that do not advance.
//!
//! The hard part is to tell a fault from work that an admin has asked for. For example, a model's only replica fills the only machine,
//! and took 30 minutes to start. A rollout with `max_unavailable: 1` stops it, and the model is down while the new one starts. That is
//! no problem for 38 minutes. If the new replica fails, or its node goes silent, it is one at once.

use std::time::Duration;

use helixflow_model::in_words;

use super::replicas::{ModelView, ReplicaView, Standing, model_views};
use super::{ClusterProblem, FleetHistory, ProblemInputs, ProblemKind};
use crate::health::Condition;
use crate::state::StartStatus;

/// The start time of a model that nobody has measured.
const ASSUMED_START: Duration = Duration::from_mins(30);
/// The margin on a start's duration, for stopping the old engine and placing the new one.
const START_MARGIN: Duration = Duration::from_mins(1);
/// The least time without progress after which a rollout or a drain has stalled. The longest answers and a reboot fit into it.
const MIN_STALL: Duration = Duration::from_mins(30);

pub(super) fn problems(inputs: &ProblemInputs<'_>, history: &FleetHistory) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();
    for view in model_views(inputs, history) {
        let model = Model { inputs, history, view };
        problems.extend(model.kept_out_replicas());

        if model.view.is_down() {
            problems.extend(model.outage());
        } else {
            problems.extend(model.missing_replicas());
            problems.extend(model.stalled_work());
        }
    }

    problems
}

/// One model, with all that is known about it.
struct Model<'a> {
    inputs: &'a ProblemInputs<'a>,
    history: &'a FleetHistory,
    view: ModelView<'a>,
}

impl Model<'_> {
    fn outage(&self) -> Option<ClusterProblem> {
        let name = self.view.name;
        let down_for = self.history.down_for(name, self.inputs.now);

        let reason = match self.fault().or_else(|| self.first_kept_out()) {
            Some(fault) => fault,
            // An outage lasts until the model answers, also once its replacement starts as usual.
            None if self.inputs.is_open(ProblemKind::ModelUnavailable, name.as_str()) => self.activity(),
            None if self.view.has(&Standing::Unknown) || self.is_first_start() => return None,
            None if !self.is_downtime_allowed(down_for) => self.activity(),
            None if down_for <= self.allowed_downtime() => return None,
            None => format!(
                "its planned downtime has outlasted the {} that a start takes, and {}",
                in_words(self.start_time()),
                self.activity()
            ),
        };

        let fallback = self.view.deployment.spec.fallback.as_ref();
        let fallback = fallback.map(|other| format!(", so its requests go to {other}")).unwrap_or_default();
        let cause = format!("{name} cannot answer{fallback}: {reason}");
        let next_step = if self.view.replicas.is_empty() {
            "`helixflow plan` shows what keeps each node from it".to_owned()
        } else {
            format!("`helixflow status` shows its replicas, and `helixflow logs {name}` their engines")
        };

        let problem = ClusterProblem::of_model(ProblemKind::ModelUnavailable, name, cause, next_step);
        Some(ClusterProblem { since: self.inputs.before_now(down_for), ..problem })
    }

    /// Describes the first replica that has failed, is silent, or starts after a fault.
    fn fault(&self) -> Option<String> {
        self.view.replicas.iter().find_map(|replica| match &replica.standing {
            Standing::Broken(fault) => Some(fault.clone()),
            _ => None,
        })
    }

    fn first_kept_out(&self) -> Option<String> {
        self.view.replicas.iter().find_map(|replica| {
            let reason = self.reason_to_keep_out(replica)?;
            Some(format!("{} runs, but {reason}", replica.fence.replica))
        })
    }

    /// Describes a model that is down without a fault.
    fn activity(&self) -> String {
        if self.view.has(&Standing::Starting) {
            "its replica is starting".to_owned()
        } else if self.view.has(&Standing::Stopping) {
            "its replica is stopping".to_owned()
        } else {
            self.view.lasting_shortfall.map_or_else(|| "no replica is ready".to_owned(), ToString::to_string)
        }
    }

    /// Whether a new model starts. That has no limit here, since a download may take hours, and its node fails a start that hangs.
    fn is_first_start(&self) -> bool {
        let deployment = &self.view.deployment;
        deployment.start == StartStatus::Pending && deployment.previous.is_none() && self.view.advances()
    }

    /// Whether an admin has allowed the model to be down for the time of a start.
    fn is_downtime_allowed(&self, down_for: Duration) -> bool {
        let view = &self.view;

        let is_rollout = view.is_rolling_out() && view.deployment.rollback_reason.is_none();
        let scales_to_zero = view.deployment.spec.autoscaling.is_some_and(|limits| limits.min == 0);
        if is_rollout || scales_to_zero {
            return true;
        }

        if view.replicas.is_empty() {
            let awaits_plan = view.lasting_shortfall.is_none() && down_for < self.inputs.lease;
            return awaits_plan || view.has_temporary_shortfall;
        }

        // After a restart of the whole machine, the replica is older than this coordinator's memory.
        let is_planned = |replica: &ReplicaView<'_>| {
            self.history.is_new(replica.fence) && replica.standing != Standing::Stopping
        };
        view.replicas.iter().all(is_planned)
    }

    fn start_time(&self) -> Duration {
        let name = self.view.name;
        let recorded = self.inputs.state.problem_log().start_time(name);
        self.history.start_time(name).or(recorded).unwrap_or(ASSUMED_START)
    }

    /// No two starts take the same time, so the measured one gets a margin.
    fn allowed_downtime(&self) -> Duration {
        let start_time = self.start_time();
        start_time.saturating_add(start_time / 4).saturating_add(START_MARGIN)
    }

    fn has_stalled(&self) -> bool {
        let stalled_for = self.history.stalled_for(self.view.name, self.inputs.now);
        !self.view.advances() && stalled_for > self.allowed_downtime().max(MIN_STALL)
    }

    fn missing_replicas(&self) -> Option<ClusterProblem> {
        let view = &self.view;
        let name = view.name;
        let answering = view.answering();
        let required = view.required();

        // Prefill replicas are not counted, so only a fault or a shortfall shows that one is missing.
        let has_prefill = view.deployment.spec.template.launch.prefill.is_some();
        if answering >= required && !has_prefill {
            return None;
        }

        let state = self.inputs.state;
        let has_drained_node = state.nodes().keys().any(|id| state.is_drained(*id));
        let is_planned = view.deployment.rollout.is_some() || (has_drained_node && !self.has_stalled());
        let shortfall = view.lasting_shortfall.filter(|_| !is_planned && view.deployment.spec.replicas > 0);

        let reason = match (self.fault(), shortfall) {
            (Some(fault), Some(shortfall)) => format!("{fault}, and {shortfall}"),
            (Some(fault), None) => fault,
            (None, Some(shortfall)) => shortfall.to_string(),
            (None, None) => return None,
        };

        let cause = format!(
            "{name} answers with {answering} of {} replicas: {reason}",
            view.deployment.spec.replicas
        );
        let next_step = "`helixflow status` shows its replicas, and `helixflow plan` why none is placed";
        Some(ClusterProblem::of_model(ProblemKind::ReplicasMissing, name, cause, next_step))
    }

    fn stalled_work(&self) -> Option<ClusterProblem> {
        // A halt is a problem of its own.
        if !self.has_stalled() || self.view.deployment.halt_reason().is_some() {
            return None;
        }

        let name = self.view.name;
        let stalled_for = self.history.stalled_for(name, self.inputs.now);

        let problem = if self.view.is_rolling_out() {
            let shortfall =
                self.view.lasting_shortfall.map(|shortfall| format!(": {shortfall}")).unwrap_or_default();
            let cause = format!("the rollout of {name} does not advance{shortfall}");
            let next_step = format!("see `helixflow plan`, or return with `helixflow model rollback {name}`");
            ClusterProblem::of_model(ProblemKind::RolloutStalled, name, cause, next_step)
        } else {
            let (replica, node) = self.view.on_drained_node(self.inputs.state)?;
            let cause = format!("{replica} of {name} stays on the drained {node}, and no replacement starts");
            let next_step =
                format!("make room on another node, or end the drain with `helixflow node uncordon {node}`");
            let problem = ClusterProblem::of_model(ProblemKind::DrainStalled, name, cause, next_step);
            ClusterProblem { node: Some(node), ..problem }
        };

        Some(ClusterProblem { since: self.inputs.before_now(stalled_for), ..problem })
    }

    fn kept_out_replicas(&self) -> impl Iterator<Item = ClusterProblem> {
        self.view.replicas.iter().filter_map(|replica| {
            let id = replica.fence.replica;
            let name = self.view.name;
            let reason = self.reason_to_keep_out(replica)?;

            let cause = format!("{id} of {name} runs, but gets no requests, because it {reason}");
            let next_step = "`helixflow status` shows the state of its node and its GPUs";
            let problem = ClusterProblem::new(ProblemKind::ReplicaNotRouted, id, cause, next_step);
            Some(ClusterProblem { model: Some(name.clone()), node: replica.replica.head(), ..problem })
        })
    }

    /// Returns the condition for which a replica with a working engine gets no requests, unless that is expected.
    fn reason_to_keep_out<'r>(&self, replica: &ReplicaView<'r>) -> Option<Condition<'r>> {
        let is_of_gpu = |condition: &Condition<'_>| {
            matches!(condition, Condition::GpuOverheated(_) | Condition::GpuDraining(_))
        };

        match replica.standing {
            Standing::KeptOut(Condition::PrefillMissing) if self.view.advances() => None,
            Standing::KeptOut(condition) => Some(condition),
            // A slow replica is a problem of its own.
            Standing::Reserve if self.view.has(&Standing::Serving) => {
                replica.conditions.iter().copied().find(is_of_gpu)
            }
            _ => None,
        }
    }
}
