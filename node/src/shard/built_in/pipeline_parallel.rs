//! Pipeline parallelism across nodes: a model whose later layers run on other nodes. The engine sees a whole model,
//! with several batches in flight.
//!
//! ```text
//! this node: first layers ──► peer 1 ──► peer 2 ──► this node: output layer
//! ```
//! The batches pass through one gRPC stream for each peer. A stream's responses are the requests of the next stream, so
//! the streams of all peers run at the same time while the engine begins further batches.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt, ready};
use helixflow_actors::{ShardError, ShardStatusText};
use helixflow_control::DesiredShard;
use helixflow_engine::compute::{
    Batch, Compute, ComputeError, Input, LayerCounter, Limits, LocalLayers, Output, Shape, TokenDraw,
};
use helixflow_env::net::grpc::{ChannelOptions, ExpectedServer, KeepAlive, Windows};
use helixflow_model::{LayerRange, Role, ShardAssignment};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::LayerBatch;
use helixflow_proto::v1::pipeline_service_client::PipelineServiceClient;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};

use super::layer_batch::{decode_floats, encode};
use crate::peers::PeerNetwork;

/// The largest message: the activations of a whole batch of the widest models.
pub(crate) const MAX_BATCH_BYTES: usize = 64 << 20;
/// How long the peers may take to load their layers: as long as a large download.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);
/// Pause between two attempts to reach them.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for one attempt.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a batch. On a busy machine, a batch of long prompts takes seconds.
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// A whole batch fits, so that the next one is sent while a peer computes.
const WINDOW: u32 = 16 << 20;

const OPTIONS: ChannelOptions = ChannelOptions {
    connect_timeout: Some(Duration::from_secs(1)),
    keep_alive: Some(KeepAlive {
        interval: Duration::from_secs(2),
        timeout: Duration::from_secs(4),
        while_idle: false,
    }),
    windows: Some(Windows { stream: WINDOW, connection: WINDOW }),
    server: ExpectedServer::Role(Role::Node),
};

/// The first layers and the output layer on this node, and the streams through the others.
pub(crate) struct PipelineParallelModel {
    own: Box<dyn LocalLayers>,
    shape: Shape,
    limits: Limits,
    depth: usize,
    /// The activations after this node's layers.
    output: Output,
    peers: Peers,
    runtime: Handle,
}

/// The way through all peers.
struct Peers {
    batches: mpsc::Sender<LayerBatch>,
    results: Streaming<LayerBatch>,
    /// Why a stream between two peers ended.
    failure: Arc<OnceLock<Status>>,
}

impl PeerNetwork {
    /// Waits until the other nodes have loaded their layers, and joins them with this node's.
    pub(crate) async fn join(
        &self,
        own: Box<dyn LocalLayers>,
        desired: &DesiredShard,
        notes: &ShardStatusText,
    ) -> Result<PipelineParallelModel, ShardError> {
        if desired.replica.peers.is_empty() {
            return Err(ShardError::permanent(no_peers()));
        }

        let depth = desired.replica.peers.len() + 1;
        let pages = u32::try_from(own.limits().pages).unwrap_or(u32::MAX);
        let began = Instant::now();
        let (peers, pages) = loop {
            let opened = timeout(OPEN_TIMEOUT, self.open(desired, depth, pages)).await;
            match opened.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) {
                Ok(opened) => break opened,
                Err(error) if began.elapsed() > LOAD_TIMEOUT => return Err(ShardError::transient(error)),
                Err(error) => {
                    notes.set(format!("waiting for the other pipeline stages: {}", error.message()));
                }
            }

            sleep(RETRY_INTERVAL).await;
        };

