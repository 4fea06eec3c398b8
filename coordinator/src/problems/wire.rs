//! Converts problems and the health of coordinators to and from their messages.

use std::time::Duration;

use helixflow_model::{CoordinatorId, NodeId};
use helixflow_policy::problems::{ClusterProblem, CoordinatorHealth, ProblemSeverity};
use helixflow_proto::v1;

pub(crate) fn problem_to_wire(problem: ClusterProblem) -> v1::ClusterProblem {
    let severity = match problem.severity {
        ProblemSeverity::Info => v1::ProblemSeverity::Info,
        ProblemSeverity::Warning => v1::ProblemSeverity::Warning,
        ProblemSeverity::Critical => v1::ProblemSeverity::Critical,
    };

    v1::ClusterProblem {
        name: problem.name,
        subject: problem.subject,
        severity: severity.into(),
        since_unix_ms: problem.since.0,
        cause: problem.cause,
        next_step: problem.next_step,
    }
}

pub(super) fn health_from_wire(
    (id, wire): (CoordinatorId, Option<v1::CoordinatorHealth>),
) -> (CoordinatorId, Option<CoordinatorHealth>) {
    let error = |text: String| Some(text).filter(|text| !text.is_empty());

    let health = wire.map(|wire| CoordinatorHealth {
        disk_free_bytes: wire.storage.and_then(|storage| storage.disk_free_bytes),
        records_stalled: wire.storage.is_some_and(|storage| storage.records_stalled),
        write_time: wire.write_time_ms.map(Duration::from_millis),
        write_error: error(wire.write_error),
        certificates: wire.certificates.into_iter().map(|(kind, validity)| (kind, validity.into())).collect(),
        backup: wire.backup_error.map(|text| error(text).map_or(Ok(()), Err)),
        relayed_nodes: wire.relayed_nodes.into_iter().map(NodeId).collect(),
        clock_unix_ms: wire.clock_unix_ms,
        expired_nodes: wire.expired_nodes.iter().filter_map(|uuid| uuid.parse().ok()).collect(),
        has_only_local_backups: wire.has_only_local_backups,
        local_backup_error: error(wire.local_backup_error),
        webhooks: wire.webhooks.into_iter().map(|(name, text)| (name, error(text))).collect(),
    });
    (id, health)
}
