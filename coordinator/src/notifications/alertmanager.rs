//! The alerts for `POST /api/v2/alerts` of Prometheus Alertmanager.
//!
//! Alertmanager keeps no alert over its own restart, and ends one that is not repeated. So each request has all open problems, and one
//! is sent every minute while there are any, as Prometheus does.

use std::time::Duration;

use helixflow_env::secrets::mask_text;
use helixflow_model::{ClusterId, CoordinatorId, UnixMillis};
use helixflow_policy::problems::{ClusterProblem, ProblemSeverity};
use helixflow_policy::state::Incident;
use jiff::Timestamp;
use serde_json::{Value, json};
use url::Url;

pub(super) const REPEAT_INTERVAL: Duration = Duration::from_mins(1);
/// How long an alert fires without a repetition. With a short time, a cluster that has died would seem to be mended.
const FIRING_MS: u64 = 24 * 3_600_000;
/// How long the test alert fires. That outlasts Alertmanager's default wait for a group.
const TEST_MS: u64 = 120_000;
const ALERTS_PATH: &str = "/api/v2/alerts";

/// Adds the API's path to the address of an Alertmanager, unless it is there.
pub(super) fn complete_path(url: &mut Url) {
    let path = url.path().trim_end_matches('/');
    let complete = format!("{}{ALERTS_PATH}", path.strip_suffix(ALERTS_PATH).unwrap_or(path));
    url.set_path(&complete);
}

/// Returns the alerts of these incidents. A coordinator that is cut off names itself as the `reporter`, so that its alerts are not
/// those of the leader.
pub(super) fn alerts(
    cluster: &ClusterId,
    reporter: Option<CoordinatorId>,
    incidents: &[&Incident],
    now: UnixMillis,
) -> Value {
    let mut alerts: Vec<Value> = Vec::new();
    let mut add = |problem: &ClusterProblem, severity: ProblemSeverity, ends: UnixMillis| {
        let mut alert = alert(cluster, problem, severity, ends);
        if let Some(reporter) = reporter {
            alert["labels"]["reporter"] = reporter.to_string().into();
        }

        // Incidents come in their order, and the last word on a problem holds.
        alerts.retain(|earlier| earlier["labels"] != alert["labels"]);
        alerts.push(alert);
    };

    for incident in incidents {
        let problem = &incident.problem;

        // The severity is a label, so the warning is an alert of its own.
        if incident.was_escalated {
            add(problem, ProblemSeverity::Warning, incident.end.map_or(now, |end| end.time));
        }

        let firing_until = UnixMillis(now.0.saturating_add(FIRING_MS));
        add(problem, problem.severity, incident.end.map_or(firing_until, |end| end.time));
    }

    alerts.into()
}

fn alert(
    cluster: &ClusterId,
    problem: &ClusterProblem,
    severity: ProblemSeverity,
    ends: UnixMillis,
) -> Value {
    json!({
        "labels": {
            "alertname": problem.name,
            "cluster": cluster.as_str(),
            "subject": problem.subject,
            "severity": severity.to_string(),
            "job": "helixflow",
        },
        "annotations": { "summary": mask_text(&problem.cause), "description": problem.next_step },
        // Alertmanager refuses an alert that ends before it starts, as after a jump of the clock.
        "startsAt": time(problem.since.min(ends)),
        "endsAt": time(ends),
    })
}

pub(super) fn test_alert(cluster: &ClusterId, coordinator: CoordinatorId, now: UnixMillis) -> Value {
    json!([{
        "labels": {
            "alertname": "TestMessage",
            "cluster": cluster.as_str(),
            "subject": coordinator.to_string(),
            "severity": "warning",
            "job": "helixflow",
        },
        "annotations": { "summary": format!("This is a test message from {coordinator}. Nothing is wrong.") },
        "startsAt": time(now),
        "endsAt": time(UnixMillis(now.0.saturating_add(TEST_MS))),
    }])
}

fn time(time: UnixMillis) -> String {
    Timestamp::from_millisecond(time.0.cast_signed()).unwrap_or_default().to_string()
}
