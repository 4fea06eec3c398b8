//! A later pipeline parallel stage: computes the batches that the replica's first stage sends.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use helixflow_actors::ShardError;
use helixflow_engine::compute::Compute;
use helixflow_engine::{LayerWorker, Throttle};
use helixflow_model::GpuId;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::LayerBatch;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::layer_batch::{decode, encode_floats};
use crate::device::DeviceAllocation;

/// Time without a batch after which the replica has no requests. The first stage keeps its stream open unless it stops too, and sends
/// a health probe every ten seconds.
const IDLE_TIME: Duration = Duration::from_secs(8);

/// A worker with the shard's layers, for one stream of batches at a time.
pub(crate) struct LayerShard {
    worker: LayerWorker,
    gpu: Option<DeviceAllocation>,
    streams: watch::Sender<Streams>,
    batches: AtomicU64,
    /// Notifies subscribers of each batch.
    notifier: watch::Sender<()>,
}

/// Counts the streams of batches.
#[derive(Default)]
struct Streams {
    /// All so far; only the last one is served.
    begun: u64,
    /// The streams that have not ended.
    open: u64,
}

/// The messages of one stream.
pub(crate) type LayerStream = BoxStream<'static, Result<LayerBatch, Status>>;

/// A stream that is being served. It does not keep the shard in memory.
struct Serving {
    shard: Weak<LayerShard>,
    number: u64,
    streams: watch::Receiver<Streams>,
    received: Streaming<LayerBatch>,
}

impl LayerShard {
    pub(crate) fn start(
        model: Box<dyn Compute>,
        pace: Option<Box<dyn Throttle>>,
        gpu: Option<DeviceAllocation>,
    ) -> Result<Arc<Self>, ShardError> {
        let worker = LayerWorker::start(model, pace).map_err(ShardError::transient)?;
        Ok(Arc::new(Self {
            worker,
            gpu,
            streams: watch::Sender::default(),
            batches: AtomicU64::new(0),
            notifier: watch::Sender::default(),
        }))
    }

    /// Answers the first message of a stream and computes its batches, until another stream begins.
    pub(crate) fn serve(self: &Arc<Self>, first: LayerBatch, received: Streaming<LayerBatch>) -> LayerStream {
        let pages = u32::try_from(self.worker.limits().pages).unwrap_or(u32::MAX);
        let opened = LayerBatch { pages: pages.min(first.pages), ..first };
        let mut number = 0;
        self.streams.send_modify(|streams| {
            streams.begun += 1;
            streams.open += 1;
            number = streams.begun;
        });

        let streams = self.streams.subscribe();
        let serving = Serving { shard: Arc::downgrade(self), number, streams, received };
        stream::once(async { Ok(opened) }).chain(stream::try_unfold(serving, Serving::next)).boxed()
    }

    async fn compute(&self, message: LayerBatch) -> Result<LayerBatch, Status> {
        self.notifier.send_replace(());
        let (answer, computed) = oneshot::channel();
        self.worker.submit(decode(&message)?, |result| drop(answer.send(result)));

        let failed =
            |error: String| status(Reason::Internal, format!("the layers were not computed: {error}"));
        let hidden = computed.await.map_err(|_| failed("the worker thread has failed".to_owned()))?;
        let hidden = hidden.map_err(|error| failed(error.to_string()))?;
        self.batches.fetch_add(1, Ordering::Relaxed);
        Ok(LayerBatch { activations: encode_floats(&hidden), ..message })
    }

    pub(crate) fn gpus(&self) -> Vec<GpuId> {
        self.gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default()
    }

    pub(crate) fn requests(&self) -> watch::Receiver<()> {
        self.notifier.subscribe()
    }

    pub(crate) fn batches(&self) -> u64 {
        self.batches.load(Ordering::Relaxed)
    }

    pub(crate) fn check(&self) -> Result<(), ShardError> {
        if self.worker.has_failed() {
            return Err(ShardError::transient("the thread or the GPU that computes the layers has failed"));
        }
        Ok(())
    }

    /// Waits until the node with the first layers has ended its stream, which it does after its last request.
    pub(crate) async fn wait_until_idle(&self) {
        let mut streams = self.streams.subscribe();
        let mut batches = self.notifier.subscribe();
        let pause = async { while timeout(IDLE_TIME, batches.changed()).await.is_ok() {} };
        tokio::select! {
            _ = streams.wait_for(|streams| streams.open == 0) => {}
            () = pause => {}
        }
    }
}

impl Serving {
    async fn next(mut self) -> Result<Option<(LayerBatch, Self)>, Status> {
        let number = self.number;
        let message = tokio::select! {
            message = self.received.message() => message?,
            // Also when the shard is stopped.
            _ = self.streams.wait_for(|streams| streams.begun != number) => return Err(ended()),
        };
        let Some(message) = message else { return Ok(None) };

        let shard = self.shard.upgrade().ok_or_else(ended)?;
        let answer = shard.compute(message).await?;
        Ok(Some((answer, self)))
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        if let Some(shard) = self.shard.upgrade() {
            shard.streams.send_modify(|streams| streams.open -= 1);
        }
    }
}

fn ended() -> Status {
    status(Reason::NoReplica, "the shard has been stopped, or serves another stream")
}
