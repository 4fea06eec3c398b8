//! The gateway: routes clients' requests to nodes and relays their tokens. Any coordinator serves any request, with or without
//! a quorum.
//!
//! Each module imports only from those below it.
//!
//! ```text
//! api          gRPC, the Open Inference Protocol, and OpenAI's and Anthropic's HTTP interfaces
//! batches      files of requests, and the jobs that run them
//! inference    the request core: the operations that all APIs share
//! checks       the quick checks by which versions and replicas are judged
//! handover     warms up other replicas with the conversations of one that stops
//! streams      relays tokens, and continues a stream on another replica
//! dispatch     picks a replica and calls it, with retries and hedged requests
//! admission    the memory budget, rate limits, and the queue of requests for a model that starts
//! nodes        reports, the routing table, and connections
//! accounting   metrics, usage records, and the log of decisions
//! request      chats, images, limits and errors
//! ```
//!
//! The gateway has threads of its own, and a request stays on one of them: the tokens that arrive together leave together, with one
//! system call for each client instead of one for each token.
//!
//! The path of a request has no mailbox and no Raft, and locks only for a moment: to note it, to count it, and to queue its record. Nothing
//! here tokenizes.
//!
//! The entry points return boxed futures. An `async fn` is compiled in the crate that awaits it, with that crate's optimisation level.

mod accounting;
mod admission;
mod api;
mod batches;
mod checks;
mod dispatch;
mod handover;
mod inference;
mod nodes;
mod request;
mod streams;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use helixflow_env::Env;
use helixflow_env::net::{Connection, grpc};
use helixflow_model::{CoordinatorId, Region};
use helixflow_policy::routing::HandoverDeadlines;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{ContextLayer, OnRefusal};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::inference::grpc_inference_service_server::GrpcInferenceServiceServer;
use helixflow_proto::v1::batch_part_service_server::BatchPartServiceServer;
use helixflow_proto::v1::batch_service_server::BatchServiceServer;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::explanation_service_server::ExplanationServiceServer;
use helixflow_proto::v1::inference_service_server::InferenceServiceServer;
use helixflow_proto::v1::response_service_server::ResponseServiceServer;
use helixflow_records::Recorder;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding::{Deflate, Gzip};
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Error as ReflectionError;
use tower::ServiceBuilder;
use tower::util::{MapRequestLayer, MapResponseLayer};

use admission::quotas::Quotas;
use admission::ticket::Ticket;
use api::grpc::batches::BatchGrpcService;
use api::grpc::explain::explain_reply;
use api::grpc::forward::Forwarder;
use api::grpc::health::{self, HealthService, statuses};
use api::grpc::routes::GatewayRoutes;
use api::grpc::{reflection, server};
use api::http::connection::{HttpConnection, name_caller};
use api::http::stored_responses::{ResponseFinder, ResponseGrpcService};
use api::http::{HttpApi, translate_refusal, unread_body};
use api::open_inference::OpenInference;
use api::operations::operation;
use batches::line::Execute;
use batches::runner::Runner;
use checks::CheckOrders;
use dispatch::Dispatch;
use dispatch::crash_memory::CrashMemory;
use handover::Handovers;
use inference::Inference;
use nodes::catch_up::CatchUp;
use nodes::channels::Channels;
use nodes::explanations::PeerExplanations;
use nodes::snapshot::{CurrentSnapshot, Snapshot};
use nodes::table;
use nodes::telemetry::NodeReports;
use request::error::RequestError;
use request::images::ImageLoader;
use request::limits::{MAX_MESSAGE, MAX_REQUEST};

pub use accounting::traffic_log::TrafficLog;
pub use accounting::usage::{permitted_regions, shorten};
pub use admission::active::ActiveRequests;
pub use admission::quotas;
pub use admission::wake::{DEFAULT_HOLD_TIMEOUT_S, WakeQueue};
pub use api::grpc::server::WINDOW;
pub use api::http::cors::CorsConfig;
pub use api::http::stored_responses::{ResponseStore, ResponsesConfig};
pub use batches::{BatchSetup, Batches, DiskObjects, Objects};
pub use checks::ReplicaChecker;
pub use dispatch::conversations::{DEFAULT_HANDOVER_TIMEOUT_S, RecentConversations};
pub use dispatch::crash_memory::Propose;
pub use dispatch::semantic_cache::GatewayCache;
pub use nodes::catch_up::ConfirmState;
pub use nodes::snapshot::RoutingView;
pub use nodes::telemetry;
pub use nodes::upstream::MAX_THREADS;
pub use request::images::ImagesConfig;

