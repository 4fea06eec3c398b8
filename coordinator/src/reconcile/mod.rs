//! The reconcile loop compares the desired state with what nodes report and proposes the changes that close the gap.
//!
//! The regional reporter judges the health of its region's nodes; the leader plans placement, advances rollouts, scales deployments and moves
//! leadership to the preferred region. Pure functions of `helixflow-policy` decide; this shell observes, proposes and logs. It runs where the
//! reports arrive and not on Raft's runtime: a stall that delays reports delays the judge as well, and a judge whose round
//! is late judges no node.

mod leadership;
mod node_monitor;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Randomness;
use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::{ModelId, RequestId, UnixMillis};
use helixflow_policy::autoscale::DemandReport;
use helixflow_policy::failover::{
    HealthScope, Leases, MAX_ROUND_INTERVAL, are_many_silent, doubtful, is_isolated, judge, judge_regions,
};
use helixflow_policy::placement::{PlacementInputs, PlacementPlan, PlanObstacles, plan};
use helixflow_policy::power::supply_limits;
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, Finding, StreamSecret};
use helixflow_proto::context::CallContext;
use helixflow_raft::{
    AppliedWrite, GroupStatus, Handle, MembershipChange, MembershipChangeError, ProposeError, RaftRole,
    RaftStatus,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument;

use self::leadership::Leadership;
use self::node_monitor::NodeMonitor;
use crate::access;
use crate::digests::{ANSWER_TIMEOUT, Others, PeerLiveness};
use crate::power;

/// The longest time between two rounds: leases run out without any event.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two rounds, however fast the state changes.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// Time limit for all writes of a round together. Without it they would wait for the end of a slow election, and a round
/// that late makes the judge start over: every dead node would be noticed a whole lease later.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long placement waits for nodes that report to a restored cluster, but have not joined it.
const TAKEOVER_WAIT: Duration = Duration::from_secs(60);

/// The most reports of gateways that wait for the next round.
pub(crate) const MAX_DEMAND_REPORTS: usize = 1024;

const _: () = assert!(
    MAX_INTERVAL.as_millis()
        + MIN_INTERVAL.as_millis()
        + ANSWER_TIMEOUT.as_millis()
        + WRITE_TIMEOUT.as_millis()
        < MAX_ROUND_INTERVAL.as_millis(),
    "the writes of a round may delay the next one so long that the judge starts over"
);

/// The Raft group as the loop uses it.
pub(crate) trait ReplicatedLog: Send + Sync {
    /// Returns the state as this coordinator has applied it.
    fn state(&self) -> watch::Receiver<Arc<ClusterState>>;
    /// Returns the status of the group.
    fn status(&self) -> RaftStatus;
    /// Writes a command before the context's deadline, unless the term has ended in which it was decided.
    fn propose(
        &self,
        term: u64,
        command: Command,
        context: CallContext,
    ) -> impl Future<Output = Result<AppliedWrite, ProposeError>> + Send;
    /// Has the leader make one step of a membership change before the context's deadline.
    fn change(
        &self,
        step: MembershipChange,
        context: CallContext,
    ) -> impl Future<Output = Result<GroupStatus, MembershipChangeError>> + Send;
}

impl ReplicatedLog for Handle {
    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        Self::state(self)
    }

    fn status(&self) -> RaftStatus {
        Self::status(self)
    }

    async fn propose(
        &self,
        term: u64,
        command: Command,
        context: CallContext,
    ) -> Result<AppliedWrite, ProposeError> {
        self.decide(term, command, context).await
    }

    async fn change(
        &self,
        step: MembershipChange,
        context: CallContext,
    ) -> Result<GroupStatus, MembershipChangeError> {
        Self::change(self, step, context).await
    }
}

/// The last placement plan of this coordinator as the leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastPlan {
    /// What it was based on, beside the replicated state.
    pub(crate) inputs: PlacementInputs,
    /// The replicas that it could not place.
    pub(crate) obstacles: PlanObstacles,
    /// The replicas and the demand of each deployment with autoscaling, one sentence each.
    pub(crate) autoscaling: Vec<String>,
    /// Why such deployments cannot start.
    pub(crate) start_errors: BTreeMap<ModelId, String>,
}

