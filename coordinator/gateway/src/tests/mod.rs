//! Tests of the gateway through its public services: real gRPC clients on an in-memory network, fake nodes, and state and
//! reports set by the test. Time is tokio's paused clock, so nothing really waits.

mod adapters;
mod agents;
mod bad_input;
mod batch_faults;
mod batch_storage;
mod batches;
mod cancellation;
mod chat_completions;
mod chats;
mod crashes;
mod deadlines;
mod default_sampling;
mod embeddings;
mod failover;
mod guards;
mod health;
mod lenient_requests;
mod memory;
mod model_names;
mod moves;
mod node;
mod open_inference;
mod regions;
mod rerank;
mod responses;
mod resume;
mod routes;
mod sessions;
mod slow_clients;
mod transcriptions;
mod usage;
mod versions;
mod wake;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::middleware::AddExtension;
use axum::{Extension, Router};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_model::{
    Bytes, ClusterId, CoordinatorId, Epoch, Incarnation, LayerRange, ModelId, ModelSpec, NodeId, NodeReport,
    Peer, Region, ReplicaId, RequestId, ShardPhase, ShardReport,
};
use helixflow_policy::quotas::{QuotaExceeded, QuotaKind};
use helixflow_policy::state::{
    Capacity, ClusterState, Command, CommandOutcome, Coordinator, FEATURE_LEVEL, Move, MoveReason, NodeUuid,
    Shard, StreamSecret,
};
use helixflow_proto::context::{ContextLayer, ContextService, OnRefusal, Trust};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::hello::Hello;
use helixflow_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::{GenerateRequest, GenerateResponse};
use helixflow_records::{Recorder, RecordsConfig};
use http::StatusCode;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tower::{Layer, ServiceExt};

use super::{ActiveRequests, Batches, Gateway, GatewayRoutes, GatewaySetup, Objects, Propose, WakeQueue};
use crate::admission::quotas::{Quotas, Waiting};
use crate::nodes::telemetry::Telemetry;
use node::{Behavior, FakeNode};

/// On the paused clock, what has not happened by then never will.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const HOLD_TIMEOUT: Duration = Duration::from_secs(1800);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);
/// The coordinator whose gateway is tested; lower ids are for those of other regions.
const US: CoordinatorId = CoordinatorId(9);

/// A gateway with fake nodes.
struct TestGateway {
    nodes: Vec<FakeNode>,
    state: watch::Sender<Arc<ClusterState>>,
    has_quorum: Arc<AtomicBool>,
    telemetry: Telemetry,
    stop: CancellationToken,
    requests: ActiveRequests,
    wake_queue: Arc<WakeQueue>,
    server: JoinHandle<()>,
    env: Env,
    address: String,
    channel: Channel,
    routes: GatewayRoutes,
    http: Router,
    http_with_openai_codes: Router,
    on_refusal: OnRefusal,
    recorder: Recorder,
    writer: JoinSet<()>,
    batches: Arc<Batches>,
    batch_task: JoinHandle<()>,
}

/// A coordinator's place in a cluster whose writes apply at once.
struct Member {
    id: CoordinatorId,
    region: Region,
    state: watch::Sender<Arc<ClusterState>>,
    object_store: Option<Arc<dyn Objects>>,
}

impl TestGateway {
    /// Starts a gateway with one ready replica of model `m` on each node.
    async fn start(behaviors: impl IntoIterator<Item = Behavior>) -> Self {
        let gateway = Self::without_reports(behaviors, true).await;
        gateway.report(ShardPhase::Ready);
        gateway.wait_for_health("", ServingStatus::Serving).await;
        gateway
    }

    /// Starts it before any node has reported; without `is_member` also before the state has added this coordinator.
    async fn without_reports(behaviors: impl IntoIterator<Item = Behavior>, is_member: bool) -> Self {
        Self::with(behaviors, is_member, true).await
    }

    /// Starts it with reflection on or off.
    async fn with(behaviors: impl IntoIterator<Item = Behavior>, is_member: bool, reflection: bool) -> Self {
        let env = Env::simulated(7);
        let mut nodes = Vec::new();
        for behavior in behaviors {
            nodes.push(FakeNode::start(&env, behavior).await);
        }

        let gateway = Self::in_region(env, region(), state(&nodes), is_member, reflection).await;
        Self { nodes, ..gateway }
    }