/// The connections that one thread accepts.
type Connections = BoxStream<'static, io::Result<Connection>>;

/// The settings and services that the gateway needs.
pub struct GatewaySetup {
    /// Clocks, randomness, network and disk.
    pub env: Env,
    /// This cluster's identity towards nodes.
    pub hello: Hello,
    /// This coordinator.
    pub id: CoordinatorId,
    /// This coordinator's region, whose replicas are preferred.
    pub region: Region,
    /// The replicated state.
    pub state: watch::Receiver<Arc<ClusterState>>,
    /// Returns how long this coordinator has had no contact with a majority; `None` if it has had none since it started.
    pub quorum_age: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    /// Confirms that the state is current.
    pub confirm_state: ConfirmState,
    /// Changes the state.
    pub propose: Propose,
    /// Whether server reflection is on.
    pub reflection: bool,
    /// The nodes' latest reports.
    pub reports: watch::Receiver<Arc<NodeReports>>,
    /// Admits requests.
    pub quotas: Arc<Quotas>,
    /// Records requests.
    pub recorder: Recorder,
    /// The semantic cache, if it is enabled.
    pub cache: Option<Arc<GatewayCache>>,
    /// This coordinator's stored responses.
    pub responses: Arc<ResponseStore>,
    /// The conversations that this coordinator keeps for handovers.
    pub conversations: Arc<RecentConversations>,
    /// Gets the counts of the answered prompts.
    pub traffic: Arc<TrafficLog>,
    /// The files and batches.
    pub batches: Arc<Batches>,
    /// The hosts from which images are downloaded.
    pub images: ImagesConfig,
    /// Whether HTTP errors have OpenAI's codes in place of their reasons.
    pub openai_error_codes: bool,
    /// The longest wait of a request for its first token.
    pub queue_timeout: Option<Duration>,
    /// The longest wait of a request for its model to start.
    pub hold_timeout: Duration,
    /// Time for streams to finish once the process is asked to stop.
    pub drain_timeout: Duration,
    /// Cancelled when the process stops.
    pub stop: CancellationToken,
}

/// The gateway's services, and the task that keeps its snapshot current.
pub struct Gateway {
    current: Arc<CurrentSnapshot>,
    dispatch: Dispatch,
    health: watch::Sender<health::Statuses>,
    responses: Arc<ResponseFinder>,
    checker: ReplicaChecker,
    check_orders: Arc<CheckOrders>,
    setup: GatewaySetup,
}

/// The routes of the web console, which shares the port of the HTTP API.
#[derive(Clone)]
pub struct ConsoleRouters {
    /// The static files, at `/` and below `/page/`.
    pub page: axum::Router,
    /// The JSON routes below `/console/`.
    pub api: axum::Router,
}

impl Gateway {
    /// Creates a gateway that serves no port yet.
    pub fn new(setup: GatewaySetup) -> Self {
        let current = Arc::default();
        let health = watch::channel(statuses(false, false)).0;

        let GatewaySetup { env, region, quotas, recorder, stop, .. } = &setup;
        let random = Arc::clone(&env.random);
        let region = region.clone();
        let mut dispatch = Dispatch::new(
            Arc::clone(&current),
            CatchUp::new(Arc::clone(&setup.confirm_state), setup.state.clone()),
            ActiveRequests::new(setup.drain_timeout),
            region,
            random,
            Arc::clone(quotas),
            CrashMemory::new(setup.state.clone(), Arc::clone(&env.wall_clock)),
            recorder.clone(),
            stop.clone(),
        );

        dispatch.cache.clone_from(&setup.cache);
        dispatch.conversations = Arc::clone(&setup.conversations);
        dispatch.traffic = Some(Arc::clone(&setup.traffic));
        dispatch.queue_timeout = setup.queue_timeout;
        dispatch.wake_queue = Arc::new(WakeQueue::new(setup.hold_timeout));
        dispatch.images = Arc::new(ImageLoader::new(&setup.images));

        let store = Arc::clone(&setup.responses);
        let hello = setup.hello.clone();
        let responses =
            ResponseFinder::new(store, Arc::clone(&current), setup.region.clone(), env.clone(), hello);

        let (checker, orders) = ReplicaChecker::new();
        Self {
            current,
            dispatch,
            health,
            responses: Arc::new(responses),
            checker,
            check_orders: Arc::new(orders),
            setup,
        }
    }