/// The reconcile loop.
pub(crate) struct Reconciler<L> {
    pub(crate) raft: L,
    pub(crate) reports: watch::Receiver<Arc<NodeReports>>,
    /// The requests at the gateways.
    pub(crate) demand: mpsc::Receiver<DemandReport>,
    /// Whether this coordinator is the regional reporter.
    pub(crate) is_reporter: watch::Receiver<bool>,
    /// The contact with the other regions.
    pub(crate) liveness: PeerLiveness,
    /// Who is asked about nodes that this coordinator does not hear.
    pub(crate) others: Others,
    /// The time without a report after which a node is lost.
    pub(crate) lease: Duration,
    /// Draws a request id for each round, and keys for streams.
    pub(crate) random: Arc<dyn Randomness>,
    /// Receives each plan; `None` while this coordinator does not lead or has not planned yet.
    pub(crate) last_plan: watch::Sender<Option<LastPlan>>,
}

impl<L: ReplicatedLog> Reconciler<L> {
    /// Runs rounds for as long as it is polled, whenever this coordinator leads or is the regional reporter.
    pub(crate) async fn run(mut self) {
        let mut state = self.raft.state();
        let mut monitor: Option<NodeMonitor> = None;
        let mut leadership: Option<Leadership> = None;
        loop {
            // Once Raft has stopped, this returns at once; the interval still separates the rounds.
            if timeout(MAX_INTERVAL, state.changed()).await.is_ok() {
                sleep(MIN_INTERVAL).await;
            }

            let now = Instant::now();
            let state = Arc::clone(&state.borrow_and_update());
            let status = self.raft.status();
            let leads = status.role == RaftRole::Leader && state.identity().is_some();
            if leads {
                // Another coordinator may have led between two rounds.
                leadership.take_if(|leadership| leadership.term != status.term);
                leadership
                    .get_or_insert_with(|| Leadership::start(status.id, status.term, now))
                    .record_demand(&mut self.demand, now);
            } else {
                leadership = None;
                self.last_plan.send_if_modified(|last| last.take().is_some());
            }

            let is_reporter = *self.is_reporter.borrow();
            let is_isolated = is_isolated(status.quorum_age, self.lease);
            let scope = HealthScope::of(&state, status.id, leads, is_reporter);
            if !leads && scope.is_empty() {
                monitor = None;
                continue;
            }

            let monitor = monitor.get_or_insert_with(|| NodeMonitor::start(self.lease, &state, now));
            let reports = Arc::clone(&self.reports.borrow());
            let mut leases = monitor.update_leases(&state, &reports, now);
            if is_isolated {
                monitor.record_isolation(&mut leases);
            }

            let silent = doubtful(&state, &leases, self.lease, &scope);
            if !silent.is_empty() {
                if is_isolated && are_many_silent(&state, &leases, self.lease, &scope) {
                    monitor.record_cut_off(&mut leases);
                }
                leases.elsewhere = self.others.silence(&silent, &state, status.id).await;
            }

            monitor.log_doubt(&silent, &leases);
            let context = CallContext {
                deadline: Some(now + WRITE_TIMEOUT),
                ..CallContext::new(RequestId::from_random(self.random.next_u64()))
            };
            let span = tracing::info_span!(
                "reconcile", term = status.term, epoch = state.epoch().0, request_id = %context.request_id
            );

            let random = self.random.as_ref();
            let liveness = &self.liveness;
            let round = Round {
                log: &self.raft,
                term: status.term,
                random,
                liveness,
                context,
                state: &state,
                reports: &reports,
                leases,
                now,
                wall_clock: UnixMillis(
                    u64::try_from(self.others.env.wall_clock.now_unix_ms()).unwrap_or_default(),
                ),
            };

            // An isolated leader may have a successor, to which its writes would be forwarded when the partition ends.
            let leadership = leadership.as_mut().filter(|_| !is_isolated);
            let scope = HealthScope::of(&state, status.id, leadership.is_some(), is_reporter);
            round.run(&scope, monitor, leadership, &self.last_plan).instrument(span).await;
        }
    }
}

