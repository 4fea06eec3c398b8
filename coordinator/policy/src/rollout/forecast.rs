//! The capacity that a rollout leaves, for a dry run. The forecast runs the planner and the rollout's own steps, and assumes that every
//! start succeeds and takes the same time.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use helixflow_model::{Fence, ModelId};

use super::health::{PartsHealth, VersionHealth};
use super::monitor::{is_blocked, lacks_successor};
use super::step::{RolloutInputs, next_step};
use crate::placement::{EngineObstacle, PlacementInputs, plan};
use crate::state::{ClusterState, CommandOutcome, ModelKey};

/// The most plans of one forecast, times the nodes of the cluster. A rollout with the default strategy takes about thirty plans.
const MAX_WORK: usize = 8192;
const MAX_PLANS: usize = 512;

/// The course of one rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutForecast {
    /// The deployment.
    pub model: ModelId,
    /// The least capacity, in percent.
    pub least_percent: u32,
    /// The starts, one after the other, during which the capacity is reduced.
    pub reduced_starts: u32,
    /// Whether the rollout comes to an end or to its pause.
    pub is_complete: bool,
    /// The measured time of a start.
    pub start_time: Option<Duration>,
}

/// Returns the forecast for the rollout of a deployment; `None` if it has none, if no old replica serves, or if the cluster is too large.
pub fn forecast(
    state: &ClusterState,
    observed: &PlacementInputs,
    model: &ModelId,
    start_time: Option<Duration>,
) -> Option<RolloutForecast> {
    let known = state.deployments().get(model).filter(|deployment| deployment.spec.replicas > 0)?;
    let version = &known.version;
    let sizes = [known.rollout?.old_replicas.max(1), known.spec.replicas];
    let percent = |versions: &BTreeMap<String, VersionHealth>| {
        let share = |(name, health): (&String, &VersionHealth)| {
            (health.ready * 1000).div_ceil(sizes[usize::from(name == version)])
        };
        (versions.iter().map(share).sum::<u32>() / 10).min(100)
    };

    // Downloads delay a rollout, but the old replicas serve meanwhile.
    let mut state = state.clone();
    let mut inputs = PlacementInputs { standby: BTreeMap::new(), ..observed.clone() };
    for obstacles in inputs.engine_obstacles.values_mut() {
        obstacles.retain(|_, obstacle| matches!(obstacle, EngineObstacle::Unfit(_)));
    }

    let before = Some(percent(&health(&state, &inputs, model))).filter(|percent| *percent > 0)?;
    let mut found = RolloutForecast {
        model: model.clone(),
        least_percent: 100,
        reduced_starts: 0,
        is_complete: true,
        start_time,
    };

    for _ in 0..MAX_PLANS.min(MAX_WORK / state.nodes().len().max(1)) {
        let planned = plan(&state, &inputs);
        let versions = health(&state, &inputs, model);
        let deployment = state.deployments().get(model)?;
        let capacity = percent(&versions);
        let is_starting = versions.values().any(|health| health.starting > 0);
        let is_at_rest = deployment.rollout.is_none()
            || (deployment.paused_at().is_some() && versions.get(version).is_some_and(|new| new.ready > 0));

        let step = RolloutInputs {
            versions,
            parts: PartsHealth::Sound,
            is_blocked: is_blocked(&planned, model, deployment),
            lacks_successor: lacks_successor(
                &planned,
                &ModelKey { id: model.clone(), version: version.clone() },
            ),
            awaits_checks: false,
            has_open_checks: false,
            elapsed: Duration::MAX,
            age: Duration::MAX,
            tracing_for: Duration::ZERO,
        };
        let command = planned.into_command().or_else(|| next_step(&state, model, &step));
        if command.is_some_and(|command| state.apply(state.epoch().0 + 1, command) == CommandOutcome::Applied)
        {
            continue;
        }

        if !is_starting {
            return Some(RolloutForecast { is_complete: is_at_rest, ..found });
        }

        if capacity < before {
            found.least_percent = found.least_percent.min(capacity * 100 / before);
            found.reduced_starts += 1;
        }

        for (id, replica) in state.replicas() {
            inputs.ready.insert(Fence { replica: *id, generation: replica.generation });
        }
    }

    None
}

fn health(
    state: &ClusterState,
    inputs: &PlacementInputs,
    model: &ModelId,
) -> BTreeMap<String, VersionHealth> {
    let mut versions = BTreeMap::<String, VersionHealth>::new();
    for (id, replica) in state.replicas().iter().filter(|(_, replica)| replica.model.id == *model) {
        let health = versions.entry(replica.model.version.clone()).or_default();
        let is_ready = inputs.is_serving(*id, replica);
        health.placed += 1;
        health.ready += u32::from(is_ready);
        health.starting += u32::from(!is_ready && !inputs.is_in_doubt(*id, replica));
    }

    versions
}

impl fmt::Display for RolloutForecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { model, least_percent, reduced_starts, is_complete, start_time } = self;
        match least_percent {
            100 if *is_complete => return write!(f, "{model} keeps its capacity"),
            100 => write!(f, "{model} keeps its capacity")?,
            50 => write!(f, "the capacity of {model} is halved")?,
            0 => write!(f, "{model} is unavailable")?,
            percent => write!(f, "the capacity of {model} falls to {percent} %")?,
        }

        let starts =
            if *reduced_starts == 1 { "one start".to_owned() } else { format!("{reduced_starts} starts") };
        match start_time.map(|time| (time * *reduced_starts).as_secs()) {
            _ if *reduced_starts == 0 => {}
            None => write!(f, " for the time of {starts}")?,
            Some(seconds @ ..120) => write!(f, " for about {} s ({starts})", seconds.max(1))?,
            Some(seconds) => write!(f, " for about {} minutes ({starts})", (seconds + 30) / 60)?,
        }

        if *is_complete {
            Ok(())
        } else {
            f.write_str(", but its rollout then waits for a spare GPU, or for a higher max_unavailable")
        }
    }
}