    /// Returns the means to check a model's replicas. It works while [`Self::run_checks`] runs.
    pub fn replica_checker(&self) -> ReplicaChecker {
        self.checker.clone()
    }

    /// Returns a view of the routing table.
    pub fn routing(&self) -> RoutingView {
        RoutingView::of(&self.current)
    }

    /// Returns its requests for the models with autoscaling.
    pub fn wake_queue(&self) -> Arc<WakeQueue> {
        Arc::clone(&self.dispatch.wake_queue)
    }

    /// Returns the observer that records the requests which a known key may not make.
    pub fn on_refusal(&self) -> OnRefusal {
        let dispatch = self.dispatch.clone();
        Arc::new(move |path, context, refusal| {
            if let Some(operation) = operation(path).filter(|_| context.is_viewer) {
                let ticket = Ticket::new(operation, context.clone(), dispatch.memory.clone());
                dispatch.record_refusal(&ticket, RequestError::from(refusal.clone()).reason);
            }
        })
    }

    /// Returns the requests that it serves.
    pub fn requests(&self) -> ActiveRequests {
        self.dispatch.active.clone()
    }

    /// Adds the services of one thread: native, Open Inference Protocol, calls from other coordinators, health, and reflection unless it is off.
    fn add_to(&self, routes: Routes, thread: usize) -> Result<GatewayRoutes, ReflectionError> {
        let GatewaySetup { env, stop, .. } = &self.setup;
        let dispatch = Arc::new(self.dispatch.on_thread(thread));
        let peers = PeerExplanations::new(
            self.setup.conversations.coordinator,
            env.clone(),
            self.setup.hello.clone(),
        );
        let inference = Inference::new(Arc::clone(&dispatch), env.clone()).with_peers(peers);
        let current = Arc::clone(&self.current);
        let health = self.health.subscribe();
        let open = OpenInference::new(inference.clone(), current, health, stop.clone());

        let native = InferenceServiceServer::new(inference.clone()).max_decoding_message_size(MAX_REQUEST);
        let open = GrpcInferenceServiceServer::new(open).max_decoding_message_size(MAX_REQUEST);
        let batches =
            BatchGrpcService { batches: Arc::clone(&self.setup.batches), inference: inference.clone() };
        let parts = BatchPartServiceServer::from_arc(Arc::clone(&self.setup.batches))
            .max_decoding_message_size(MAX_MESSAGE);

        // The router decompresses requests. Answers are not compressed: a token is shorter than the header of its compressed form.
        let routes = routes
            .add_service(open.accept_compressed(Gzip).accept_compressed(Deflate))
            .add_service(Forwarder(dispatch))
            .add_service(BatchServiceServer::new(batches).accept_compressed(Gzip).accept_compressed(Deflate))
            .add_service(parts)
            .add_service(ExplanationServiceServer::new(inference.clone()))
            .add_service(ResponseServiceServer::new(ResponseGrpcService(Arc::clone(&self.setup.responses))))
            .add_service(HealthServer::new(HealthService::new(self.health.subscribe())));
        let others = if self.setup.reflection { reflection::add_to(routes)? } else { routes };
        let native = native.accept_compressed(Gzip).accept_compressed(Deflate);
        Ok(GatewayRoutes { native, others: others.prepare(), inference })
    }