/// One round: what it decides by, and the context of its writes.
struct Round<'a, L> {
    log: &'a L,
    /// The term in which the round has begun.
    term: u64,
    random: &'a dyn Randomness,
    liveness: &'a PeerLiveness,
    context: CallContext,
    state: &'a ClusterState,
    reports: &'a NodeReports,
    leases: Leases,
    now: Instant,
    /// Calendar time.
    wall_clock: UnixMillis,
}

impl<L: ReplicatedLog> Round<'_, L> {
    /// Judges the nodes in scope. The leader also plans placement, which depends on their health, and checks its leadership.
    async fn run(
        &self,
        scope: &HealthScope<'_>,
        monitor: &mut NodeMonitor,
        leadership: Option<&mut Leadership>,
        last_plan: &watch::Sender<Option<LastPlan>>,
    ) {
        let is_health_current = self.judge_nodes(scope, monitor).await;
        let Some(leadership) = leadership else { return };

        // Before placement, so that a new node has its share before its first replica.
        self.balance_power(leadership).await;
        let are_regions_current = self.judge_regions(leadership).await;

        // After a restore, a replica that seems to be missing may be running on a node that has not said so yet.
        let awaits_nodes = self.state.awaits_live_node() && self.now < leadership.began + TAKEOVER_WAIT;
        if is_health_current && are_regions_current && !awaits_nodes {
            self.place_replicas(monitor, leadership, last_plan).await;
        }

        if self.state.is_cache_secret_due() {
            self.propose(Command::SetCacheSecret { secret: self.draw_secret() }).await;
        }

        if let Some(after) = self.state.due_stream_key() {
            self.propose(Command::AddStreamKey { secret: self.draw_secret(), after }).await;
        }

        if let Some(after) = self.state.due_signing_key()
            && let Some(key) = access::new_signing_key().await
        {
            self.propose(Command::AddSigningKey { key, after }).await;
        }

        if let Some(added) = self.state.obsolete_authority(self.wall_clock) {
            self.propose(Command::RemoveAuthority { added }).await;
        }

        leadership.check(self).await;
    }

    /// Proposes changes of health and heat for the nodes in scope. Returns whether the health of all of them was current in
    /// the state.
    async fn judge_nodes(&self, scope: &HealthScope<'_>, monitor: &mut NodeMonitor) -> bool {
        let changes = judge(self.state, &self.leases, monitor.lease, scope);
        for change in &changes {
            if let Command::SetNodeHealth { node, health, .. } = change {
                let silent_ms = self.leases.silence(*node).as_millis() as u64;
                tracing::warn!(%node, ?health, silent_ms, "node health changes");
            }
        }

        let is_health_current = changes.is_empty();
        let heat = monitor.heat_changes(self.state, self.reports, scope, self.now);
        if let Some(Command::RecordHeat { changes }) = &heat {
            tracing::info!(nodes = changes.len(), "thermal bands and scheduling states change");
        }

        // The leader may be far away, so all proposals are sent at once.
        join_all(changes.into_iter().chain(heat).map(|command| self.propose(command))).await;
        is_health_current
    }

    /// Proposes changes of the regions' status. Returns whether all of them were current in the state.
    async fn judge_regions(&self, leadership: &Leadership) -> bool {
        let Some(own) = self.state.coordinators().get(&leadership.id) else { return true };
        let led_for = self.now.saturating_duration_since(leadership.began);
        let contacts = self.liveness.regions(self.state, &own.region, led_for, self.now);
        let changes = judge_regions(self.state, &contacts);
        let are_current = changes.is_empty();

        for change in changes {
            if let Command::SetRegionStatus { region, status, .. } = &change {
                tracing::warn!(%region, %status, "region status changes");
            }
            self.propose(change).await;
        }

        are_current
    }

    async fn balance_power(&self, leadership: &mut Leadership) {
        let budgets = self.state.power();
        let nodes = power::nodes(self.state, self.reports, self.now);
        let shares =
            leadership.power.step(budgets, &nodes, self.now.saturating_duration_since(leadership.began));
        if !shares.is_empty() {
            self.propose(Command::SetPowerShares { shares, after: budgets.changed }).await;
        }
    }

    /// Plans placement, publishes the plan, and proposes its moves and the steps of rollouts and of autoscaling, and the events of handovers.
    async fn place_replicas(
        &self,
        monitor: &mut NodeMonitor,
        leadership: &mut Leadership,
        last_plan: &watch::Sender<Option<LastPlan>>,
    ) {
        let led_for = self.now.saturating_duration_since(leadership.began);
        let scaling = &mut leadership.scaling;
        let mut inputs = monitor.placement_inputs(self.state, self.reports, &self.leases, self.now);
        inputs.power = supply_limits(self.state.power(), &power::nodes(self.state, self.reports, self.now));

        scaling.observe(
            self.state,
            &mut inputs,
            self.reports.iter().map(|(_, received)| received.report.as_ref()),
            led_for,
        );

        let plan = plan(self.state, &inputs);
        log_moves(&plan);

        let mut steps = monitor.rollout_steps(self.state, &inputs, &plan, self.reports, self.now);
        steps.extend(scaling.steps(self.state, &plan, led_for));

        let live = self.reports.iter().filter(|(node, _)| inputs.live.contains(node));
        steps.extend(leadership.handovers.steps(live.map(|(_, received)| received.report.as_ref())));

        let obstacles = plan.obstacles();
        let autoscaling = scaling.describe(self.state);
        let start_errors = scaling.errors();
        last_plan.send_replace(Some(LastPlan { inputs, obstacles, autoscaling, start_errors }));

        if let Some(command) = plan.into_command() {
            self.propose(command).await;
        }

        // They follow the plan, which they would make stale.
        join_all(steps.into_iter().inspect(log_step).map(|step| self.propose(step))).await;
    }

    fn draw_secret(&self) -> StreamSecret {
        let mut secret = [0; 32];
        for word in secret.as_chunks_mut::<8>().0 {
            *word = self.random.next_u64().to_le_bytes();
        }
        StreamSecret(secret)
    }

    /// Proposes one command. A later round decides again about what is refused or fails.
    async fn propose(&self, command: Command) {
        match self.log.propose(self.term, command, self.context.clone()).await {
            Ok(AppliedWrite { outcome: CommandOutcome::Refused { reason }, index }) => {
                tracing::info!(%reason, index, "proposal was refused");
            }
            Ok(_) => {}
            // Stay quiet, since every round gets this during an upgrade, and until the members of a new cluster have registered.
            Err(error @ ProposeError::LevelTooLow { .. }) => tracing::debug!(%error, "proposal has to wait"),
            Err(error) => tracing::warn!(%error, "proposal failed"),
        }
    }
}

fn log_moves(plan: &PlacementPlan) {
    for step in &plan.moves {
        tracing::info!(%step, "placement move is proposed");
    }
}

fn log_step(command: &Command) {
    match command {
        Command::StepRollout { name, step, .. } => {
            tracing::info!(model = %name, phase = ?step.phase, versions = ?step.versions, "rollout advances");
        }
        Command::Autoscale { name, step, .. } if !step.reason.is_empty() => {
            tracing::info!(model = %name, replicas = step.replicas, reason = step.reason, "model is scaled");
        }
        Command::RecordFinding { name, finding: Finding::Regression(reason), .. } => {
            tracing::warn!(model = %name, reason, "new version is worse than the old one");
        }
        Command::RecordFinding { name, finding: Finding::Crash { description, .. }, .. } => {
            tracing::warn!(model = %name, description, "an engine of the new version has crashed");
        }
        Command::RollBack { name, reason, .. } => {
            tracing::warn!(model = %name, reason, "rollout is rolled back");
        }
        _ => {}
    }
}
