//! The telemetry actor: builds reports from the latest readings and shards.
//!
//! A report is built four times a second while they change and once a second while they do not; and at once when a
//! shard changes its phase, or a GPU its band or scheduling state. The latest report wins: links take it from a
//! [`watch`] when their connection is ready.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::LoadEstimate;
use helixflow_model::{Fence, GpuReport, NodeId, NodeReport, ShardPhase, ShardReport, StandbyReport};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::gpu::Readings;
use crate::host::RunningShard;
use crate::identity::NodeIdentity;
use crate::mailbox::Envelope;
use crate::power::NodePower;
use crate::process::NodeProcess;
use crate::reports::TimedReport;
use crate::shard_table::{ShardSlot, ShardTable};
use crate::tree::ActorStatus;

/// The most that queue lengths age before routing gets them, network latency aside.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between reports while nothing changes: they also show that the node is alive.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which the first report waits for the adoption of engines: half of the default lease.
const ADOPTION_WAIT: Duration = Duration::from_secs(5);

/// The status before and after the node has joined.
const WAITING: &str = "waiting for a node id from the cluster";
const REPORTING: &str = "building reports";

/// Builds reports on shards of type `R`.
pub(crate) struct Telemetry<R>(pub(crate) PhantomData<fn() -> R>);

pub(crate) enum TelemetryMessage {
    /// Build a report if one is due.
    Tick,
    /// A shard has changed its phase, or a GPU its band or scheduling state: report it at once.
    Changed,
    /// The cluster has given this node an id, without which there are no reports.
    Joined(NodeId),
}

pub(crate) struct TelemetryState<R> {
    pub(crate) identity: NodeIdentity,
    pub(crate) process: NodeProcess,
    pub(crate) power: Arc<NodePower>,
    pub(crate) standby: watch::Receiver<Option<StandbyReport>>,
    pub(crate) node: Option<NodeId>,
    pub(crate) readings: watch::Receiver<Readings>,
    pub(crate) shards: watch::Receiver<ShardTable<R>>,
    pub(crate) reports: watch::Sender<Option<TimedReport>>,
    pub(crate) status: ActorStatus,
    /// When this actor started; the load estimates count their time from here.
    pub(crate) started: Instant,
    pub(crate) loads: BTreeMap<(Fence, usize), LoadEstimate>,
}

impl<R: RunningShard> Actor for Telemetry<R> {
    type Msg = Envelope<TelemetryMessage>;
    type State = TelemetryState<R>;
    type Arguments = TelemetryState<R>;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        state: TelemetryState<R>,
    ) -> Result<TelemetryState<R>, ActorProcessingErr> {
        state.status.set_running(if state.node.is_some() { REPORTING } else { WAITING });
        myself.cast(state.status.mailbox.envelope(TelemetryMessage::Tick))?;
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        envelope: Self::Msg,
        state: &mut TelemetryState<R>,
    ) -> Result<(), ActorProcessingErr> {
        match envelope.open() {
            TelemetryMessage::Tick => {
                let mailbox = state.status.mailbox.clone();
                myself.send_after(CHECK_INTERVAL, move || mailbox.envelope(TelemetryMessage::Tick));
                state.publish_report(false);
            }
            TelemetryMessage::Changed => state.publish_report(true),
            TelemetryMessage::Joined(node) => {
                state.node = Some(node);
                state.status.set_running(REPORTING);
                state.publish_report(true);
            }
        }

        Ok(())
    }
}

impl<R: RunningShard> TelemetryState<R> {
    /// Publishes a report if it is urgent, if it differs from the last one, or if that one is old.
    fn publish_report(&mut self, is_urgent: bool) {
        if self.awaits_adoption() {
            return;
        }

        let now = Instant::now();
        let gpus = self.gpus(now);
        let replicas = self.shards(now);
        let Some(node) = self.node else { return };

        let is_due = self.reports.borrow().as_ref().is_none_or(|TimedReport { report, at }| {
            now.saturating_duration_since(*at) >= REPORT_INTERVAL
                || !are_same(&report.gpus, &gpus)
                || report.standby != *self.standby.borrow()
                || !are_same_shards(&report.replicas, &replicas)
        });
        if !(is_urgent || is_due) {
            return;
        }

        let NodeIdentity { region, zone, advertise, weight_rate, .. } = self.identity.clone();
        let process = self.process.report();
        let certificate = self.process.certificate();
        let power = Some(self.power.report(&self.shards.borrow()));
        self.reports.send_modify(|latest| {
            // The sequence goes on after a restart of this actor.
            let sequence = latest.as_ref().map_or(1, |latest| latest.report.sequence + 1);
            let age = Duration::ZERO;
            let report = NodeReport {
                node,
                region,
                zone,
                advertise,
                sequence,
                age,
                weight_rate,
                gpus,
                replicas,
                process,
                standby: self.standby.borrow().clone(),
                power,
                crashes: self.process.crashes.report(),
                certificate,
            };
            *latest = Some(TimedReport { report, at: now });
        });
    }

    /// Returns whether the first report has to wait. It would show a ready engine as loading, and the cluster would act on that.
    fn awaits_adoption(&self) -> bool {
        if self.reports.borrow().is_some() || self.started.elapsed() >= ADOPTION_WAIT {
            return false;
        }

        let shards = self.shards.borrow();
        let is_settled = |slot: &ShardSlot<R>| slot.phase == ShardPhase::Ready || slot.failures.count > 0;
        !self.process.adopting.iter().all(|replica| shards.get(replica).is_some_and(is_settled))
    }

    fn gpus(&self, now: Instant) -> Vec<GpuReport> {
        self.readings.borrow().values().map(|reading| reading.report(now)).collect()
    }

    /// Returns the reports of the shards, with their load smoothed.
    fn shards(&mut self, now: Instant) -> Vec<ShardReport> {
        let now = now.saturating_duration_since(self.started);
        let shards = self.shards.borrow();
        self.loads.retain(|(fence, _), _| shards.values().any(|shard| shard.runs(*fence)));

        let smoothed = |shard: &ShardSlot<R>| {
            let mut report = shard.report();
            if shard.runs(report.fence) {
                let of_ranks = report.data_ranks.iter_mut().map(|rank| &mut rank.load);
                for (index, load) in of_ranks.chain([&mut report.load]).enumerate() {
                    *load = self.loads.entry((report.fence, index)).or_default().update(*load, now);
                }
            }

            report
        };
        shards.values().map(smoothed).collect()
    }
}

/// Returns whether two lists of reports are the same except for their ages.
fn are_same(last: &[GpuReport], new: &[GpuReport]) -> bool {
    let ageless = |report: &GpuReport| GpuReport { age: Duration::ZERO, ..report.clone() };
    last.len() == new.len() && last.iter().zip(new).all(|(last, new)| ageless(last) == ageless(new))
}

fn are_same_shards(last: &[ShardReport], new: &[ShardReport]) -> bool {
    let is_same = |(last, new): (&ShardReport, &ShardReport)| {
        last.ranks()
            .zip(new.ranks())
            .all(|(last, new)| (last.0, last.1) == (new.0, new.1) && last.2.is_like(new.2))
            && *last
                == ShardReport {
                    cache: last.cache.clone(),
                    data_ranks: last.data_ranks.clone(),
                    ..new.clone()
                }
    };
    last.len() == new.len() && last.iter().zip(new).all(is_same)
}
