//! A coordinator's gauges: its view of Raft, nodes, regions and models. They are computed at each scrape, so they cost nothing in
//! between and no series outlives its subject. `docs/reference/metrics.md` lists every metric; a test compares it with what is exported.
//!
//! No label is called `cluster`, `region`, `instance` or `node`: scrapers set those.

mod help;

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_model::{NodeId, Region, RegionStatus};
use helixflow_policy::health::ReplicaStatuses;
use helixflow_policy::placement::{Shortfall, ShortfallReason};
use helixflow_policy::problems::{ClusterProblem, ProblemSeverity};
use helixflow_policy::quotas::QuotaKind;
use helixflow_policy::state::{BatchRecord, ClusterState, ModelKey, ReplicaPool};
use metrics::{counter, gauge};
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::help::HELP;
use crate::power;
use crate::problems::Problems;
use crate::reconcile::LastPlan;
use helixflow_gateway::telemetry::NodeReports;
use helixflow_gateway::{RoutingView, WakeQueue};
use helixflow_raft::{RaftRole, RaftStatus};

/// The values of the label `health`: those of `helixflow status`, and `retired` for a lost node that an operator has drained.
const HEALTHS: [&str; 5] = ["live", "silent", "unreachable", "lost", "retired"];
const REGION_STATUSES: [RegionStatus; 5] = [
    RegionStatus::Healthy,
    RegionStatus::Suspect,
    RegionStatus::Evacuating,
    RegionStatus::Failed,
    RegionStatus::Returning,
];

/// What the gauges are computed from, beside Raft and its state.
#[derive(Clone)]
pub(crate) struct Gauges {
    pub(crate) routing: RoutingView,
    pub(crate) wake_queue: Arc<WakeQueue>,
    pub(crate) reports: watch::Receiver<Arc<NodeReports>>,
    pub(crate) planned: watch::Receiver<Option<LastPlan>>,
    pub(crate) problems: Problems,
}

impl Gauges {
    /// Sets every gauge in the present recorder.
    pub(crate) fn set(&self, raft: &RaftStatus, state: &ClusterState) {
        set_raft(raft);
        set_regions(state);
        set_batches(state);

        let shortfalls = self.planned.borrow().as_ref().map(|last| last.obstacles.shortfalls.clone());
        let shortfalls = shortfalls.unwrap_or_default();
        shortfalls.iter().for_each(set_shortfall);
        set_problems(&self.problems.list(state, Ok(shortfalls)));

        let reports = Arc::clone(&self.reports.borrow());
        gauge!("helixflow_duplicate_nodes").set(reports.duplicates(Instant::now()).count() as f64);
        power::usage(state, &reports, Instant::now()).iter().for_each(power::set_gauges);
        set_nodes(state, |id| match reports.age(id, Instant::now()) {
            age if age.unwrap_or_else(|| self.problems.started.elapsed()) >= self.problems.lease => "silent",
            _ if reports.unreachable().contains(&id) => "unreachable",
            _ => "live",
        });

        let timed = reports.timed(Instant::now());
        set_models(state, &ReplicaStatuses::derive(state, reports.observations(&timed, self.problems.lease)));

        self.routing.with_table(|table, in_flight| {
            for id in state.pools().map(|pool| &pool.key.id) {
                let requests: u32 = table.ready(id).map(|ready| in_flight(ready.rank).requests).sum();
                gauge!("helixflow_gateway_active_requests", "model" => id.to_string()).set(requests);
                gauge!("helixflow_gateway_held_requests", "model" => id.to_string())
                    .set(self.wake_queue.held(id) as f64);
            }
        });
    }
}

/// Starts the counters of rare events at zero: a rate misses the event with which a series begins.
pub(crate) fn open_counters() {
    for name in [
        "helixflow_gateway_forwarded_calls_total",
        "helixflow_gateway_stream_moves_total",
        "helixflow_telemetry_reports_total",
        "helixflow_raft_pre_votes_received",
        "helixflow_raft_votes_received",
        "helixflow_raft_snapshots_received",
        "helixflow_raft_vacancies",
    ] {
        counter!(name).increment(0);
    }

    counter!("helixflow_gateway_ignored_fields_total", "field" => "other").increment(0);
    for kind in [QuotaKind::Requests, QuotaKind::Tokens, QuotaKind::Concurrent, QuotaKind::Month] {
        let kind: &'static str = kind.into();
        counter!("helixflow_quota_refusals_total", "quota" => kind).increment(0);
    }

    gauge!("helixflow_raft_longest_leader_silence_seconds").increment(0.0);
}

