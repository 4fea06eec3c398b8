//! `EngineLogService`: streams the logs of attached engines to a coordinator.

use std::sync::Arc;
use std::time::Duration;

use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::engine_log_service_server::EngineLogService;
use helixflow_proto::v1::{LogBatch, ReadLogsRequest};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::attached::{AttachedEngines, LogReader};

/// The most reads at the same time.
const MAX_READERS: usize = 32;
/// How often a following read looks for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NO_LOGS: &str = "no attached engine has written a log here yet; the built-in engine logs to the node's own log, which \
    `journalctl -u helixflow-node` shows";

type Output = mpsc::Sender<Result<LogBatch, Status>>;

pub(super) struct LogGrpcService {
    engines: Arc<AttachedEngines>,
    readers: Arc<Semaphore>,
    stop: CancellationToken,
}

impl LogGrpcService {
    pub(super) fn new(engines: Arc<AttachedEngines>, stop: CancellationToken) -> Self {
        Self { engines, readers: Arc::new(Semaphore::new(MAX_READERS)), stop }
    }
}

#[tonic::async_trait]
impl EngineLogService for LogGrpcService {
    type ReadStream = ReceiverStream<Result<LogBatch, Status>>;

    async fn read(&self, request: Request<ReadLogsRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let busy = |_| status(Reason::QueueFull, "too many logs are being read on this node: wait");
        let place = Arc::clone(&self.readers).try_acquire_owned().map_err(busy)?;
        let follow = request.get_ref().follow && !request.get_ref().before_requests;
        let (output, batches) = mpsc::channel(1);
        let reader = self.engines.read_logs(request.into_inner());
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            send(reader, follow, &output).await;
            drop(place);
        }));

        Ok(Response::new(ReceiverStream::new(batches)))
    }
}

/// Sends lines until the logs end, or with `follow` until the caller leaves.
async fn send(mut reader: LogReader, follow: bool, output: &Output) -> Option<()> {
    if reader.files().is_empty() {
        output.send(Ok(LogBatch { warning: NO_LOGS.to_owned(), ..Default::default() })).await.ok()?;
    }

    loop {
        for file in reader.files() {
            if let Some(batch) = reader.read(&file) {
                output.send(Ok(batch)).await.ok()?;
            }
        }
        if !follow || timeout(POLL_INTERVAL, output.closed()).await.is_ok() {
            return Some(());
        }
    }
}
