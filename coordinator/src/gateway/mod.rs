//! The gateway: routes clients' requests to nodes and relays their tokens. Any coordinator serves any request, with or without
//! a quorum.
//!
//! ```text
//! server                      the connections of the gRPC port
//! inference, open_inference   the two gRPC services for clients, found by `routes`
//! http_api                    the same for clients of OpenAI's and Anthropic's interfaces
//!        └─ dispatch          admits a request; its search picks a replica from the snapshot, calls its node, tries others
//!             └─ stream       relays the tokens of a replica_stream, and goes on at another, its successor
//! answer_cache                answers a request with the answer to an earlier one that means the same
//! embeddings                  has texts embedded by a replica
//! request_log                 what was decided for the latest requests
//! meter, usage                a request's metrics, and its record
//! answer                      the messages of a stream as one answer
//! client_request, transcript  what a replica needs to start a request, or to continue it
//! tags                        prove to any coordinator what a stream has sent
//! table                       builds the routing table from state and reports
//! own_requests                how many requests were at each replica when it reported
//! snapshot                    the current table, channels to nodes, requests in flight
//! silence                     which nodes did not answer lately
//! channels, upstream          calls to nodes, and the connections that they go over
//! replies                     reads the messages of such a call
//! when_woken                  keeps timers out of the way of tokens
//! forward                     passes calls from other regions on to the nodes of this one
//! health                      follows the snapshot
//! ```
//!
//! The gateway has threads of its own, and a request stays on one of them: the tokens that arrive together leave together, with one
//! system call for each client instead of one for each token.
//!
//! The path of a request has no mailbox and no Raft, and locks only for a moment: to note it, to count it, and to queue its record. Nothing
//! here tokenizes.

mod answer;
mod answer_cache;
mod channels;
mod client_request;
mod dispatch;
mod embeddings;
mod explain;
mod forward;
mod health;
mod http_api;
mod inference;
mod meter;
mod open_inference;
mod own_requests;
mod reflection;
mod refusal;
mod replica_stream;
mod replies;
mod request_log;
mod routes;
mod search;
mod server;
mod silence;
mod snapshot;
mod stream;
mod successor;
mod table;
mod tags;
#[cfg(test)]
mod tests;
mod transcript;
mod upstream;
mod usage;
mod when_woken;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use helixflow_env::Env;
use helixflow_model::{CoordinatorId, Region};
use helixflow_policy::state::ClusterState;
use helixflow_proto::hello::Hello;
use helixflow_proto::inference::grpc_inference_service_server::GrpcInferenceServiceServer;
use helixflow_proto::v1::inference_service_server::InferenceServiceServer;
use helixflow_records::Recorder;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding::{Deflate, Gzip};
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Error as ReflectionError;

use crate::cluster;
use crate::quotas::Quotas;
use crate::telemetry::Reports;
pub(crate) use answer_cache::GatewayCache;
use channels::Channels;
use dispatch::{Dispatch, MAX_REQUEST};
use forward::Forwarder;
use health::{HealthService, statuses};
use http_api::{Bodies, HttpApi};
use inference::Inference;
use open_inference::OpenInference;
use routes::GatewayRoutes;
use snapshot::{CurrentSnapshot, Snapshot};
pub(crate) use stream::DRAIN_PERIOD;
use upstream::MAX_STREAMS;

pub(crate) use explain::explain_reply;
pub(crate) use http_api::translate_refusal;
pub(crate) use server::serve;
pub use snapshot::RoutingView;
pub(crate) use upstream::MAX_THREADS;

/// What the gateway needs.
pub(crate) struct Inputs {
    pub(crate) env: Env,
    /// This cluster's identity towards nodes.
    pub(crate) hello: Hello,
    pub(crate) id: CoordinatorId,
    /// This coordinator's region, whose replicas are preferred.
    pub(crate) region: Region,
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    /// Returns how long this coordinator has had no contact with a majority; `None` if it has had none since it started.
    pub(crate) quorum_age: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    /// Whether server reflection is on.
    pub(crate) reflection: bool,
    pub(crate) reports: watch::Receiver<Arc<Reports>>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) recorder: Recorder,
    pub(crate) cache: Option<Arc<GatewayCache>>,
    /// Cancelled when the process stops.
    pub(crate) stop: CancellationToken,
}

/// The requests that a gateway serves.
pub(crate) struct Requests(Arc<Semaphore>);

