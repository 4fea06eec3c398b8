//! Duplicate nodes: refuses a second process with the identity of a node that reports, and remembers it for warnings.

use std::time::Duration;

use helixflow_model::{NodeId, NodeReport};
use helixflow_policy::failover::{Claimant, is_duplicate};
use tokio::time::Instant;

use super::urgency::Urgency;
use super::{NodeReports, Telemetry};

/// A refused process retries within three seconds. After this time without an attempt, it has stopped.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Two running processes with the identity of one node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "two machines are {node}, as after cloning a disk: the one at {accepted} serves, and the one at {refused} is refused; \
     stop the clone, delete its data_dir and its configuration, and join it with a new token"
)]
pub struct DuplicateNode {
    /// The node.
    pub node: NodeId,
    /// The address of the process that counts as the node.
    pub accepted: String,
    /// The address of the other process.
    pub refused: String,
}

/// The attempts of a refused process.
#[derive(Clone, Debug)]
pub(super) struct RefusedProcess {
    address: String,
    first: Instant,
    last: Instant,
    /// Whether the node has reported since the first attempt. Until then, the process may be the node after a restart.
    is_confirmed: bool,
}

/// Returns the process that sent a report.
pub fn claimant(report: &NodeReport) -> Claimant<'_> {
    Claimant { address: &report.advertise, started_unix_ms: report.process.started_unix_ms }
}

impl NodeReports {
    /// Returns the nodes that two processes claim to be.
    pub fn duplicates(&self, now: Instant) -> impl Iterator<Item = DuplicateNode> {
        let is_current =
            move |refused: &RefusedProcess| now.saturating_duration_since(refused.last) < RETRY_TIMEOUT;
        let current =
            self.refused.iter().filter(move |(_, refused)| refused.is_confirmed && is_current(refused));
        current.filter_map(|(node, refused)| {
            let accepted = self.get(*node)?.report.advertise.clone();
            Some(DuplicateNode { node: *node, accepted, refused: refused.address.clone() })
        })
    }
}

impl Telemetry {
    /// Checks that a process may join or report as a node whose address in the state is `registered`.
    pub fn check_claim(
        &self,
        node: NodeId,
        registered: &str,
        candidate: Claimant<'_>,
        now: Instant,
    ) -> Result<(), DuplicateNode> {
        let mut received = self.received.lock();
        let NodeReports { nodes, refused, .. } = &mut received.reports;
        let Some(holder) = nodes.get(&node).filter(|holder| !holder.is_closed) else { return Ok(()) };

        if !is_duplicate(
            registered,
            claimant(&holder.report),
            now.saturating_duration_since(holder.at),
            candidate,
        ) {
            return Ok(());
        }

        let duplicate = DuplicateNode {
            node,
            accepted: holder.report.advertise.clone(),
            refused: candidate.address.to_owned(),
        };

        let earlier = refused
            .remove(&node)
            .filter(|earlier| now.saturating_duration_since(earlier.last) < RETRY_TIMEOUT);
        let (first, was_confirmed) =
            earlier.map_or((now, false), |earlier| (earlier.first, earlier.is_confirmed));
        let is_confirmed = holder.at > first;
        if is_confirmed && !was_confirmed {
            tracing::warn!(%node, accepted = duplicate.accepted, refused = duplicate.refused, "two machines have the same identity");
        }

        refused.insert(
            node,
            RefusedProcess { address: duplicate.refused.clone(), first, last: now, is_confirmed },
        );
        self.request_publication(received, Some(Urgency::Routine));
        Err(duplicate)
    }

    /// Whether a newer stream of another process has replaced this one. A live process must then open a new stream to be heard.
    pub fn is_displaced(&self, report: &NodeReport, stream: u64) -> bool {
        let received = self.received.lock();
        received
            .reports
            .get(report.node)
            .is_some_and(|stored| stored.stream > stream && claimant(&stored.report) != claimant(report))
    }

    /// Records the end of a node's stream, so that the node's next process need not wait for its silence.
    pub fn end_stream(&self, node: NodeId, stream: u64) {
        let mut received = self.received.lock();
        if let Some(known) = received.reports.nodes.get_mut(&node).filter(|stored| stored.stream == stream) {
            known.is_closed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::ProcessReport;

    use super::super::fixtures::report;
    use super::*;

    fn process(started_unix_ms: u64) -> NodeReport {
        NodeReport { process: ProcessReport { started_unix_ms, ..ProcessReport::default() }, ..report(1, 1) }
    }

    #[tokio::test]
    async fn a_clone_with_the_same_address_is_reported_but_a_restart_is_not() {
        let telemetry = Telemetry::default();
        let start = Instant::now();
        let node = NodeId(1);
        let at = |seconds| start + Duration::from_secs(seconds);
        let original = process(1);
        let other = process(2);
        let is_refused =
            |time| telemetry.check_claim(node, &original.advertise, claimant(&other), at(time)).is_err();
        let warnings = |time| telemetry.received.lock().reports.duplicates(at(time)).count();

        telemetry.record_direct(original.clone(), 1, at(0)).unwrap();
        assert_eq!((is_refused(1), is_refused(2), is_refused(3), warnings(3)), (true, true, false, 0));

        telemetry.record_direct(original.clone(), 1, at(4)).unwrap();
        assert_eq!((is_refused(5), warnings(5), warnings(15)), (true, 1, 0));

        telemetry.end_stream(node, 1);
        assert!(!is_refused(5));
        telemetry.record_direct(other.clone(), 2, at(5)).unwrap();
        assert!(telemetry.is_displaced(&original, 1) && !telemetry.is_displaced(&other, 1));
    }
}
