//! The report link: a task that keeps the report stream to one coordinator open.
//!
//! It sends the latest report whenever the connection can take one, so a slow coordinator delays nobody and gets no
//! backlog. It holds nothing that has to be released, so the supervisor ends it by aborting it.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt;
use helixflow_env::Env;
use helixflow_proto::v1;
use helixflow_proto::v1::telemetry_service_client::TelemetryServiceClient;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use crate::channel::{CoordinatorChannel, internal_request};
use crate::reconnect::Reconnect;
use crate::reports::TimedReport;
use crate::tree::ActorStatus;

/// From the call to the coordinator's first answer.
const OPEN_LIMIT: Duration = Duration::from_secs(5);

/// Sends reports to one coordinator.
pub(crate) struct Link {
    pub(crate) address: String,
    pub(crate) channel: CoordinatorChannel,
    pub(crate) reports: watch::Receiver<Option<TimedReport>>,
    pub(crate) env: Env,
    pub(crate) status: ActorStatus,
}

impl Link {
    /// Connects and reports, again after each failure.
    pub(crate) async fn run(self) -> Infallible {
        let mut reconnect = Reconnect::default();
        loop {
            self.status.set_running("connecting");
            let started = Instant::now();
            let error = match self.report().await {
                Ok(()) => Status::unavailable("the coordinator closed the stream"),
                Err(status) => status,
            };

            let pause = reconnect.pause(started, &self.env);
            let error = error.message();
            tracing::info!(coordinator = %self.address, error, ?pause, "report stream failed; reconnecting");
            self.status.set_running(format!("reconnecting after {pause:.1?}: {error}"));
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends reports over one connection until it breaks.
    async fn report(&self) -> Result<(), Status> {
        // The HTTP/2 connection outlives an aborted link and would go on taking reports: `_running` ends the stream.
        let (_running, aborted) = oneshot::channel::<Infallible>();
        let reports = WatchStream::new(self.reports.clone())
            .filter_map(|latest| std::future::ready(latest.map(|latest| v1::NodeReport::from(latest.aged()))))
            .take_until(aborted);

        let mut client = TelemetryServiceClient::new(self.channel.clone());
        let opening = client.report(internal_request(&self.env, reports));
        let mut acks = match tokio::time::timeout(OPEN_LIMIT, opening).await {
            Ok(answer) => answer?.into_inner(),
            Err(_) => return Err(Status::deadline_exceeded(format!("no answer within {OPEN_LIMIT:?}"))),
        };

        tracing::info!(coordinator = %self.address, "report stream opened");
        self.status.set_running("reporting");
        while let Some(ack) = acks.message().await? {
            tracing::trace!(coordinator = %self.address, sequence = ack.sequence, "report acknowledged");
        }

        Ok(())
    }
}
