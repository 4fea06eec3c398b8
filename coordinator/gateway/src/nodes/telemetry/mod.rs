//! Node telemetry: the latest report of each node and when it arrived. Soft state in memory that never enters the log.
//!
//! ```text
//! reports     holds the latest report of each node
//! duplicates  refuses a second process with a node's identity
//! urgency     decides how soon a report must be published
//! publish     publishes copies: at most ten a second, and at once after an urgent change
//! ```
//!
//! Ten thousand reports a second may arrive. Each takes a lock only to be stored; readers get copies at the pace of the
//! publisher, which share the reports themselves. Ages are durations on this process's own clock. Nodes, message size and
//! silence are bounded.

mod duplicates;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod publish;
mod reports;
mod urgency;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

pub use duplicates::{DuplicateNode, claimant};
pub use reports::{NodeReports, ReceivedReport};

use helixflow_model::{NodeId, NodeReport};
use helixflow_policy::state::MAX_NODES;
use tokio::time::Instant;

use self::urgency::Urgency;

/// Receives reports and publishes them. Clones share the same reports.
#[derive(Clone, Default)]
pub struct Telemetry {
    received: Arc<Mutex<Received>>,
    /// Wakes the publisher when there are reports to publish, or more urgent ones.
    wake_publisher: Arc<Notify>,
    published: watch::Sender<Arc<NodeReports>>,
    last_stream: Arc<Mutex<u64>>,
}

#[derive(Default)]
struct Received {
    reports: NodeReports,
    /// The highest urgency of the reports that are not published yet.
    pending: Option<Urgency>,
}

/// There are reports of as many nodes as a cluster can have.
#[derive(Debug, thiserror::Error)]
#[error(
    "this coordinator has reports of {MAX_NODES} nodes, the most that a cluster can have: check which nodes report here"
)]
pub struct TooManyNodes;

impl Telemetry {
    /// Returns the latest reports as [`Self::publish`] publishes them.
    pub fn watch(&self) -> watch::Receiver<Arc<NodeReports>> {
        self.published.subscribe()
    }

    /// Returns the number of a new stream, higher than all earlier ones.
    pub fn begin_stream(&self) -> u64 {
        let mut last = self.last_stream.lock();
        *last += 1;
        *last
    }

    /// Records reports that another coordinator relayed, `delay` ago or longer by the ages in them. Returns how many of them
    /// are newer than what was known. When there are more nodes than the limit, the first ones are recorded all the same.
    pub fn record_relayed(
        &self,
        reports: Vec<NodeReport>,
        delay: Duration,
        now: Instant,
    ) -> Result<usize, TooManyNodes> {
        let mut received = self.received.lock();
        let mut count = 0;
        let mut highest = None;
        let result = reports.into_iter().try_for_each(|report| {
            received.reports.second_hand.remove(&report.node);
            let urgency = received.reports.record_relayed(report, delay, now)?;
            count += usize::from(urgency.is_some());
            highest = highest.max(urgency);
            Ok(())
        });

        self.request_publication(received, highest);
        result.map(|()| count)
    }

    /// Records reports that were fetched from another coordinator, with their ages at the time `asked`.
    pub fn record_second_hand(&self, reports: Vec<NodeReport>, asked: Instant) {
        let mut received = self.received.lock();
        let mut highest = None;

        for report in reports {
            let node = report.node;
            if let Ok(Some(urgency)) = received.reports.record_relayed(report, Duration::ZERO, asked) {
                received.reports.second_hand.insert(node);
                highest = highest.max(Some(urgency));
            }
        }

        self.request_publication(received, highest);
    }

    /// Records whether connections to the addresses of these nodes succeed.
    pub fn record_contacts(&self, contacts: impl IntoIterator<Item = (NodeId, bool)>) {
        let mut received = self.received.lock();
        let mut has_changed = false;
        for (node, is_reachable) in contacts {
            has_changed |= received.reports.record_contact(node, is_reachable);
        }
        self.request_publication(received, has_changed.then_some(Urgency::Immediate));
    }

    /// Records a report from the node's own stream, unless a newer stream of the node has reported already.
    pub fn record_direct(&self, report: NodeReport, stream: u64, at: Instant) -> Result<(), TooManyNodes> {
        let mut received = self.received.lock();
        let urgency = received.reports.record_direct(report, stream, at)?;
        self.request_publication(received, urgency);
        Ok(())
    }

    /// Forgets the reports of the nodes that have been removed.
    pub fn forget(&self, is_removed: impl Fn(NodeId) -> bool) {
        let mut received = self.received.lock();
        let has_changed = received.reports.forget(is_removed);
        self.request_publication(received, has_changed.then_some(Urgency::Routine));
    }

    /// Wakes the publisher if this is more urgent than what it already has to publish.
    fn request_publication(&self, mut received: MutexGuard<'_, Received>, urgency: Option<Urgency>) {
        if urgency > received.pending {
            received.pending = urgency;
            drop(received);
            self.wake_publisher.notify_one();
        }
    }
}
