//! Telemetry publisher: copies the latest reports for readers that need all of them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::Telemetry;
use super::urgency::Urgency;

/// With ten thousand nodes there is always a new report; one copy, and one routing table, in this time is enough.
const ROUTINE_INTERVAL: Duration = Duration::from_millis(100);
/// A change of band or scheduling state waits no longer than this, since many GPUs of a rack get hot together. It leaves
/// the change most of the quarter of a second in which requests are to go elsewhere.
const IMMEDIATE_INTERVAL: Duration = Duration::from_millis(20);

impl Urgency {
    /// Returns the shortest time from the last publication to the next.
    const fn interval(self) -> Duration {
        match self {
            Self::Routine => ROUTINE_INTERVAL,
            Self::Immediate => IMMEDIATE_INTERVAL,
        }
    }
}

impl Telemetry {
    /// Publishes for as long as it is polled.
    pub fn publish(self) -> BoxFuture<'static, ()> {
        Box::pin(self.publish_forever())
    }

    async fn publish_forever(self) {
        let mut last: Option<Instant> = None;
        loop {
            self.wait_until_due(last).await;

            let reports = {
                let mut received = self.received.lock();
                received.pending = None;
                received.reports.clone()
            };

            last = Some(Instant::now());
            self.published.send_replace(Arc::new(reports));
        }
    }

    /// Waits until there are reports to publish and their interval has passed.
    async fn wait_until_due(&self, last: Option<Instant>) {
        loop {
            let more_urgent = self.wake_publisher.notified();
            let pending = self.received.lock().pending;
            let Some(urgency) = pending else {
                more_urgent.await;
                continue;
            };
            let Some(due) = last.map(|last| last + urgency.interval()).filter(|due| Instant::now() < *due)
            else {
                return;
            };

            let _ = timeout_at(due, more_urgent).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{NodeId, ShardPhase};
    use helixflow_policy::state::MAX_NODES;
    use tokio::sync::watch;

    use super::super::fixtures::{replica, report};
    use super::super::reports::NodeReports;
    use super::*;

    /// Starts a publisher that has just published one report of node 1.
    async fn published() -> (Telemetry, watch::Receiver<Arc<NodeReports>>, Instant) {
        let telemetry = Telemetry::default();
        let mut watch = telemetry.watch();
        tokio::spawn(telemetry.clone().publish());
        telemetry.record_direct(report(1, 1), 1, Instant::now()).expect("fewer nodes than the limit");
        watch.changed().await.expect("a publisher");
        watch.borrow_and_update();
        (telemetry, watch, Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn changed_measurements_are_published_together_ten_times_a_second() {
        let (telemetry, mut watch, started) = published().await;
        for sequence in 2..=50 {
            telemetry
                .record_direct(report(1, sequence), 1, Instant::now())
                .expect("fewer nodes than the limit");
        }

        watch.changed().await.expect("a publisher");
        assert_eq!(
            watch.borrow_and_update().get(NodeId(1)).map(|received| received.report.sequence),
            Some(50)
        );
        assert_eq!(started.elapsed().as_millis() / 10, ROUTINE_INTERVAL.as_millis() / 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_state_is_published_soon_even_while_changed_measurements_wait() {
        let (telemetry, mut watch, started) = published().await;
        telemetry.record_direct(report(1, 2), 1, Instant::now()).expect("fewer nodes than the limit");
        tokio::task::yield_now().await;

        let mut changed = report(1, 3);
        changed.replicas = vec![replica(ShardPhase::Draining)];
        telemetry.record_direct(changed, 1, Instant::now()).expect("fewer nodes than the limit");
        watch.changed().await.expect("a publisher");
        assert_eq!(
            watch.borrow_and_update().get(NodeId(1)).map(|received| received.report.sequence),
            Some(3)
        );

        assert!(
            started.elapsed() <= IMMEDIATE_INTERVAL + Duration::from_millis(1),
            "{:?}",
            started.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn reports_up_to_the_limit_of_nodes_are_published_when_there_are_more() {
        let (telemetry, mut watch, _) = published().await;
        let reports: Vec<_> = (2..=MAX_NODES as u64 + 1).map(|node| report(node, 1)).collect();
        assert!(telemetry.record_relayed(reports, Duration::ZERO, Instant::now()).is_err());
        let more = tokio::time::timeout(Duration::from_secs(60), watch.changed());
        assert!(more.await.is_ok());
        assert_eq!(watch.borrow_and_update().iter().count(), MAX_NODES);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_published_without_a_new_report() {
        let (_telemetry, mut watch, _) = published().await;
        let more = tokio::time::timeout(Duration::from_secs(60), watch.changed());
        assert!(more.await.is_err());
    }
}