    /// Serves the gRPC port on one thread: the gateway's services and `routes`.
    pub fn serve_grpc(
        &self,
        thread: usize,
        routes: Routes,
        context: ContextLayer,
        incoming: Connections,
    ) -> Result<BoxFuture<'static, ()>, ReflectionError> {
        let service = ServiceBuilder::new()
            .layer(HelloLayer::new(self.setup.hello.clone()))
            .layer(context)
            .layer(MapResponseLayer::new(explain_reply))
            .service(self.add_to(routes, thread)?);
        Ok(Box::pin(server::serve(service, incoming, self.setup.stop.clone())))
    }

    /// Serves the HTTP API and the console's routes on one thread; the status comes from the `ClusterService` in `cluster`. The server is tonic's: it serves any
    /// router, with the bounds of all ports.
    pub fn serve_http(
        &self,
        thread: usize,
        cluster: Routes,
        console: ConsoleRouters,
        cors: &CorsConfig,
        context: ContextLayer,
        incoming: Connections,
        leaving: CancellationToken,
    ) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
        // A busy client that learns this in time never sends a request into a connection that is just being closed.
        let announce_close = move |mut response: http::Response<_>| {
            if leaving.is_cancelled() {
                response
                    .headers_mut()
                    .insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
            }
            response
        };

        let router = self.http_api(thread, cluster).router(cors, console.page).merge(console.api);
        let incoming = futures::TryStreamExt::map_ok(incoming, HttpConnection);
        let server = grpc::server()
            .accept_http1(true)
            .layer(MapRequestLayer::new(name_caller))
            .layer(MapResponseLayer::new(announce_close))
            .layer(tower::layer::layer_fn(unread_body::DiscardUnread))
            .layer(cors.layer())
            .layer(MapResponseLayer::new(translate_refusal))
            .layer(context)
            .serve_with_incoming_shutdown(router, incoming, self.setup.stop.clone().cancelled_owned());
        Box::pin(server)
    }

    fn http_api(&self, thread: usize, cluster: Routes) -> HttpApi {
        HttpApi::new(
            Inference::new(Arc::new(self.dispatch.on_thread(thread)), self.setup.env.clone()),
            Arc::clone(&self.responses),
            Arc::clone(&self.setup.batches),
            ClusterServiceClient::new(cluster),
            self.health.subscribe(),
            self.setup.openai_error_codes,
        )
    }

    /// Runs batches and looks after their files on one thread, until the process stops.
    pub fn run_batches(&self, thread: usize) -> BoxFuture<'static, ()> {
        let api = self.http_api(thread, Routes::default());
        let batches = Arc::clone(&self.setup.batches);
        let stop = self.setup.stop.clone();

        let execute: Execute =
            Box::new(move |call| Box::pin(api::http::batches::line::run(api.clone(), call)));
        let runner = Runner::run(Arc::clone(&batches), self.dispatch.on_thread(thread), execute);
        Box::pin(async move {
            stop.run_until_cancelled(futures::future::join(Box::pin(runner), Box::pin(batches.maintain())))
                .await;
        })
    }

    /// Hands conversations over on one thread, until the process stops.
    pub fn run_handovers(&self, thread: usize) -> BoxFuture<'static, ()> {
        let handovers = Handovers::new(self.dispatch.on_thread(thread));
        let stop = self.setup.stop.clone();
        Box::pin(async move {
            stop.run_until_cancelled(Box::pin(handovers.run())).await;
        })
    }

    /// Runs the quick checks on one thread, until the process stops: those that admins ask for, and the regular ones whenever this
    /// coordinator leads. `interval` is the time between those of a busy replica.
    pub fn run_checks(
        &self,
        thread: usize,
        interval: Duration,
        is_leader: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> BoxFuture<'static, ()> {
        let GatewaySetup { propose, env, stop, .. } = &self.setup;
        let dispatch = self.dispatch.on_thread(thread);
        let stop = stop.clone();
        let checks = checks::Checks { dispatch, propose: Arc::clone(propose), env: env.clone(), interval };
        let orders = Arc::clone(&self.check_orders);

        Box::pin(async move {
            stop.run_until_cancelled(Box::pin(checks.run(is_leader, &orders))).await;
        })
    }

    /// Keeps the snapshot current for as long as it is polled: the last streams of a process that stops may still lose their replicas. The health
    /// status is not serving from the stop on.
    pub fn keep_current(self) -> BoxFuture<'static, ()> {
        let crashes = Arc::clone(&self.dispatch.crashes);
        let propose = Arc::clone(&self.setup.propose);
        Box::pin(async move {
            tokio::select! {
                biased;
                () = Box::pin(self.follow_state()) => {}
                () = Box::pin(crashes.share(&propose)) => {}
            }
        })
    }

    async fn follow_state(self) {
        let GatewaySetup { env, hello, id, region, state, quorum_age, reports, stop, .. } = self.setup;
        let channels = Channels::new(env.network, hello, id, region);
        let own = || self.current.load().requests();

        let health = Mutex::new(Some(self.health));
        let prefixes = &self.dispatch.prefixes;
        let handovers = HandoverDeadlines::new(self.dispatch.conversations.timeout);
        let keep = table::keep_current(
            id,
            state,
            reports,
            prefixes,
            handovers,
            own,
            |table, state, has_all_reports| {
                let mut next = Snapshot::next(&self.current.load(), table, state, quorum_age(), &channels);
                next.has_all_reports = has_all_reports;

                let now = statuses(next.is_ready(), false);
                self.current.store(next);
                if let Some(health) = &*health.lock() {
                    health.send_if_modified(|old| std::mem::replace(old, now.clone()) != now);
                }
            },
        );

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
