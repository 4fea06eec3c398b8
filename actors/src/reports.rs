//! The latest telemetry report of this node. Its age is computed when it is read.

use futures::StreamExt;
use futures::stream::BoxStream;
use helixflow_model::NodeReport;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;

/// A report and the time at which it was built.
#[derive(Clone, Debug)]
pub(crate) struct TimedReport {
    pub(crate) report: NodeReport,
    pub(crate) at: Instant,
}

impl TimedReport {
    /// Returns the report with its present age. The ages of its GPUs stay those at `at`.
    pub(crate) fn aged(&self) -> NodeReport {
        let mut report = self.report.clone();
        report.age = report.age.saturating_add(self.at.elapsed());
        report
    }
}

/// The latest report of a node; none before it has joined a cluster.
#[derive(Clone, Debug)]
pub struct Reports(pub(crate) watch::Receiver<Option<TimedReport>>);

impl Reports {
    /// Returns the latest report with its present age.
    pub fn latest(&self) -> Option<NodeReport> {
        self.0.borrow().as_ref().map(TimedReport::aged)
    }

    /// Returns the reports from now on, without those that a slow reader misses; ends with the node's actors.
    pub fn stream(self) -> BoxStream<'static, NodeReport> {
        let reports = WatchStream::from_changes(self.0);
        reports.filter_map(|latest| std::future::ready(latest.as_ref().map(TimedReport::aged))).boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use helixflow_model::{NodeId, Region};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_age_of_a_report_grows_until_it_is_read() {
        let report = NodeReport {
            advertise: "127.0.0.1:7100".to_owned(),
            age: Duration::from_millis(40),
            ..NodeReport::fixture(NodeId(1), Region::new("eu-1").expect("a valid name"))
        };

        let reports = watch::Sender::new(Some(TimedReport { report, at: Instant::now() }));
        let latest = Reports(reports.subscribe());
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(latest.latest().map(|report| report.age), Some(Duration::from_millis(2040)));
    }
}
