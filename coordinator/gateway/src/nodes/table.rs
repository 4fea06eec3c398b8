//! Rebuilds the routing table when the state or the reports change, and regularly since reports age.
//!
//! Reports arrive at the pace of their publisher: at most ten times a second, and sooner after an urgent change. Changes of the
//! state are collected for as long.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{CoordinatorId, DataRank};
use helixflow_policy::routing::{GapMemory, HandoverDeadlines, RoutingTable, SlowStart};
use helixflow_policy::state::{ClusterState, NodeHealth};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::own_requests::OwnRequests;
use super::prefixes::Prefixes;
use super::telemetry::NodeReports;

/// Changes of the state within this time make one table, since most of them concern no request.
const STATE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time without a new table: reports age even when nothing changes.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after each table, as a multiple of the time that it took: tables never use more than a fifth of a core.
const PAUSE_FACTOR: u32 = 4;

/// Publishes each new table, with the state that it is built from and whether each live node has reported, for as long as it is polled.
/// `requests` returns the gateway's requests at the replicas. Table and state are empty until the state has added this coordinator, so that it serves nobody before.
pub(crate) async fn keep_current(
    coordinator: CoordinatorId,
    mut state: watch::Receiver<Arc<ClusterState>>,
    mut reports: watch::Receiver<Arc<NodeReports>>,
    prefixes: &Prefixes,
    mut handovers: HandoverDeadlines,
    requests: impl Fn() -> Vec<(DataRank, u32)>,
    mut publish: impl FnMut(RoutingTable, Arc<ClusterState>, bool),
) {
    let mut own = OwnRequests::default();
    let mut slow_start = SlowStart::default();
    let mut gaps = GapMemory::default();
    let origin = Instant::now();
    let mut learned: Arc<NodeReports> = Arc::default();
    loop {
        let started = Instant::now();
        own.record(started, requests());

        let current = Arc::clone(&state.borrow_and_update());
        let latest = Arc::clone(&reports.borrow_and_update());
        let (current, latest) =
            if current.has_added(coordinator) { (current, latest) } else { Default::default() };
        prefixes.learn(&latest, &learned);
        learned = Arc::clone(&latest);

        let timed = latest.timed(started);
        let mut table = RoutingTable::build(&current, &timed, |replica, age| own.at(replica, started, age));
        gaps.apply(&mut table, &current, &timed, started - origin);
        slow_start.apply(&mut table, &current, started - origin);
        handovers.apply(&mut table, started - origin);

        let mut live_nodes = current.nodes().iter().filter(|(_, node)| node.health == NodeHealth::Live);
        let has_all_reports =
            current.has_added(coordinator) && live_nodes.all(|(id, _)| timed.contains_key(id));
        publish(table, current, has_all_reports);

        let took = started.elapsed();
        metrics::histogram!("helixflow_routing_table_seconds").record(took.as_secs_f64());
        sleep(took * PAUSE_FACTOR).await;

        let next_state = async {
            let changed = state.changed().await;
            sleep_until(started + STATE_INTERVAL).await;
            changed
        };

        tokio::select! {
            Ok(()) = reports.changed() => {}
            Ok(()) = next_state => {}
            () = sleep(MAX_INTERVAL) => {}
        }
    }
}
