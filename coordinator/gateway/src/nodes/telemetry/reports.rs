//! The latest report of each node, and its age.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{NodeId, NodeReport};
use helixflow_policy::health::Observations;
use helixflow_policy::routing::TimedReport;
use helixflow_policy::state::MAX_NODES;
use tokio::time::Instant;

use super::TooManyNodes;
use super::duplicates::RefusedProcess;
use super::urgency::Urgency;

/// The stream number of relayed reports: lower than that of every stream of the node itself.
const RELAYED: u64 = 0;

/// A report and when it arrived.
#[derive(Clone, Debug)]
pub struct ReceivedReport {
    /// The report.
    pub report: Arc<NodeReport>,
    /// When it arrived, on this process's clock.
    pub at: Instant,
    /// The stream that it came on. A newer stream wins, whatever the old one still delivers.
    pub(super) stream: u64,
    /// Whether that stream has ended, as it does when the node's process exits.
    pub(super) is_closed: bool,
}

/// The latest report of each node.
#[derive(Clone, Debug, Default)]
pub struct NodeReports {
    pub(super) nodes: BTreeMap<NodeId, ReceivedReport>,
    /// The last process that was refused as a duplicate of each node.
    pub(super) refused: BTreeMap<NodeId, RefusedProcess>,
    /// The nodes whose address nobody can connect to.
    unreachable: BTreeSet<NodeId>,
    /// The nodes whose reports had to be fetched from other coordinators, and have not arrived by themselves since.
    pub(super) second_hand: BTreeSet<NodeId>,
}

impl NodeReports {
    /// Returns the latest report of a node.
    pub fn get(&self, node: NodeId) -> Option<&ReceivedReport> {
        self.nodes.get(&node)
    }