impl Requests {
    /// Waits until the last one has ended, which is soon after [`DRAIN_PERIOD`] even if its client does not read.
    pub(crate) async fn wait_until_ended(&self) {
        let all = self.0.acquire_many(MAX_STREAMS as u32);
        if timeout(DRAIN_PERIOD + Duration::from_secs(1), all).await.is_err() {
            tracing::warn!("requests that were still running are aborted");
        }
    }
}

/// The gateway's services, and the task that keeps its snapshot current.
pub(crate) struct Gateway {
    current: Arc<CurrentSnapshot>,
    streams: Arc<Semaphore>,
    dispatch: Dispatch,
    health: watch::Sender<health::Statuses>,
    bodies: Bodies,
    inputs: Inputs,
}

impl Gateway {
    pub(crate) fn new(inputs: Inputs) -> Self {
        let (current, streams) = (Arc::default(), Arc::new(Semaphore::new(MAX_STREAMS)));
        let health = watch::channel(statuses(false, false)).0;
        let Inputs { env, region, quotas, recorder, stop, .. } = &inputs;
        let (random, region) = (Arc::clone(&env.random), region.clone());
        let ends = (Arc::clone(quotas), recorder.clone(), stop.clone());
        let mut dispatch = Dispatch::new(Arc::clone(&current), Arc::clone(&streams), region, random, ends);
        dispatch.cache.clone_from(&inputs.cache);
        Self { current, streams, dispatch, health, bodies: Bodies::default(), inputs }
    }

    /// Returns a view of the routing table.
    pub(crate) fn routing(&self) -> RoutingView {
        RoutingView::of(&self.current)
    }

    /// Returns the requests that it serves.
    pub(crate) fn requests(&self) -> Requests {
        Requests(Arc::clone(&self.streams))
    }

    /// Adds the services of one thread: native, Open Inference Protocol, calls from other regions, health, and reflection unless it is off.
    pub(crate) fn add_to(&self, routes: Routes, thread: usize) -> Result<GatewayRoutes, ReflectionError> {
        let Inputs { env, stop, .. } = &self.inputs;
        let dispatch = Arc::new(self.dispatch.on_thread(thread));
        let native = Inference::new(Arc::clone(&dispatch), env.clone());
        let (current, health) = (Arc::clone(&self.current), self.health.subscribe());
        let open = OpenInference::new(native.clone(), current, health, stop.clone());
        let native = InferenceServiceServer::new(native).max_decoding_message_size(MAX_REQUEST);
        let open = GrpcInferenceServiceServer::new(open).max_decoding_message_size(MAX_REQUEST);
        // Answers are not compressed: a token is shorter than the header of its compressed form.
        let routes = routes
            .add_service(open.accept_compressed(Gzip).accept_compressed(Deflate))
            .add_service(Forwarder(dispatch))
            .add_service(HealthServer::new(HealthService::new(self.health.subscribe())));
        let others = if self.inputs.reflection { reflection::add_to(routes)? } else { routes };
        let native = native.accept_compressed(Gzip).accept_compressed(Deflate);
        Ok(GatewayRoutes { native, others: others.prepare() })
    }

    /// Returns the HTTP interface of one thread, which asks `cluster` for the status.
    pub(crate) fn http_api(&self, thread: usize, cluster: cluster::Client) -> Router {
        let native = Inference::new(Arc::new(self.dispatch.on_thread(thread)), self.inputs.env.clone());
        HttpApi::new(native, Arc::clone(&self.current), self.bodies.clone(), cluster).router()
    }

    /// Keeps the snapshot current for as long as it is polled: the last streams of a process that stops may still lose their replicas. The health
    /// status is not serving from the stop on.
    pub(crate) async fn keep_current(self) {
        let Inputs { env, hello, id, region, state, quorum_age, reports, stop, .. } = self.inputs;
        let channels = Channels::new(env.network, hello, region);
        let own = || self.current.load().requests();
        let health = Mutex::new(Some(self.health));
        let keep = table::keep_current(id, state, reports, own, |table, state| {
            let next = Snapshot::next(&self.current.load(), table, (state, quorum_age()), &channels);
            let now = statuses(next.is_ready(), false);
            self.current.store(next);
            if let Some(health) = &*health.lock() {
                health.send_if_modified(|old| std::mem::replace(old, now.clone()) != now);
            }
        });
        let end_health = async {
            stop.cancelled().await;
            // Dropping the sender ends the clients' watches.
            if let Some(health) = health.lock().take() {
                health.send_replace(statuses(false, true));
            }
        };
        tokio::join!(keep, end_health);
    }
}