        let layers = LayerRange { first: 0, end: own.shape().model_layers };
        let shape = Shape { layers, ..own.shape().clone() };
        let runtime = Handle::current();
        let limits = Limits { pages: usize::try_from(pages).unwrap_or(usize::MAX), ..own.limits() };
        Ok(PipelineParallelModel { own, shape, limits, depth, output: Output::default(), peers, runtime })
    }

    /// Opens a stream through all peers. Returns it with the number of KV pages that every shard has.
    async fn open(&self, desired: &DesiredShard, depth: usize, pages: u32) -> Result<(Peers, u32), Status> {
        let (batches, begun) = mpsc::channel(depth + 1);
        let first = LayerBatch { fence: Some(desired.fence().into()), pages, ..LayerBatch::default() };
        batches.try_send(first).map_err(|error| status(Reason::Internal, error.to_string()))?;

        let failure: Arc<OnceLock<Status>> = Arc::default();
        let mut requests = Requests::Begun(begun);
        let ShardAssignment { peers, peer_uuids, .. } = &desired.replica;

        // The ledger of an earlier release has no uuids.
        let uuids = peer_uuids.iter().map(Some).chain(std::iter::repeat(None));
        let peers: Vec<_> = peers.iter().zip(uuids).collect();
        let (&(last, last_uuid), others) = peers.split_last().ok_or_else(no_peers)?;
        for &(peer, uuid) in others {
            let answers = self.call(peer, uuid, requests).await?;
            requests = Requests::Relayed { answers: Box::new(answers), failure: Arc::clone(&failure) };
        }

        let mut results = self.call(last, last_uuid, requests).await?;
        let opened = results.message().await?.ok_or_else(no_peers)?;
        Ok((Peers { batches, results, failure }, opened.pages))
    }

    /// Begins a stream to the peer with this address and uuid.
    async fn call(
        &self,
        peer: &str,
        uuid: Option<&String>,
        requests: Requests,
    ) -> Result<Streaming<LayerBatch>, Status> {
        let server = uuid.map_or(OPTIONS.server, |uuid| ExpectedServer::node(uuid, &self.region));
        let options = ChannelOptions { server, ..OPTIONS };
        let mut client = PipelineServiceClient::new(self.channel(peer, &options)?)
            .max_decoding_message_size(MAX_BATCH_BYTES)
            .max_encoding_message_size(MAX_BATCH_BYTES);
        let answers = client.compute(requests).await;
        answers
            .map(tonic::Response::into_inner)
            .map_err(|error| Status::new(error.code(), format!("{peer}: {}", error.message())))
    }
}

fn no_peers() -> Status {
    status(Reason::Internal, "no other node runs the remaining layers: upgrade the coordinators")
}

/// The requests of the stream to one peer.
enum Requests {
    /// The batches that this node begins.
    Begun(mpsc::Receiver<LayerBatch>),
    /// The answers of the peer before. An error ends them and is kept.
    Relayed { answers: Box<Streaming<LayerBatch>>, failure: Arc<OnceLock<Status>> },
}

impl Stream for Requests {
    type Item = LayerBatch;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<LayerBatch>> {
        match self.get_mut() {
            Self::Begun(batches) => batches.poll_recv(context),
            Self::Relayed { answers, failure } => {
                let answer = ready!(answers.poll_next_unpin(context)).transpose();
                Poll::Ready(answer.unwrap_or_else(|error| {
                    drop(failure.set(error));
                    None
                }))
            }
        }
    }
}

impl Peers {
    /// Returns the activations of the oldest batch after the last layer.
    async fn next(&mut self) -> Result<Vec<f32>, ComputeError> {
        let answer = timeout(BATCH_TIMEOUT, self.results.message()).await;
        let reason = match answer {
            Ok(Ok(Some(batch))) => return Ok(decode_floats(&batch.activations)),
            Ok(Ok(None)) => {
                self.failure.get().map_or("the peer closed the stream", Status::message).to_owned()
            }
            Ok(Err(error)) => self.failure.get().unwrap_or(&error).message().to_owned(),
            Err(_) => format!("no answer within {BATCH_TIMEOUT:?}"),
        };
        Err(ComputeError::Unreachable { reason })
    }
}

impl Compute for PipelineParallelModel {
    fn shape(&self) -> &Shape {
        &self.shape
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn layer_counter(&self) -> LayerCounter {
        self.own.layer_counter()
    }

    fn depth(&self) -> usize {
        self.depth
    }

    fn forward(&mut self, batch: &Batch<'_>, _: Input<'_>, output: &mut Output) -> Result<(), ComputeError> {
        self.begin(batch, &[], output)?;
        self.finish(output)
    }

    fn begin(
        &mut self,
        batch: &Batch<'_>,
        _: &[Option<TokenDraw>],
        _: &mut Output,
    ) -> Result<(), ComputeError> {
        self.own.forward(batch, Input::Tokens, &mut self.output)?;
        // The channel has room for every batch that may be under way.
        let sent = self.peers.batches.try_send(encode(batch, &self.output.hidden));
        sent.map_err(|error| ComputeError::Unreachable { reason: error.to_string() })
    }

    fn finish(&mut self, output: &mut Output) -> Result<(), ComputeError> {
        let hidden = self.runtime.block_on(self.peers.next())?;
        self.own.logits(&hidden, output)
    }
}