    /// Returns the latest report of every node, in the order of ids.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &ReceivedReport)> {
        self.nodes.iter().map(|(node, received)| (*node, received))
    }

    /// Returns how long ago a node reported; `None` when it never did.
    pub fn age(&self, node: NodeId, now: Instant) -> Option<Duration> {
        self.get(node).map(|received| now.saturating_duration_since(received.at))
    }

    /// Returns the latest report of every node, with its age at this time.
    pub fn timed(&self, now: Instant) -> BTreeMap<NodeId, TimedReport> {
        let timed = self.iter().map(|(node, received)| {
            let age = now.saturating_duration_since(received.at);
            (node, TimedReport { report: Arc::clone(&received.report), age })
        });

        timed.collect()
    }

    /// Returns the observations from which the replicas' statuses are derived, given the result of [`Self::timed`].
    pub const fn observations<'a>(
        &'a self,
        timed: &'a BTreeMap<NodeId, TimedReport>,
        lease: Duration,
    ) -> Observations<'a> {
        Observations { reports: timed, unreachable: &self.unreachable, lease }
    }

    /// The nodes that report, but whose address nobody can connect to.
    pub fn unreachable(&self) -> &BTreeSet<NodeId> {
        &self.unreachable
    }

    /// The nodes whose reports are fetched from other coordinators, because they do not arrive here.
    pub fn second_hand(&self) -> &BTreeSet<NodeId> {
        &self.second_hand
    }

    /// Forgets the nodes that have been removed; returns whether there were any.
    pub(super) fn forget(&mut self, is_removed: impl Fn(NodeId) -> bool) -> bool {
        let before = self.nodes.len();
        self.nodes.retain(|node, _| !is_removed(*node));
        self.refused.retain(|node, _| !is_removed(*node));
        self.unreachable.retain(|node| !is_removed(*node));
        self.second_hand.retain(|node| !is_removed(*node));
        self.nodes.len() < before
    }

    /// Records whether connections to a node's address succeed; returns whether that has changed.
    pub(super) fn record_contact(&mut self, node: NodeId, is_reachable: bool) -> bool {
        if is_reachable {
            self.unreachable.remove(&node)
        } else {
            self.unreachable.len() < MAX_NODES && self.unreachable.insert(node)
        }
    }

    /// Records a report from the node's own stream and returns how urgent it is; `None` when a newer stream of the node has
    /// reported already.
    pub(super) fn record_direct(
        &mut self,
        report: NodeReport,
        stream: u64,
        at: Instant,
    ) -> Result<Option<Urgency>, TooManyNodes> {
        let node = report.node;
        let urgency = match self.nodes.get(&node) {
            Some(known) if known.stream > stream => return Ok(None),
            Some(known) => Urgency::of_change(&known.report, &report),
            None if self.nodes.len() >= MAX_NODES => return Err(TooManyNodes),
            None => Urgency::Immediate,
        };

        self.second_hand.remove(&node);
        self.nodes.insert(node, ReceivedReport { report: Arc::new(report), at, stream, is_closed: false });
        Ok(Some(urgency))
    }

    /// Records a report that another coordinator relayed and returns how urgent it is; `None` when the known one is as new.
    /// The node's own stream keeps its number, so that its next report is accepted.
    pub(super) fn record_relayed(
        &mut self,
        report: NodeReport,
        delay: Duration,
        now: Instant,
    ) -> Result<Option<Urgency>, TooManyNodes> {
        let age = report.age.saturating_add(delay);
        let Some(at) = now.checked_sub(age) else { return Ok(None) };

        let (stream, urgency) = match self.nodes.get(&report.node) {
            Some(known) if known.at >= at => return Ok(None),
            Some(known) => (known.stream, Urgency::of_change(&known.report, &report)),
            None if self.nodes.len() >= MAX_NODES => return Err(TooManyNodes),
            None => (RELAYED, Urgency::Immediate),
        };

        // `at` already contains the age, as if the report had arrived without delay.
        let report = Arc::new(NodeReport { age: Duration::ZERO, ..report });
        self.nodes.insert(report.node, ReceivedReport { report, at, stream, is_closed: false });
        Ok(Some(urgency))
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{Band, GpuReport, Permille, SchedulingState, ShardPhase, ShardReport};

    use super::super::fixtures::{gpu, replica, report};
    use super::*;

    #[tokio::test]
    async fn a_change_of_band_scheduling_state_or_phase_is_urgent_and_a_measurement_is_not() {
        let mut reports = NodeReports::default();
        let mut urgency = |gpus: Vec<GpuReport>, replicas: Vec<ShardReport>| {
            let report = NodeReport { gpus, replicas, ..report(1, 1) };
            reports.record_direct(report, 1, Instant::now()).expect("fewer nodes than the limit")
        };

        let cool = || vec![gpu(Band::Cool, SchedulingState::Active)];
        assert_eq!(urgency(cool(), vec![]), Some(Urgency::Immediate));

        let mut warmer = cool();
        warmer[0].assessment.speed = Permille(900);
        assert_eq!(urgency(warmer, vec![]), Some(Urgency::Routine));
        assert_eq!(urgency(vec![gpu(Band::Warm, SchedulingState::Active)], vec![]), Some(Urgency::Immediate));
        assert_eq!(
            urgency(vec![gpu(Band::Warm, SchedulingState::Draining)], vec![]),
            Some(Urgency::Immediate)
        );

        let warm = || vec![gpu(Band::Warm, SchedulingState::Draining)];
        assert_eq!(urgency(warm(), vec![replica(ShardPhase::Ready)]), Some(Urgency::Immediate));

        let mut busy = replica(ShardPhase::Ready);
        busy.load.active = 7;
        assert_eq!(urgency(warm(), vec![busy]), Some(Urgency::Routine));
        assert_eq!(urgency(warm(), vec![replica(ShardPhase::Failed)]), Some(Urgency::Immediate));
    }

    #[tokio::test(start_paused = true)]
    async fn the_latest_report_wins_and_ages() {
        let mut reports = NodeReports::default();
        let started = Instant::now();
        for sequence in 1..=2 {
            assert!(
                reports
                    .record_direct(report(1, sequence), 1, started)
                    .expect("fewer nodes than the limit")
                    .is_some()
            );
        }

        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(reports.get(NodeId(1)).map(|h| h.report.sequence), Some(2));
        assert_eq!(reports.age(NodeId(1), Instant::now()), Some(Duration::from_secs(3)));
        assert_eq!(reports.age(NodeId(2), Instant::now()), None);
    }

    #[tokio::test]
    async fn reports_of_an_old_stream_are_dropped() {
        let mut reports = NodeReports::default();
        assert!(
            reports
                .record_direct(report(1, 1), 2, Instant::now())
                .expect("fewer nodes than the limit")
                .is_some()
        );

        assert_eq!(
            reports.record_direct(report(1, 99), 1, Instant::now()).expect("fewer nodes than the limit"),
            None
        );
        assert_eq!(reports.get(NodeId(1)).map(|h| h.report.sequence), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_relayed_report_counts_by_its_age_and_yields_to_a_newer_direct_one() {
        let mut reports = NodeReports::default();
        let now = Instant::now() + Duration::from_secs(60);
        let old = NodeReport { age: Duration::from_secs(2), ..report(1, 7) };
        let delay = Duration::from_millis(50);
        assert!(
            reports.record_relayed(old.clone(), delay, now).expect("fewer nodes than the limit").is_some()
        );

        assert_eq!(reports.age(NodeId(1), now), Some(Duration::from_millis(2050)));
        assert_eq!(
            reports.record_relayed(old.clone(), delay, now).expect("fewer nodes than the limit"),
            None,
            "it is known already"
        );

        assert!(
            reports
                .record_direct(report(1, 8), 1, now - Duration::from_secs(1))
                .expect("fewer nodes than the limit")
                .is_some()
        );

        assert_eq!(
            reports.record_relayed(old, delay, now).expect("fewer nodes than the limit"),
            None,
            "the direct report is newer"
        );

        assert!(
            reports.record_relayed(report(1, 9), delay, now).expect("fewer nodes than the limit").is_some()
        );
        assert!(
            reports.record_direct(report(1, 10), 1, now).expect("fewer nodes than the limit").is_some(),
            "the stream of the node is still accepted"
        );
    }

    #[tokio::test]
    async fn reports_of_more_nodes_than_a_cluster_can_have_are_refused() {
        let mut reports = NodeReports::default();
        for node in 0..MAX_NODES as u64 {
            reports.record_direct(report(node, 1), 1, Instant::now()).expect("fewer nodes than the limit");
        }
        assert!(reports.record_direct(report(u64::MAX, 1), 1, Instant::now()).is_err());
        assert!(reports.record_direct(report(0, 2), 1, Instant::now()).is_ok());
    }
}