    /// Starts a gateway without nodes of its own.
    async fn in_region(
        env: Env,
        region: Region,
        mut state: ClusterState,
        is_member: bool,
        reflection: bool,
    ) -> Self {
        if is_member {
            state.apply(state.epoch().0 + 1, registration(region.clone()));
        }
        let state = watch::Sender::new(Arc::new(state));
        Self::of_member(env, Member { id: US, region, state, object_store: None }, reflection).await
    }

    async fn of_member(env: Env, member: Member, reflection: bool) -> Self {
        let state = member.state.subscribe();
        let has_quorum = Arc::new(AtomicBool::new(true));
        let batches = batches::in_memory(&env, &member, confirm_state(&state, &has_quorum));
        let Member { id, region, state: sender, .. } = member;
        let telemetry = Telemetry::default();
        let stop = CancellationToken::new();
        tokio::spawn(telemetry.clone().publish());

        let folder = format!("/{region}/{id}");
        let mut writer = JoinSet::new();
        let recorder =
            Recorder::new(RecordsConfig::default(), env.clone(), folder.as_ref(), id, region.clone())
                .expect("no database");
        writer.spawn(recorder.clone().write());

        let mut gateway = Gateway::new(GatewaySetup {
            recorder: recorder.clone(),
            cache: None,
            batches: Arc::clone(&batches),
            propose: propose(&sender),
            responses: crate::ResponseStore::new(&Default::default(), id),
            traffic: crate::TrafficLog::new(id, Env::real().wall_clock),
            conversations: crate::RecentConversations::new(id, Duration::ZERO),
            images: Default::default(),
            openai_error_codes: false,
            queue_timeout: None,
            hold_timeout: HOLD_TIMEOUT,
            drain_timeout: DRAIN_TIMEOUT,
            env: env.clone(),
            hello: hello(),
            id,
            region,
            reflection,
            quotas: quotas_without_shares(&state, &env),
            confirm_state: confirm_state(&state, &has_quorum),
            state,
            quorum_age: Box::new(|| Some(Duration::ZERO)),
            reports: telemetry.watch(),
            stop: stop.clone(),
        });

        let routes = gateway.add_to(Routes::default(), 0).expect("good descriptors");
        let requests = gateway.requests();
        let http = gateway.http_api(0, Routes::default()).router(&Default::default(), axum::Router::new());
        let http_with_openai_codes = with_openai_codes(&mut gateway);
        let (address, server) = serve(&env, &gateway).await;
        let wake_queue = gateway.wake_queue();
        let on_refusal = gateway.on_refusal();

        let batch_task = tokio::spawn(gateway.run_batches(0));
        tokio::spawn(gateway.keep_current());
        let channel = connect(&env, &address);
        Self {
            nodes: Vec::new(),
            state: sender,
            has_quorum,
            telemetry,
            stop,
            requests,
            wake_queue,
            server,
            env,
            address,
            channel,
            routes,
            http,
            http_with_openai_codes,
            on_refusal,
            recorder,
            writer,
            batches,
            batch_task,
        }
    }

    fn apply(&self, command: Command) {
        self.state.send_modify(|state| {
            let index = state.epoch().0 + 1;
            Arc::make_mut(state).apply(index, command);
        });
    }

    /// Sends a report of each node, with its replica in this phase.
    fn report(&self, phase: ShardPhase) {
        for (id, node) in (1..).zip(&self.nodes) {
            let report = report(id, &node.address, phase);
            self.telemetry.record_direct(report, 1, Instant::now()).expect("fewer nodes than the limit");
        }
    }

    /// Waits until a service has this status.
    async fn wait_for_health(&self, name: &str, expected: ServingStatus) {
        let request = HealthCheckRequest { service: name.to_owned() };
        let watch = HealthClient::new(self.channel.clone()).watch(request).await;
        let mut statuses = watch.expect("a watch").into_inner();
        let wait = async {
            while statuses.message().await.expect("a status").map(|reply| reply.status()) != Some(expected) {}
        };
        timeout(TEST_TIMEOUT, wait).await.unwrap_or_else(|_| panic!("{name:?} is never {expected:?}"));
    }

