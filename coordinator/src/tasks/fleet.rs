//! The tasks that observe and steer the nodes: their reports, the reconcile loop, and the problems with their notifications.

use std::sync::Arc;

use helixflow_gateway::Gateway;
use helixflow_gateway::telemetry::Telemetry;
use helixflow_model::FeatureLevel;
use helixflow_proto::hello::Hello;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::Tasks;
use crate::cluster::LeaderPlan;
use crate::digests::{Exchange, Others, PeerLiveness};
use crate::notifications::LogKeeper;
use crate::problems::Problems;
use crate::reconcile::{LastPlan, MAX_DEMAND_REPORTS, Reconciler};
use crate::threads::Threads;
use crate::{digests, telemetry};

/// The nodes' reports and the placement plans, as this coordinator knows them.
pub(super) struct Fleet {
    pub(super) telemetry: Telemetry,
    /// The heartbeats of this region's coordinators.
    pub(super) liveness: PeerLiveness,
    others: Others,
    /// The last plan that this coordinator has made as the leader.
    pub(super) planned: watch::Receiver<Option<LastPlan>>,
    /// The plan of whichever coordinator leads.
    pub(super) leader_plan: LeaderPlan,
}

impl Tasks {
    /// Starts receiving the reports of the nodes, and the reconcile loop that acts on them.
    pub(super) fn control_fleet(&mut self) -> Fleet {
        let telemetry = self.collect_reports();
        let (liveness, is_reporter) = self.exchange_digests(&telemetry);
        let others = Others::new(self.env.clone(), Hello::new(self.config.cluster.clone()));

        let (last_plan, planned) = watch::channel(None);
        let (to_leader, demand) = mpsc::channel(MAX_DEMAND_REPORTS);
        let reconciler = Reconciler {
            raft: self.raft.clone(),
            reports: telemetry.watch(),
            demand,
            is_reporter,
            liveness: liveness.clone(),
            others: others.clone(),
            lease: self.config.timings.node_lease,
            random: Arc::clone(&self.env.random),
            last_plan,
        };
        self.run_until_stopped(reconciler.run());

        let raft = self.raft.clone();
        let cluster = self.config.cluster.clone();
        let leader_plan =
            LeaderPlan::new(raft, telemetry.watch(), planned.clone(), to_leader, &self.env, cluster);

        Fleet { telemetry, liveness, others, planned, leader_plan }
    }

    fn collect_reports(&mut self) -> Telemetry {
        let telemetry = Telemetry::default();
        self.run_until(self.steps.drained.clone(), telemetry.clone().publish());
        self.run_until_stopped(telemetry::forget_removed(telemetry.clone(), self.raft.state()));

        // Let Raft see the nodes' levels, so that it refuses a new command until they are upgraded.
        let reports = telemetry.watch();
        let node_level =
            move |node| reports.borrow().get(node)?.report.process.feature_level.map(FeatureLevel);
        self.raft.set_node_levels(Box::new(node_level));

        telemetry
    }

    /// Starts the digests between regions. Returns the heartbeats of this region's coordinators, and whether this one is the
    /// regional reporter.
    fn exchange_digests(&mut self, telemetry: &Telemetry) -> (PeerLiveness, watch::Receiver<bool>) {
        let (is_reporter, reporter_status) = watch::channel(false);
        let liveness = PeerLiveness::default();
        let exchange = Exchange {
            env: self.env.clone(),
            hello: Hello::new(self.config.cluster.clone()),
            us: self.raft.identity().0,
            region: self.config.region.clone(),
            state: self.raft.state(),
            reports: telemetry.watch(),
            liveness: liveness.clone(),
            is_reporter,
        };
        self.run_until_stopped(exchange.run());
        (liveness, reporter_status)
    }

    /// Fetches the reports that only other coordinators get.
    pub(super) fn relay_reports(&mut self, fleet: &Fleet, gateway: &Gateway) {
        let relay = digests::ReportRelay {
            us: self.raft.identity().0,
            region: self.config.region.clone(),
            state: self.raft.state(),
            telemetry: fleet.telemetry.clone(),
            others: fleet.others.clone(),
            routing: gateway.routing(),
            relayed_nodes: self.health.relayed_nodes.clone(),
        };

        // The last streams of a coordinator that stops may still need them.
        self.run_until(self.steps.drained.clone(), relay.run());
    }

    /// Starts the observation of problems and the notifications, and returns what lists the problems.
    pub(super) fn watch_problems(&mut self, fleet: &Fleet, threads: &Threads) -> Problems {
        let hello = Hello::new(self.config.cluster.clone());
        let disk_runtime = threads.disk.handle();
        self.run_until_stopped(Box::pin(self.health.clone().run(
            self.raft.clone(),
            hello,
            disk_runtime.clone(),
        )));

        let problems = Problems {
            raft: self.raft.clone(),
            reports: fleet.telemetry.watch(),
            advice: self.advice.clone(),
            health: Some(self.health.clone()),
            lease: self.config.timings.node_lease,
            started: Instant::now(),
            clock: Arc::clone(&self.env.wall_clock),
            monitor: Arc::default(),
        };

        let keeper = LogKeeper {
            problems: problems.clone(),
            receivers: Arc::clone(&self.receivers),
            planned: fleet.planned.clone(),
            env: self.env.clone(),
            data_dir: self.config.data_dir.clone(),
            disk_runtime: disk_runtime.clone(),
        };
        self.run_until_stopped(Box::pin(keeper.run()));

        problems
    }
}
