//! Node monitor: this coordinator's observations of the nodes since it began to detect failures or to plan. Soft state that
//! starts empty in each such period.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::{
    Bytes, DeviceKind, Fence, GpuId, GpuReport, NodeId, NodeReport, ReplicaRole, SchedulingState, ShardPhase,
    ShardReport,
};
use helixflow_policy::failover::{HealthScope, Leases, ReportTimes};
use helixflow_policy::health::ReplicaStatuses;
use helixflow_policy::heat::{self, HEAT_RECORD_INTERVAL};
use helixflow_policy::placement::{FailureLog, LossLog, PlacementInputs, PlacementPlan};
use helixflow_policy::placement::{VerdictWait, engine_obstacles};
use helixflow_policy::rollout::RolloutMonitor;
use helixflow_policy::state::{ClusterState, Command, Heat};
use tokio::time::Instant;

/// When nodes reported, and which shards failed on them.
pub(super) struct NodeMonitor {
    /// The time without a report after which a node is lost.
    pub(super) lease: Duration,
    started: Instant,
    verdict_wait: VerdictWait,
    report_times: ReportTimes,
    /// When the last processed report of each node arrived.
    processed: BTreeMap<NodeId, Instant>,
    failures: FailureLog,
    losses: LossLog,
    rollouts: RolloutMonitor,
    /// When thermal bands and scheduling states were last proposed.
    heat_proposed: Option<Instant>,
    /// How many of the silent nodes others hear, while they are asked.
    heard_elsewhere: Option<usize>,
}

impl NodeMonitor {
    pub(super) fn start(lease: Duration, state: &ClusterState, now: Instant) -> Self {
        Self {
            lease,
            started: now,
            verdict_wait: VerdictWait::default(),
            report_times: ReportTimes::begin(lease, state, Duration::ZERO),
            processed: BTreeMap::new(),
            failures: FailureLog::default(),
            losses: LossLog::default(),
            rollouts: RolloutMonitor::default(),
            heat_proposed: None,
            heard_elsewhere: None,
        }
    }

    pub(super) const fn record_cut_off(&mut self, leases: &mut Leases) {
        self.report_times.record_cut_off(leases);
    }

    pub(super) const fn record_isolation(&mut self, leases: &mut Leases) {
        self.report_times.record_isolation(leases);
    }

    /// Processes the reports since the last round and returns how long each node has been silent.
    pub(super) fn update_leases(
        &mut self,
        state: &ClusterState,
        reports: &NodeReports,
        now: Instant,
    ) -> Leases {
        for (node, received) in reports.iter() {
            let is_fresh = now.saturating_duration_since(received.at) < self.lease;
            if is_fresh && self.processed.insert(node, received.at) != Some(received.at) {
                self.report_times.record(node, received.at.saturating_duration_since(self.started));
                self.failures.record(&received.report, now.saturating_duration_since(self.started));
            }
        }

        self.processed.retain(|node, _| reports.get(*node).is_some());
        self.failures.forget_removed(state);
        self.losses.record(state, now.saturating_duration_since(self.started));
        self.report_times.leases(state, now.saturating_duration_since(self.started))
    }

    /// Logs that other coordinators are asked about silent nodes, and each new answer.
    pub(super) fn log_doubt(&mut self, silent: &[NodeId], leases: &Leases) {
        // A node that is about to run out of its lease is as silent there.
        let count = |elsewhere: &BTreeMap<_, Duration>| {
            elsewhere.values().filter(|silence| **silence < self.lease / 2).count()
        };
        let heard = leases.elsewhere.as_ref().map(count);
        if std::mem::replace(&mut self.heard_elsewhere, heard) == heard {
            return;
        }

        let Some(heard_elsewhere) = heard else { return };
        tracing::warn!(
            nodes = silent.len(),
            heard_elsewhere,
            "nodes are silent: other coordinators were asked, since the fault may be here"
        );
    }

    /// Returns the command that records changed thermal bands and scheduling states of the nodes in scope, when one is due.
    pub(super) fn heat_changes(
        &mut self,
        state: &ClusterState,
        reports: &NodeReports,
        scope: &HealthScope<'_>,
        now: Instant,
    ) -> Option<Command> {
        if self.heat_proposed.is_some_and(|at| now.saturating_duration_since(at) < HEAT_RECORD_INTERVAL) {
            return None;
        }

        let fresh =
            reports.iter().filter(|(_, received)| now.saturating_duration_since(received.at) < self.lease);
        let reports = fresh.map(|(_, received)| received.report.as_ref());
        let command = heat::changes(state, reports.filter(|report| scope.includes(&report.region)))?;
        self.heat_proposed = Some(now);
        Some(command)
    }

    /// Returns the next step of each rollout that can advance, and the starts to record.
    pub(super) fn rollout_steps(
        &mut self,
        state: &ClusterState,
        inputs: &PlacementInputs,
        plan: &PlacementPlan,
        reports: &NodeReports,
        now: Instant,
    ) -> Vec<Command> {
        let report = |node| reports.get(node).map(|received| received.report.as_ref());
        self.rollouts.steps(state, inputs, plan, report, now.saturating_duration_since(self.started))
    }