    fn client(&self) -> InferenceServiceClient<Channel> {
        InferenceServiceClient::new(self.channel.clone())
    }

    /// Returns a client with a connection of its own.
    fn client_with_own_connection(&self) -> InferenceServiceClient<Channel> {
        InferenceServiceClient::new(connect(&self.env, &self.address))
    }

    /// Returns a client without a transport, which would enforce the deadline itself.
    fn client_without_transport(
        &self,
    ) -> InferenceServiceClient<AddExtension<ContextService<GatewayRoutes>, Peer>> {
        InferenceServiceClient::new(
            Extension(Peer::Unchecked).layer(context_layer(Trust::Clients).layer(self.routes.clone())),
        )
    }

    fn open_inference(&self) -> GrpcInferenceServiceClient<Channel> {
        GrpcInferenceServiceClient::new(self.channel.clone())
    }

    /// Returns all messages of a stream, or its error.
    async fn generate(&self, request: GenerateRequest) -> Result<Vec<GenerateResponse>, Status> {
        collect(self.client().generate(request).await?.into_inner()).await
    }

    /// Calls the HTTP API: POST with a body, else GET.
    async fn call_http(&self, path: &str, body: Option<Value>) -> (StatusCode, Value) {
        let (head, body) = self.exchange(path, body).await;
        (head.status, serde_json::from_str(&body).expect("JSON"))
    }

    /// Returns the head and the body of an HTTP response.
    async fn exchange(&self, path: &str, body: Option<Value>) -> (http::response::Parts, String) {
        let request = match body {
            Some(body) => http::Request::post(path)
                .header(http::header::CONTENT_TYPE, "application/json")
                .body(Body::from(body.to_string())),
            None => http::Request::get(path).body(Body::empty()),
        };
        self.send(request.expect("a request")).await
    }

    async fn send(&self, request: http::Request<Body>) -> (http::response::Parts, String) {
        let service =
            Extension(Peer::Unchecked).layer(context_layer(Trust::Clients).layer(self.http.clone()));
        let (head, body) = service.oneshot(request).await.expect("a reply").into_parts();
        let body = to_bytes(Body::new(body), usize::MAX).await.expect("a body");
        (head, String::from_utf8(body.into()).expect("UTF-8"))
    }

    /// Returns the number of requests that all nodes have received.
    fn request_count(&self) -> usize {
        self.nodes.iter().map(FakeNode::request_count).sum()
    }
}

fn with_openai_codes(gateway: &mut Gateway) -> Router {
    gateway.setup.openai_error_codes = true;
    let router = gateway.http_api(0, Routes::default()).router(&Default::default(), axum::Router::new());
    gateway.setup.openai_error_codes = false;
    router
}

fn propose(state: &watch::Sender<Arc<ClusterState>>) -> Propose {
    let state = state.clone();
    Arc::new(move |command| {
        let index = state.borrow().epoch().0 + 1;
        let mut outcome = Ok(());
        assert!(command.level() <= state.borrow().feature_level(), "{command:?}");

        state.send_modify(|state| {
            if let CommandOutcome::Refused { reason } = Arc::make_mut(state).apply(index, command) {
                outcome = Err(status(Reason::Refused, reason.to_string()));
            }
        });

        Box::pin(std::future::ready(outcome.map(|()| Epoch(index))))
    })
}

fn confirm_state(
    state: &watch::Receiver<Arc<ClusterState>>,
    has_quorum: &Arc<AtomicBool>,
) -> crate::ConfirmState {
    let state = state.clone();
    let has_quorum = Arc::clone(has_quorum);
    Arc::new(move || Box::pin(std::future::ready(has_quorum.load(Relaxed).then(|| state.borrow().epoch()))))
}

/// Returns quotas whose leader grants nothing, so that every tenant with a rate limit has reached it.
fn quotas_without_shares(state: &watch::Receiver<Arc<ClusterState>>, env: &Env) -> Arc<Quotas> {
    let (quotas, mut waiting) = Quotas::new(state.clone(), Arc::clone(&env.wall_clock), None);
    tokio::spawn(async move {
        while let Some(Waiting { quotas, answer, .. }) = waiting.recv().await {
            let consumer = quotas[0].0.clone();
            let kind = QuotaKind::Requests;
            let exceeded = QuotaExceeded { consumer, kind, limit: 1, free_in: TEST_TIMEOUT, may_pass: false };
            let _ = answer.send(Err(exceeded));
        }
    });

    quotas
}

