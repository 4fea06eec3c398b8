//! Fetches from the other coordinators the reports that do not arrive here, so that one broken link takes no node from this coordinator.
//!
//! The reports are stored like any other. Routing, failure detection, placement and `status` then see the node as the others do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_gateway::RoutingView;
use helixflow_gateway::telemetry::{NodeReports, Telemetry};
use helixflow_model::{CoordinatorId, NodeId, NodeReport, Region};
use helixflow_policy::state::ClusterState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Others;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The others are asked once a node's report is this old. Nodes report every second, and a digest adds another.
const ASK_AFTER: Duration = Duration::from_secs(3);
/// A detour is a broken link once it has lasted this long. After a restart, a node takes up to three seconds to connect again.
const BROKEN_AFTER: Duration = Duration::from_secs(8);

/// The task that fetches the reports.
pub(crate) struct ReportRelay {
    pub(crate) us: CoordinatorId,
    pub(crate) region: Region,
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    pub(crate) telemetry: Telemetry,
    pub(crate) others: Others,
    pub(crate) routing: RoutingView,
    /// Receives the nodes whose reports or requests take a detour.
    pub(crate) relayed_nodes: watch::Sender<BTreeSet<NodeId>>,
}

impl ReportRelay {
    /// Runs for as long as it is polled.
    pub(crate) async fn run(self) {
        let published = self.telemetry.watch();
        let mut detours: BTreeMap<NodeId, Instant> = BTreeMap::new();

        loop {
            sleep(POLL_INTERVAL).await;
            let state = Arc::clone(&self.state.borrow());
            let reports = Arc::clone(&published.borrow());

            self.others.forget_former(&state);
            self.fetch(&state, &unheard_nodes(&state, &reports)).await;

            let now = Instant::now();
            let is_heard = |node: &NodeId| reports.age(*node, now).is_some_and(|age| age < ASK_AFTER);
            let relayed = reports.second_hand().iter().copied().filter(is_heard);
            detours = relayed.map(|node| (node, detours.get(&node).copied().unwrap_or(now))).collect();

            let lasting = detours.iter().filter(|(_, since)| now - **since >= BROKEN_AFTER);
            let mut broken = self.routing.relayed_nodes();
            broken.extend(lasting.map(|(node, _)| *node));
            self.relayed_nodes.send_replace(broken);
        }
    }

    async fn fetch(&self, state: &ClusterState, nodes: &[NodeId]) {
        if nodes.is_empty() {
            return;
        }

        let others = state.coordinators().iter().filter(|(id, _)| **id != self.us);
        join_all(others.map(|(_, other)| self.fetch_from(&other.grpc, nodes))).await;
    }

    async fn fetch_from(&self, address: &str, nodes: &[NodeId]) {
        let asked = Instant::now();
        let answer = self.others.reports(address, nodes, &self.region).await;

        // Ages count from the question, so a report that two coordinators pass back and forth never gets younger.
        let reports = answer.into_iter().filter_map(|wire| NodeReport::try_from(wire).ok());
        self.telemetry.record_second_hand(reports.collect(), asked);
    }
}

/// Returns the nodes whose reports have stopped, or come only from other coordinators.
fn unheard_nodes(state: &ClusterState, reports: &NodeReports) -> Vec<NodeId> {
    let now = Instant::now();
    let is_unheard = |node: &NodeId| {
        reports.second_hand().contains(node) || reports.age(*node, now).is_none_or(|age| age >= ASK_AFTER)
    };

    state.nodes().keys().copied().filter(is_unheard).collect()
}