fn set_raft(raft: &RaftStatus) {
    gauge!("helixflow_raft_term").set(raft.term as f64);
    gauge!("helixflow_raft_applied_index").set(raft.applied as f64);
    gauge!("helixflow_raft_is_leader").set(u8::from(raft.role == RaftRole::Leader));
    gauge!("helixflow_raft_is_voter").set(u8::from(raft.voters.contains(&raft.id)));
    gauge!("helixflow_raft_voters").set(raft.voters.len() as f64);

    if let Some(age) = raft.quorum_age {
        gauge!("helixflow_raft_quorum_age_seconds").set(age.as_secs_f64());
    }
}

fn set_problems(problems: &[ClusterProblem]) {
    for severity in [ProblemSeverity::Info, ProblemSeverity::Warning, ProblemSeverity::Critical] {
        let count = problems.iter().filter(|problem| problem.severity == severity).count();
        gauge!("helixflow_problems", "severity" => severity.to_string()).set(count as f64);
    }

    for problem in problems {
        let labels = [
            ("problem", problem.name.clone()),
            ("subject", problem.subject.clone()),
            ("severity", problem.severity.to_string()),
        ];
        gauge!("helixflow_problem_start_timestamp_seconds", &labels).set((problem.since.0 / 1000) as f64);
    }
}

fn set_batches(state: &ClusterState) {
    let table = state.batches();
    let name = |batch: &BatchRecord| {
        if batch.status() == "in_progress" && batch.waiting_reason.is_some() {
            "waiting"
        } else {
            batch.status()
        }
    };
    for status in
        ["validating", "in_progress", "waiting", "cancelling", "completed", "failed", "expired", "cancelled"]
    {
        let count = table.batches.values().filter(|batch| name(batch) == status).count();
        gauge!("helixflow_batches", "status" => status).set(count as f64);
    }

    gauge!("helixflow_batch_unfinished_requests").set(table.open().map(BatchRecord::unfinished).sum::<u32>());
    gauge!("helixflow_batch_stored_bytes").set(table.stored_bytes(None) as f64);
}

fn set_regions(state: &ClusterState) {
    let of_coordinators = state.coordinators().values().map(|coordinator| &coordinator.region);
    let regions = of_coordinators.chain(state.nodes().values().map(|node| &node.region));
    let records: BTreeMap<&Region, _> = regions.map(|region| (region, state.region(region))).collect();
    for (region, record) in records {
        for status in REGION_STATUSES {
            gauge!("helixflow_region_status", "region_name" => region.to_string(), "status" => status.as_str())
                .set(u8::from(status == record.status));
        }
        gauge!("helixflow_region_set_by_operator", "region_name" => region.to_string())
            .set(u8::from(record.by_operator));
    }
}

/// `by_reports` returns the health of a node that is live in the state.
fn set_nodes(state: &ClusterState, by_reports: impl Fn(NodeId) -> &'static str) {
    let mut counts: BTreeMap<&Region, BTreeMap<&str, u32>> = BTreeMap::new();
    for (id, node) in state.nodes() {
        let health = match state.is_lost(node) {
            // The state keeps every node that ever joined. Only a drain tells that nobody waits for one.
            true if state.is_drained(*id) => "retired",
            true => "lost",
            false => by_reports(*id),
        };
        *counts.entry(&node.region).or_default().entry(health).or_default() += 1;

        // A lost region speaks for all its nodes.
        let is_alone = state.region(&node.region).status != RegionStatus::Failed;
        if health == "lost" && is_alone {
            let labels = [
                ("node_id", id.to_string()),
                ("region_name", node.region.to_string()),
                ("address", node.advertise.clone()),
            ];
            gauge!("helixflow_node_lost", &labels).set(1.0);
        }
    }

    for (region, counts) in counts {
        for health in HEALTHS {
            gauge!("helixflow_nodes", "region_name" => region.to_string(), "health" => health)
                .set(counts.get(health).copied().unwrap_or(0));
        }
    }
}

fn set_models(state: &ClusterState, statuses: &ReplicaStatuses<'_>) {
    let ready = statuses.ready_counts();

    for ReplicaPool { key: ModelKey { id, version }, spec, .. } in state.pools() {
        let labels = [("model", id.to_string()), ("version", version.clone())];
        let ready = ready.get(&(id, version.as_str())).copied().unwrap_or(0);
        gauge!("helixflow_model_desired_replicas", &labels).set(spec.replicas);
        gauge!("helixflow_model_ready_replicas", &labels).set(ready);

        if let Some(limits) = state.autoscaling(id) {
            gauge!("helixflow_model_min_replicas", "model" => id.to_string()).set(limits.min);
        }
    }
}