    /// Returns what the planner needs beyond the state.
    pub(super) fn placement_inputs(
        &mut self,
        state: &ClusterState,
        reports: &NodeReports,
        leases: &Leases,
        now: Instant,
    ) -> PlacementInputs {
        let shards = || reports.iter().flat_map(|(_, received)| &received.report.replicas);
        let has_ended = |shard: &&ShardReport| shard.rank.is_some_and(|rank| rank.awaits_generation);
        let standby: Vec<_> =
            reports.iter().map(|(id, received)| (id, received.report.standby.as_ref())).collect();

        let mut inputs = PlacementInputs {
            engine_obstacles: engine_obstacles(state, &standby),
            silences: leases.witnessed_silences(state, self.lease),
            loading: shards().filter_map(|shard| Some((shard.fence, shard.loading_for?))).collect(),
            ended_groups: shards().filter(has_ended).map(|shard| shard.fence).collect(),
            // Whether a node can be reached is known with its first report.
            live: leases.live(self.lease).into_iter().filter(|node| reports.get(*node).is_some()).collect(),
            unreachable: reports.unreachable().clone(),
            unsteady: self.losses.unsteady(now.saturating_duration_since(self.started)),
            failures: self.failures.recent(now.saturating_duration_since(self.started)),
            backing_off: self.failures.backing_off(now.saturating_duration_since(self.started)),
            awaiting_generation: shards().filter_map(ShardReport::restart_request).collect(),
            decode_only: shards()
                .filter(|shard| shard.role == Some(ReplicaRole::DecodeOnly))
                .map(|shard| shard.fence.replica)
                .collect(),
            speeds: reports
                .iter()
                .filter_map(|(id, received)| Some((id, speed(&received.report)?)))
                .collect(),
            zones: reports
                .iter()
                .filter_map(|(id, received)| Some((id, received.report.zone.clone()?)))
                .collect(),
            gpus: reports.iter().flat_map(|(_, received)| shard_gpus(&received.report)).collect(),
            gpu_heat: reports.iter().map(|(id, received)| (id, gpu_heat(&received.report))).collect(),
            running_on: reports.iter().flat_map(|(_, received)| running_on(&received.report)).collect(),
            standby: reports
                .iter()
                .filter_map(|(id, received)| Some((id, received.report.standby.clone()?)))
                .collect(),
            ..PlacementInputs::default()
        };

        self.verdict_wait.hold(state, &mut inputs, now.saturating_duration_since(self.started));

        let timed = reports.timed(now);
        inputs.with_statuses(&ReplicaStatuses::derive(state, reports.observations(&timed, self.lease)))
    }
}

/// Returns the heat of the GPUs that are not both cool and active.
fn gpu_heat(report: &NodeReport) -> BTreeMap<GpuId, Heat> {
    let heat = |gpu: &GpuReport| {
        let heat = Heat { scheduling: gpu.assessment.scheduling, band: gpu.assessment.band };
        (heat != Heat::default()).then(|| (gpu.info.gpu.clone(), heat))
    };
    report.gpus.iter().filter_map(heat).collect()
}

/// Returns the GPUs of the ready shards.
fn running_on(report: &NodeReport) -> impl Iterator<Item = ((Fence, NodeId), Vec<GpuId>)> {
    let ready =
        report.replicas.iter().filter(|shard| shard.phase == ShardPhase::Ready && !shard.gpus.is_empty());
    ready.map(|shard| ((shard.fence, report.node), shard.gpus.clone()))
}

/// Returns the weights that a node multiplies in a second; `None` if it has not measured that. Only simulated GPUs slow its engine,
/// which runs on the CPU.
fn speed(report: &NodeReport) -> Option<u64> {
    let simulated = report.gpus.iter().filter(|gpu| gpu.info.kind == DeviceKind::Simulated);
    let sustained = simulated.map(|gpu| u64::from(gpu.assessment.speed.0)).max();
    (report.weight_rate > Bytes(0)).then(|| report.weight_rate.0 / 1000 * sustained.unwrap_or(1000))
}

/// Returns the worst scheduling state of the GPUs of each shard; of all GPUs for one that names none.
fn shard_gpus(report: &NodeReport) -> Vec<((Fence, NodeId), SchedulingState)> {
    let scheduling = |shard: &ShardReport| {
        let runs_on = |gpu: &&GpuReport| shard.gpus.is_empty() || shard.gpus.contains(&gpu.info.gpu);
        let gpus = report.gpus.iter().filter(runs_on);
        let worst = gpus.map(|gpu| gpu.assessment.scheduling).max()?;
        Some(((shard.fence, report.node), worst))
    };
    report.replicas.iter().filter_map(scheduling).collect()
}

#[cfg(test)]
mod tests {
    use helixflow_gateway::telemetry::fixtures::{gpu, replica, report};
    use helixflow_model::{Band, Generation, GpuId, Permille, ReplicaId};

    use super::*;

    fn fence(id: u64) -> Fence {
        Fence { replica: ReplicaId(id), generation: Generation(1) }
    }

    #[test]
    fn a_node_is_as_fast_as_its_best_gpu_and_a_shard_as_restricted_as_its_own() {
        let gpu = |name: &str, scheduling, speed| {
            let mut report = gpu(Band::Cool, scheduling);
            report.info.gpu = GpuId::new(name).expect("a valid name");
            report.assessment.speed = Permille(speed);
            report
        };

        let gpus = vec![gpu("a", SchedulingState::Active, 500), gpu("b", SchedulingState::Draining, 250)];
        let shard = ShardReport { gpus: vec![gpus[1].info.gpu.clone()], ..replica(ShardPhase::Ready) };
        let report = NodeReport { weight_rate: Bytes(8000), gpus, replicas: vec![shard], ..report(1, 1) };
        assert_eq!(speed(&report), Some(4000));
        assert_eq!(shard_gpus(&report), [((fence(1), NodeId(1)), SchedulingState::Draining)]);
        assert_eq!(speed(&NodeReport { weight_rate: Bytes(0), ..report }), None);
    }
}