async fn serve(env: &Env, gateway: &Gateway) -> (String, JoinHandle<()>) {
    let port = env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
    let address = port.local_addr().to_string();
    let server =
        gateway.serve_grpc(0, Routes::default(), context_layer(Trust::Clients), grpc::incoming(port));
    (address, tokio::spawn(server.expect("good descriptors")))
}

fn connect(env: &Env, address: &str) -> Channel {
    grpc::dial(&env.network, address, &ChannelOptions::default()).expect("an address")
}

async fn collect(mut stream: Streaming<GenerateResponse>) -> Result<Vec<GenerateResponse>, Status> {
    let mut messages = Vec::new();
    while let Some(message) = stream.message().await? {
        messages.push(message);
    }
    Ok(messages)
}

fn context_layer(trust: Trust) -> ContextLayer {
    ContextLayer::new(trust, || RequestId::new("drawn").expect("a valid name"))
}

fn hello() -> Hello {
    Hello::new(ClusterId::new("alpha").expect("a valid name"))
}

fn region() -> Region {
    Region::new("eu-1").expect("a valid name")
}

fn registration(region: Region) -> Command {
    let grpc = "127.0.0.1:90".to_owned();
    let raft = "127.0.0.1:91".to_owned();
    Command::RegisterCoordinator {
        id: US,
        coordinator: Coordinator { region, grpc, raft, level: FEATURE_LEVEL },
    }
}

fn prompt(text: &str) -> GenerateRequest {
    GenerateRequest {
        model: "m".to_owned(),
        prompt: Some(Prompt::Text(text.to_owned())),
        ..Default::default()
    }
}

/// Returns the code and the reason of an error.
fn code_and_reason(status: &Status) -> (tonic::Code, String) {
    (status.code(), Reason::of(status).unwrap_or_default())
}

/// Returns the state of a cluster in which node n runs replica n of model `m`.
fn state(nodes: &[FakeNode]) -> ClusterState {
    state_with(nodes, spec())
}

/// The same with another specification of `m`.
fn state_with(nodes: &[FakeNode], spec: ModelSpec) -> ClusterState {
    let mut state = ClusterState::default();
    let bootstrap = Command::Bootstrap {
        cluster: ClusterId::new("alpha").expect("a valid name"),
        incarnation: Incarnation(1),
    };

    let joins = (1..).zip(nodes).map(|(uuid, node)| Command::JoinNode {
        uuid: NodeUuid(uuid),
        region: region(),
        advertise: node.address.clone(),
        capacity: Capacity { gpus: 1, memory: Bytes(1 << 30) },
    });

    let key = Command::AddStreamKey { secret: StreamSecret([7; 32]), after: Epoch(0) };
    let others = [Command::AddVersion { spec, settings: Some(Box::default()) }, key];
    for command in std::iter::once(bootstrap).chain(joins).chain(others) {
        state.apply(state.epoch().0 + 1, command);
    }

    for (node, _) in (1..).zip(nodes) {
        let place = Move::PlaceReplica {
            model: ModelId::new("m").expect("a valid name"),
            version: "1".to_owned(),
            shards: vec![Shard {
                node: NodeId(node),
                layers: LayerRange { first: 0, end: 4 },
                gpus: Default::default(),
            }],
            reason: MoveReason::BelowTarget { target: 1 },
        };

        let based_on = state.epoch();
        state.apply(based_on.0 + 1, Command::ApplyPlan { based_on, moves: vec![place] });
    }

    state
}

fn spec() -> ModelSpec {
    ModelSpec::fixture(ModelId::new("m").expect("a valid name"), Bytes(1 << 20))
}

fn report(id: u64, address: &str, phase: ShardPhase) -> NodeReport {
    let replica = ShardReport {
        adapters: Some(Vec::new()),
        phase,
        ..ShardReport::fixture(ModelId::new("m").expect("a valid name"), ReplicaId(id))
    };

    NodeReport {
        advertise: address.to_owned(),
        replicas: vec![replica],
        ..NodeReport::fixture(NodeId(id), region())
    }
}
