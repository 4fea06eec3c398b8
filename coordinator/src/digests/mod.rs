//! Cross-region telemetry digests: once a second, each region's reporter sends its nodes' reports to the other regions.
//!
//! Two kinds of message use the same call. Coordinators with a higher id in the same region get an empty digest as a
//! heartbeat: the live coordinator with the lowest id is the regional reporter. Every coordinator of the other regions gets
//! the reporter's digest. Received reports are stored beside those of the region's own nodes, with their age.
//!
//! A coordinator that no longer hears a node fetches its reports from the others, and asks them again before it declares the node lost.
//!
//! No digest is sent while all coordinators are in one region.

mod liveness;
mod others;
mod peer;
mod relay;
mod service;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::{CoordinatorId, Region};
use helixflow_policy::failover::{DIGEST_INTERVAL, condense, is_reporter, spans_regions};
use helixflow_policy::state::{ClusterState, Coordinator};
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::{NodeReport, RegionDigest};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

pub(crate) use self::liveness::PeerLiveness;
pub(crate) use self::others::{ANSWER_TIMEOUT, Others};
pub(crate) use self::peer::OPTIONS as CHANNEL_OPTIONS;
use self::peer::Peer;
pub(crate) use self::relay::ReportRelay;
pub(crate) use self::service::{MAX_DIGEST_BYTES, Service};
use helixflow_gateway::telemetry::NodeReports;

/// Older reports are left out of digests; the other regions keep the last one, whose age continues to grow.
const MAX_REPORT_AGE: Duration = Duration::from_secs(30);

/// Sends digests and heartbeats, and decides whether this coordinator is the regional reporter.
pub(crate) struct Exchange {
    pub(crate) env: Env,
    pub(crate) hello: Hello,
    pub(crate) us: CoordinatorId,
    pub(crate) region: Region,
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    pub(crate) reports: watch::Receiver<Arc<NodeReports>>,
    pub(crate) liveness: PeerLiveness,
    /// Receives whether this coordinator is the regional reporter.
    pub(crate) is_reporter: watch::Sender<bool>,
}

impl Exchange {
    /// Runs for as long as it is polled.
    pub(crate) async fn run(mut self) {
        loop {
            // Fails only when Raft has stopped, and the process stops with it.
            if self.state.wait_for(|state| spans_regions(state)).await.is_err() {
                return;
            }
            self.exchange().await;
            self.is_reporter.send_replace(false);
        }
    }

    /// Sends digests until all coordinators are in one region.
    async fn exchange(&self) {
        let mut peers: BTreeMap<CoordinatorId, Peer> = BTreeMap::new();
        let mut ticks = interval(DIGEST_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.liveness.start(Instant::now());

        loop {
            ticks.tick().await;

            // Not the tick's own time, which is in the past after a stall.
            let now = Instant::now();
            let state = Arc::clone(&self.state.borrow());
            if !spans_regions(&state) {
                return;
            }

            let reports = is_reporter(&state, self.us, &self.liveness.snapshot(now));
            if self.is_reporter.send_replace(reports) != reports {
                tracing::info!(region = %self.region, is_reporter = reports, "regional reporter has changed");
            }

            self.send(&state, &mut peers, reports, now);
        }
    }

    /// Queues each peer's message, and drops peers that have left or moved.
    fn send(
        &self,
        state: &ClusterState,
        peers: &mut BTreeMap<CoordinatorId, Peer>,
        is_reporter: bool,
        now: Instant,
    ) {
        let heartbeat = Arc::new(self.message());
        let reports = Arc::clone(&self.reports.borrow());
        let nodes = || region_reports(&self.region, &reports, now);
        let unreachable = || reports.unreachable().iter().map(|node| node.0).collect();
        let digest = || RegionDigest { nodes: nodes(), unreachable: unreachable(), ..self.message() };
        let digest = is_reporter.then(|| Arc::new(digest()));
        let message_to = |id: CoordinatorId, peer: &Coordinator| match peer.region == self.region {
            true => (id > self.us).then(|| Arc::clone(&heartbeat)),
            false => digest.clone(),
        };

        peers.retain(|id, peer| {
            state.coordinators().get(id).is_some_and(|coordinator| coordinator.grpc == peer.address())
        });

        for (id, coordinator) in state.coordinators() {
            if let Some(message) = message_to(*id, coordinator) {
                let peer =
                    peers.entry(*id).or_insert_with(|| Peer::open(&coordinator.grpc, &self.env, &self.hello));
                peer.send(message, now);
            }
        }
    }

    /// Returns a message without reports.
    fn message(&self) -> RegionDigest {
        RegionDigest { coordinator: self.us.0, region: self.region.to_string(), ..RegionDigest::default() }
    }
}

/// Returns the condensed reports of a region's nodes. Reports that another region sent are never relayed, so none can
/// circulate.
fn region_reports(region: &Region, reports: &NodeReports, now: Instant) -> Vec<NodeReport> {
    let aged =
        reports.iter().map(|(_, received)| (&received.report, now.saturating_duration_since(received.at)));
    let recent = aged.filter(|(report, age)| report.region == *region && *age < MAX_REPORT_AGE);
    recent.map(|(report, age)| condense(report, age).into()).collect()
}
