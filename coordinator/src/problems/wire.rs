//! Converts problems, the health of coordinators and their counts of prompts to and from their messages.

use std::time::Duration;

use helixflow_model::{CoordinatorId, ModelId, NodeId};
use helixflow_policy::capacity::{PromptTraffic, TrafficMinute};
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
        quorum_age: wire.quorum_age_ms.map(Duration::from_millis),
        answer_ages: wire
            .answer_ages_ms
            .into_iter()
            .map(|(id, age_ms)| (CoordinatorId(id), Duration::from_millis(age_ms)))
            .collect(),
        local_backup_error: error(wire.local_backup_error),
        webhooks: wire.webhooks.into_iter().map(|(name, text)| (name, error(text))).collect(),
    });
    (id, health)
}

pub(super) fn traffic_to_wire(
    TrafficMinute { minute, gateway, pool, traffic }: TrafficMinute,
) -> v1::TrafficMinute {
    v1::TrafficMinute {
        minute,
        gateway: gateway.0,
        pool: pool.to_string(),
        requests: traffic.requests,
        new_tokens: traffic.new_tokens,
        reused_tokens: traffic.reused_tokens,
        computed_tokens: traffic.computed_tokens,
        running_token_seconds: traffic.running_token_seconds,
        working_ms: traffic.working_ms,
        waiting_ms: traffic.waiting_ms,
    }
}

pub(super) fn traffic_from_wire(wire: v1::TrafficMinute) -> Option<TrafficMinute> {
    let traffic = PromptTraffic {
        requests: wire.requests,
        new_tokens: wire.new_tokens,
        reused_tokens: wire.reused_tokens,
        computed_tokens: wire.computed_tokens,
        running_token_seconds: wire.running_token_seconds,
        working_ms: wire.working_ms,
        waiting_ms: wire.waiting_ms,
    };

    Some(TrafficMinute {
        minute: wire.minute,
        gateway: CoordinatorId(wire.gateway),
        pool: ModelId::new(wire.pool).ok()?,
        traffic,
    })
}
