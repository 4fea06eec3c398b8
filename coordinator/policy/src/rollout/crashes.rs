//! Judges the new version of a rollout by its crashes, however few requests they end.

use std::time::Duration;

use helixflow_model::{EngineCrash, ModelId, NodeId, NodeReport};

use super::health::VersionHealth;
use super::step::bounded;
use crate::placement::PlacementInputs;
use crate::state::{ClusterState, CrashId, Deployment, Finding, ModelKey};

/// The number of unexplained crashes at which a version is rolled back.
pub(super) const MAX_CRASHES: u32 = 2;
/// How long a rollback waits for gateways to trace the last crash to a request. They try the suspects one at a time, each with its whole prompt.
const MIN_TRACE_TIME: Duration = Duration::from_secs(5);
/// The wait costs nothing while the crashed engine loads its weights again, so it lasts up to this long then.
const MAX_TRACE_TIME: Duration = Duration::from_secs(300);
/// A group's crash that another node has caused is judged only within this time, since a lost node may have returned later.
const MAX_AGE_OF_BLAME: Duration = Duration::from_secs(30);

/// Returns a crash of a deployment's unproven version that is not recorded yet. `age` is the time for which the leader has observed the rollout.
pub(super) fn next_crash<'r>(
    state: &ClusterState,
    name: &ModelId,
    observed: &PlacementInputs,
    reports: &impl Fn(NodeId) -> Option<&'r NodeReport>,
    age: Duration,
) -> Option<Finding> {
    let deployment = state.deployments().get(name).filter(|deployment| deployment.is_unproven())?;
    let began = state.added(&ModelKey { id: name.clone(), version: deployment.version.clone() });

    let counts = |crash: &EngineCrash| {
        // Nodes also remember the crashes of an earlier rollout to this version.
        let is_of_this_rollout = crash.epoch >= began || crash.age < age;

        // A group ends when one of its machines fails, which is no fault of the version.
        let has_all_machines =
            crash.blamed.is_none_or(|node| crash.age < MAX_AGE_OF_BLAME && observed.live.contains(&node));

        crash.version == deployment.version && is_of_this_rollout && has_all_machines
    };

    let mut unrecorded = Vec::new();
    for report in observed.live.iter().filter_map(|node| reports(*node)) {
        let own = report
            .crashes
            .iter()
            .filter(|series| state.pool_owner(&series.model).unwrap_or(&series.model) == name);

        for series in own {
            for crash in series.latest.iter().filter(|crash| counts(crash)) {
                let id = CrashId {
                    node: report.node,
                    process: report.process.started_unix_ms,
                    number: crash.number,
                };
                if !deployment.findings.crashes.has(id) {
                    unrecorded.push((id, &series.last_error));
                }
            }
        }
    }

    let (id, error) = unrecorded.into_iter().min()?;
    let description = bounded(format!("version {} crashed on {}: {error}", deployment.version, id.node));
    Some(Finding::Crash { id, description })
}

/// Returns why the crashes of the new version call for a rollback, if they do.
pub(super) fn defect(deployment: &Deployment, new: &VersionHealth, tracing_for: Duration) -> Option<String> {
    let halt_reason = deployment.halt_reason()?;
    let crashes = &deployment.findings.crashes;

    let trace_time = if new.starting > 0 { MAX_TRACE_TIME } else { MIN_TRACE_TIME };
    if crashes.untraced() < MAX_CRASHES || tracing_for < trace_time {
        return None;
    }

    let (_, last_crash) = halt_reason.split_once(" crashed ").unwrap_or(("", halt_reason));
    Some(format!("crashed {} times, last {last_crash}", crashes.count))
}