fn set_shortfall(Shortfall { model, missing, reason, .. }: &Shortfall) {
    let reason = match reason {
        ShortfallReason::NoPower => "no-power",
        ShortfallReason::NoHostMemory { .. } => "no-host-memory",
        ShortfallReason::NoDecoder => "no-decoder",
        // The old replicas serve meanwhile, so a long download must not raise an alert.
        ShortfallReason::AwaitsWeights | ShortfallReason::AwaitsEngines => return,
        ShortfallReason::UnfitEngines | ShortfallReason::NoSuccessor => "unfit-engine",
        ShortfallReason::NoLiveNode => "no-live-node",
        ShortfallReason::OutsideRegions => "outside-regions",
        ShortfallReason::WrongLabels => "wrong-labels",
        ShortfallReason::NoFurtherNode => "no-further-node",
        ShortfallReason::CannotRunGroups | ShortfallReason::TooFewNodes { .. } => "too-few-nodes",
        ShortfallReason::Unreachable => "unreachable",
        ShortfallReason::FailedEverywhere => "failed-everywhere",
        ShortfallReason::NoSuchGpu { .. } | ShortfallReason::NeedsCpu => "no-such-board",
        ShortfallReason::CannotAssignGpus
        | ShortfallReason::CannotShareGpus
        | ShortfallReason::TooFewGpus { .. }
        | ShortfallReason::GpusTooSmall { .. } => "unmet-gpu-request",
        ShortfallReason::GpusUnknown
        | ShortfallReason::NoFreeGpus { .. }
        | ShortfallReason::AwaitsStart
        | ShortfallReason::AwaitsTurn
        | ShortfallReason::AwaitsRoom => "no-free-gpu",
        ShortfallReason::TooHot => "too-hot",
        ShortfallReason::NotEnoughMemory { .. } => "not-enough-memory",
        ShortfallReason::Limit => "limit",
    };
    let labels =
        [("model", model.id.to_string()), ("version", model.version.clone()), ("reason", reason.to_owned())];
    gauge!("helixflow_model_shortfall_replicas", &labels).set(*missing);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use helixflow_model::{Bytes, ClusterId, Incarnation, SchedulingState};
    use helixflow_policy::state::{Capacity, Command, CommandOutcome, NodeHealth, NodeUuid};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    fn region() -> Region {
        Region::new("eu-1").expect("a valid name")
    }

    fn apply(state: &mut ClusterState, command: Command) {
        let outcome = state.apply(state.epoch().0 + 1, command);
        assert!(!matches!(outcome, CommandOutcome::Refused { .. }), "{outcome:?}");
    }

    /// Returns a cluster with two nodes, of which the second is lost.
    fn state() -> ClusterState {
        let mut state = ClusterState::default();
        let cluster = ClusterId::new("alpha").expect("a valid name");
        apply(&mut state, Command::Bootstrap { cluster, incarnation: Incarnation(1) });

        for number in 1..=2 {
            let uuid = NodeUuid(number);
            let advertise = format!("gpu-{number}:7400");
            let capacity = Capacity { gpus: 1, memory: Bytes(1) };
            apply(&mut state, Command::JoinNode { uuid, region: region(), advertise, capacity });
        }

        let expected = state.nodes()[&NodeId(2)].health_since;
        apply(&mut state, Command::SetNodeHealth { node: NodeId(2), health: NodeHealth::Lost, expected });
        state
    }

    /// Returns the series of nodes that are not zero, in order.
    fn series(state: &ClusterState) -> Vec<String> {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || set_nodes(state, |_| "live"));
        let text = recorder.handle().render();
        let lines = text.lines().filter(|line| line.starts_with("helixflow") && !line.ends_with(" 0"));
        lines.map(str::to_owned).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn count(health: &str, nodes: u32) -> String {
        format!("helixflow_nodes{{region_name=\"eu-1\",health=\"{health}\"}} {nodes}")
    }

    #[test]
    fn a_lost_node_is_named_until_an_operator_drains_it() {
        let mut state = state();
        let named = "helixflow_node_lost{node_id=\"node-2\",region_name=\"eu-1\",address=\"gpu-2:7400\"} 1";
        assert_eq!(series(&state), [named.to_owned(), count("live", 1), count("lost", 1)]);
        apply(&mut state, Command::SetScheduling { node: NodeId(2), scheduling: SchedulingState::Draining });
        assert_eq!(series(&state), [count("live", 1), count("retired", 1)]);
    }

    #[test]
    fn the_nodes_of_a_lost_region_are_counted_but_not_named() {
        let mut state = state();
        let status = RegionStatus::Failed;
        apply(&mut state, Command::SetRegionStatus { region: region(), status, expected: None });
        assert_eq!(series(&state), [count("lost", 2)]);
    }

    /// `tests/deployment/test_observability.py` compares the page with what a running coordinator exports.
    #[test]
    fn exactly_the_documented_metrics_have_a_help_text() {
        let page = include_str!("../../docs/reference/metrics.md");
        let section = page.split("\n## ").find(|section| section.starts_with("Coordinators"));
        let rows = section.expect("a section on coordinators").lines();
        let documented: BTreeSet<&str> =
            rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
        assert_eq!(HELP.iter().map(|(name, _)| *name).collect::<BTreeSet<_>>(), documented);
    }
}
