//! TelemetryService: each node reports on one stream; each report is acknowledged with the log index applied here.
//!
//! A node can reach its coordinators and still advertise an address that nobody can reach. Requests would fail there, so the
//! coordinator connects to it once before its first report counts.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use helixflow_env::Network;
use helixflow_gateway::telemetry::{DuplicateNode, Telemetry, claimant};
use helixflow_model::{NodeId, NodeReport, Peer};
use helixflow_policy::state::{ClusterState, CommandRefusal};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::telemetry_service_server::TelemetryService;
use helixflow_proto::v1::{NodeReport as WireReport, ReportAck};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::certificates::check_node;

/// The largest report: sixteen GPUs and hundreds of replicas take a tenth of it.
pub(crate) const MAX_REPORT_BYTES: usize = 1 << 20;
/// A stream without a report for this long is closed; a node that still runs opens another.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for connecting to a node, as for requests.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before another attempt after a failed one.
const CONNECT_PAUSE: Duration = Duration::from_secs(10);
/// How often the reports of removed nodes are dropped.
const FORGET_INTERVAL: Duration = Duration::from_secs(10);

/// Drops the reports of removed nodes for as long as it is polled. Other regions may still relay them for a while.
pub(crate) async fn forget_removed(telemetry: Telemetry, state: watch::Receiver<Arc<ClusterState>>) {
    loop {
        sleep(FORGET_INTERVAL).await;
        let state = Arc::clone(&state.borrow());
        telemetry.forget(|node| state.is_node_removed(node));
    }
}

pub(crate) fn refuse_duplicate(duplicate: &DuplicateNode) -> Status {
    status(Reason::DuplicateNode, duplicate.to_string())
}

/// Receives the nodes' reports.
pub(crate) struct Service {
    telemetry: Telemetry,
    network: Arc<dyn Network>,
    state: watch::Receiver<Arc<ClusterState>>,
    stop: CancellationToken,
}

impl Service {
    /// Records reports in `telemetry` and acknowledges them with the epoch of `state`; `stop` ends the streams.
    pub(crate) fn new(
        telemetry: Telemetry,
        network: Arc<dyn Network>,
        state: watch::Receiver<Arc<ClusterState>>,
        stop: CancellationToken,
    ) -> Self {
        Self { telemetry, network, state, stop }
    }
}

#[tonic::async_trait]
impl TelemetryService for Service {
    type ReportStream = BoxStream<'static, Result<ReportAck, Status>>;

    async fn report(
        &self,
        request: Request<Streaming<WireReport>>,
    ) -> Result<Response<Self::ReportStream>, Status> {
        let stream = ReportStream {
            peer: CallContext::of(&request)?.peer.clone(),
            reports: request.into_inner(),
            number: self.telemetry.begin_stream(),
            telemetry: self.telemetry.clone(),
            network: Arc::clone(&self.network),
            contact: None,
            node: None,
            state: self.state.clone(),
        };

        let acks = futures::stream::unfold(Some(stream), |stream| async move {
            let mut stream = stream?;
            match stream.next().await {
                Ok(Some(ack)) => Some((Ok(ack), Some(stream))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        });
        Ok(Response::new(acks.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }
}

/// The stream of one node.
struct ReportStream {
    peer: Peer,
    reports: Streaming<WireReport>,
    number: u64,
    telemetry: Telemetry,
    network: Arc<dyn Network>,
    contact: Option<Contact>,
    /// The node of the last accepted report.
    node: Option<NodeId>,
    state: watch::Receiver<Arc<ClusterState>>,
}

impl Drop for ReportStream {
    fn drop(&mut self) {
        self.node.iter().for_each(|node| self.telemetry.end_stream(*node, self.number));
    }
}

/// The last attempt to connect to a node.
struct Contact {
    address: String,
    at: Instant,
    is_reachable: bool,
}

impl ReportStream {
    /// Records the next report; `None` when the node has ended the stream.
    async fn next(&mut self) -> Result<Option<ReportAck>, Status> {
        let idle = |_| {
            status(
                Reason::DeadlineExceeded,
                format!("no report within {IDLE_TIMEOUT:?}: open another stream"),
            )
        };

        let Some(report) = timeout(IDLE_TIMEOUT, self.reports.message()).await.map_err(idle)?? else {
            return Ok(None);
        };

        let report = NodeReport::try_from(report)?;
        self.check_sender(&report)?;
        self.node = Some(report.node);
        self.check_contact(&report).await;

        let sequence = report.sequence;
        self.telemetry
            .record_direct(report, self.number, Instant::now())
            .map_err(|error| status(Reason::QueueFull, error.to_string()))?;

        metrics::counter!("helixflow_telemetry_reports_total").increment(1);
        let applied_index = self.state.borrow().epoch().0;
        Ok(Some(ReportAck { sequence, applied_index }))
    }

    /// Checks that the sender is the node that its report names, and the only one.
    fn check_sender(&self, report: &NodeReport) -> Result<(), Status> {
        let state = Arc::clone(&self.state.borrow());
        let known = state.nodes().get(&report.node);
        if state.is_node_removed(report.node) {
            return Err(status(Reason::Refused, format!("{} has been removed: join again", report.node)));
        }

        // Without reports, a rehearsal sends no requests to the nodes of the living cluster.
        if state.is_rehearsal() && state.awaits(report.node) {
            return Err(status(Reason::Refused, CommandRefusal::Rehearsal.to_string()));
        }

        if matches!(self.peer, Peer::Certified { .. }) {
            // It may have joined at another coordinator just now, and tries again.
            let unknown = || status(Reason::Refused, format!("{} is not known here yet", report.node));
            check_node(&self.peer, &known.ok_or_else(unknown)?.uuid.to_string(), &state)?;
        }

        if self.telemetry.is_displaced(report, self.number) {
            return Err(status(
                Reason::Refused,
                "another process has reported as this node: open another stream",
            ));
        }

        let Some(known) = known else { return Ok(()) };
        let claim =
            self.telemetry.check_claim(report.node, &known.advertise, claimant(report), Instant::now());
        claim.map_err(|duplicate| refuse_duplicate(&duplicate))
    }

    /// Connects to the node's address if it is new, or if the last attempt failed a while ago.
    async fn check_contact(&mut self, report: &NodeReport) {
        let is_known = |contact: &Contact| {
            contact.address == report.advertise
                && (contact.is_reachable || contact.at.elapsed() < CONNECT_PAUSE)
        };
        if self.contact.as_ref().is_some_and(is_known) {
            return;
        }

        let connection = timeout(CONNECT_TIMEOUT, self.network.connect(report.advertise.clone())).await;
        let is_reachable = matches!(connection, Ok(Ok(_)));
        if !is_reachable {
            let node = report.node;
            let address = &report.advertise;
            tracing::warn!(%node, address, "no connection to a node that reports; correct its grpc.advertise");
        }

        self.telemetry.record_contacts([(report.node, is_reachable)]);
        self.contact = Some(Contact { address: report.advertise.clone(), at: Instant::now(), is_reachable });
    }
}
