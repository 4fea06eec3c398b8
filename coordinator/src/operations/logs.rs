//! Relays the engine logs of nodes to an admin.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{BoxStream, FuturesUnordered};
use helixflow_env::Network;
use helixflow_model::NodeId;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::engine_log_service_client::EngineLogServiceClient;
use helixflow_proto::v1::{LogBatch, ReadLogsRequest};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use crate::models::node_channel;

/// The most admins that read logs at the same time.
const MAX_READERS: usize = 32;
/// The most nodes of one read.
const MAX_NODES: usize = 64;
/// The time limit for a node to begin its answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a following read looks for new replicas, and calls the nodes whose stream has ended.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) type Batches = BoxStream<'static, Result<LogBatch, Status>>;

/// Calls nodes for their logs.
#[derive(Clone)]
pub(crate) struct LogRelay {
    state: watch::Receiver<Arc<ClusterState>>,
    network: Arc<dyn Network>,
    hello: Hello,
    readers: Arc<Semaphore>,
    stop: CancellationToken,
}

/// One admin's read.
struct Read {
    relay: LogRelay,
    request: ReadLogsRequest,
    context: CallContext,
    output: mpsc::Sender<Result<LogBatch, Status>>,
}

impl LogRelay {
    pub(crate) fn new(
        state: watch::Receiver<Arc<ClusterState>>,
        network: Arc<dyn Network>,
        hello: Hello,
        stop: CancellationToken,
    ) -> Self {
        Self { state, network, hello, readers: Arc::new(Semaphore::new(MAX_READERS)), stop }
    }

    pub(super) fn read(&self, request: ReadLogsRequest, context: CallContext) -> Result<Batches, Status> {
        check(&self.state.borrow(), &request)?;

        let busy = |_| {
            status(
                Reason::QueueFull,
                "too many logs are being read at this coordinator: try another, or wait",
            )
        };

        let place = Arc::clone(&self.readers).try_acquire_owned().map_err(busy)?;
        let (output, batches) = mpsc::channel(1);
        let read = Read { relay: self.clone(), request, context, output };
        tokio::spawn(async move {
            tokio::select! {
                () = read.run() => {}
                () = read.output.closed() => {}
                () = read.relay.stop.cancelled() => {
                    let stopping = status(Reason::Draining, "this coordinator is shutting down: read the logs again");
                    let _ = read.output.send_timeout(Err(stopping), RETRY_INTERVAL).await;
                }
            }
            drop(place);
        });

        Ok(ReceiverStream::new(batches).boxed())
    }
}

impl Read {
    async fn run(&self) {
        let mut streams = FuturesUnordered::new();
        let mut ticks = interval(RETRY_INTERVAL);
        let mut called = BTreeSet::new();

        let mut open = BTreeSet::new();
        let mut warned = BTreeSet::new();
        let mut is_first = true;
        while is_first || self.request.follow || !streams.is_empty() {
            tokio::select! {
                _ = ticks.tick(), if is_first || self.request.follow => {
                    is_first = false;
                    let wanted = nodes(&self.relay.state.borrow(), &self.request);
                    for node in wanted.into_iter().take(MAX_NODES).filter(|node| open.insert(*node)) {
                        // A node that is called again has sent its old lines already.
                        let tail = if called.insert(node) { self.request.tail } else { 0 };
                        streams.push(async move { (node, self.copy(node, tail).await) });
                    }
                }
                Some((node, ended)) = streams.next() => {
                    open.remove(&node);
                    if let Some(warning) = ended.err().map(|error| explain(&error)).filter(|_| warned.insert(node)) {
                        // The other streams may be ahead in the channel's queue, so they must keep running.
                        let output = self.output.clone();
                        tokio::spawn(async move { output.send(Ok(LogBatch { node: node.0, warning, ..Default::default() })).await });
                    }
                }
            }
        }
    }

    /// Copies the stream of one node to the admin.
    async fn copy(&self, id: NodeId, tail: u32) -> Result<(), Status> {
        let LogRelay { state, network, hello, .. } = &self.relay;
        let channel = state.borrow().nodes().get(&id).and_then(|node| node_channel(network, hello, node));
        let mut client = EngineLogServiceClient::new(channel.ok_or_else(|| Status::unavailable(""))?);
        let mut request = Request::new(ReadLogsRequest { tail, ..self.request.clone() });
        attach(&self.context, request.metadata_mut());

        let opened = timeout(OPEN_TIMEOUT, client.read(request)).await;
        let mut batches = opened.map_err(|_| Status::unavailable(""))??.into_inner();
        while let Some(batch) = batches.message().await? {
            // An admin who has left ends the whole read.
            let _ = self.output.send(Ok(LogBatch { node: id.0, ..batch })).await;
        }

        Ok(())
    }
}

/// Returns the node that a request names, or else those with a replica of its model.
fn nodes(state: &ClusterState, request: &ReadLogsRequest) -> BTreeSet<NodeId> {
    if let Some(node) = request.node {
        return [NodeId(node)].into();
    }
    let replicas = state.replicas().values().filter(|replica| replica.model.id.as_str() == request.model);
    replicas.flat_map(|replica| &replica.shards).map(|shard| shard.node).collect()
}

fn check(state: &ClusterState, request: &ReadLogsRequest) -> Result<(), Status> {
    let ReadLogsRequest { model, node, follow, .. } = request;
    let refused = |problem: String| Err(status(Reason::Refused, problem));
    match (node.map(NodeId), nodes(state, request).len()) {
        (Some(node), _) if !state.nodes().contains_key(&node) => {
            refused(format!("there is no {node}: `helixflow status` lists the nodes"))
        }
        _ if *follow && request.before_requests => {
            Err(invalid_argument("follow", "follow: the start of a log cannot be followed"))
        }
        (Some(_), _) => Ok(()),
        (None, _) if model.is_empty() => Err(invalid_argument("model", "model: name a model or a node")),
        (None, _) if state.adapters().keys().any(|name| name.as_str() == model) => {
            refused(format!("{model} is an adapter: read the logs of its base"))
        }
        (None, _) if !state.pools().any(|pool| pool.key.id.as_str() == model) => Err(status(
            Reason::UnknownModel,
            format!("{model} is not served: `helixflow model list` shows the models"),
        )),
        (None, 0) if !follow => refused(format!(
            "{model} has no replica: `helixflow plan` shows why, and --node reads an earlier log"
        )),
        (None, count) if count > MAX_NODES => {
            refused(format!("{model} runs on {count} nodes: choose one with --node"))
        }
        (None, _) => Ok(()),
    }
}

fn explain(error: &Status) -> String {
    match Reason::of(error) {
        Some(_) => error.message().to_owned(),
        None => "the node does not answer: read the log in its data_dir".to_owned(),
    }
}
