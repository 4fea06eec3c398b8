//! A fake coordinator: it gives every node the id 7 and the desired state of the test, and keeps the latest report.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_model::{ClusterId, NodeReport, ShardPhase};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1;
use helixflow_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use helixflow_proto::v1::telemetry_service_server::{TelemetryService, TelemetryServiceServer};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status, Streaming};

pub(crate) const NODE: u64 = 7;
/// The address of a coordinator unless the test chooses another.
pub(crate) const ADDRESS: &str = "127.0.0.1:7000";

/// A time limit for waiting. On the paused clock, only a wait that never ends exceeds it.
const WAIT_LIMIT: Duration = Duration::from_secs(3600);

pub(crate) fn cluster() -> ClusterId {
    ClusterId::new("test").expect("a valid name")
}

#[derive(Clone)]
pub(crate) struct Coordinator {
    updates: watch::Sender<Option<v1::NodePart>>,
    reports: watch::Sender<Option<NodeReport>>,
    /// The number of open report streams.
    streams: watch::Sender<usize>,
}

/// Counts one open report stream until it is dropped.
struct OpenStream(watch::Sender<usize>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.send_modify(|open| *open -= 1);
    }
}

impl Coordinator {
    pub(crate) async fn start(env: &Env) -> Self {
        Self::start_at(env, ADDRESS).await
    }

    pub(crate) async fn start_at(env: &Env, address: &str) -> Self {
        let updates = watch::Sender::new(None);
        let reports = watch::Sender::new(None);
        let this = Self { updates, reports, streams: watch::Sender::new(0) };

        let listener = env.network.bind(address.parse().expect("an address")).await.expect("a free port");
        let services = tonic::transport::Server::builder()
            .layer(HelloLayer::new(Hello::new(cluster())))
            .add_service(ClusterServiceServer::from_arc(Arc::new(this.clone())))
            .add_service(TelemetryServiceServer::from_arc(Arc::new(this.clone())));
        tokio::spawn(services.serve_with_incoming(grpc::incoming(listener)));
        this
    }

    /// Sends a desired state: these generations of these replicas.
    pub(crate) fn assign(&self, epoch: u64, shards: &[(u64, u64)]) {
        self.send_update(epoch, shards, &[]);
    }

    /// Sends these coordinators, and a desired state without shards.
    pub(crate) fn name_coordinators(&self, epoch: u64, coordinators: &[&str]) {
        self.send_update(epoch, &[], coordinators);
    }

    pub(crate) fn send_update(&self, epoch: u64, shards: &[(u64, u64)], coordinators: &[&str]) {
        let assignments = shards.iter().map(|(replica, generation)| assignment(*replica, *generation));
        let assignments = assignments.collect();
        let coordinators = coordinators.iter().map(ToString::to_string).collect();
        let update = v1::NodePart {
            unknown: Vec::new(),
            distant_coordinators: Vec::new(),
            standby: None,
            epoch,
            incarnation: 1,
            assignments,
            coordinators,
            draining: false,
            power_share: None,
            priorities: [].into(),
        };
        self.updates.send_replace(Some(update));
    }

    /// Waits until this many report streams are open.
    pub(crate) async fn streams(&self, count: usize) {
        let mut streams = self.streams.subscribe();
        let reached = streams.wait_for(|open| *open == count);
        let reached = tokio::time::timeout(WAIT_LIMIT, reached).await;
        reached.expect("so many streams").expect("the coordinator exists");
    }

    /// Waits for a report that matches.
    pub(crate) async fn report(&self, matches: impl Fn(&NodeReport) -> bool) -> NodeReport {
        let mut reports = self.reports.subscribe();
        let report = reports.wait_for(|report| report.as_ref().is_some_and(&matches));
        let report = tokio::time::timeout(WAIT_LIMIT, report).await;
        let report = report.expect("a matching report").expect("the coordinator exists");
        report.clone().expect("a report")
    }

    /// Waits for a report in which this generation of this replica is in that phase.
    pub(crate) async fn phase(&self, replica: u64, generation: u64, phase: ShardPhase) -> NodeReport {
        self.report(|report| {
            let is_it = |shard: &helixflow_model::ShardReport| {
                (shard.fence.replica.0, shard.fence.generation.0, shard.phase) == (replica, generation, phase)
            };
            report.replicas.iter().any(is_it)
        })
        .await
    }
}

fn assignment(replica: u64, generation: u64) -> v1::Assignment {
    v1::Assignment {
        fence: Some(v1::Fence { replica, generation }),
        epoch: 1,
        model: Some(v1::ModelSpec {
            id: "m".to_owned(),
            version: "1".to_owned(),
            architecture: "llama".to_owned(),
            layers: 2,
            context: 64,
            sha256: "0".repeat(64),
            ..Default::default()
        }),
        first_layer: 0,
        end_layer: 2,
        peers: Vec::new(),
        peer_uuids: Vec::new(),
        group: None,
        chunks: Vec::new(),
        holders: Vec::new(),
        regions: Vec::new(),
        gpus: Vec::new(),
        gpu_share_permille: 0,
        details: None,
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Implements methods that no node calls.
macro_rules! unimplemented_methods {
    ($($method:ident($request:ty) -> $response:ty;)*) => {$(
        fn $method<'s, 'f>(&'s self, _: Request<$request>) -> BoxFuture<'f, Result<Response<$response>, Status>>
        where
            's: 'f,
            Self: 'f,
        {
            Box::pin(std::future::ready(Err(Status::unimplemented("no node calls this"))))
        }
    )*};
}

#[tonic::async_trait]
impl ClusterService for Coordinator {
    unimplemented_methods! {
        bootstrap(v1::BootstrapRequest) -> v1::BootstrapResponse;
        status(v1::StatusRequest) -> v1::StatusResponse;
        add_model(v1::AddModelRequest) -> v1::AddModelResponse;
        scale_model(v1::ScaleModelRequest) -> v1::ScaleModelResponse;
        remove_model(v1::RemoveModelRequest) -> v1::RemoveModelResponse;
        set_traffic(v1::SetTrafficRequest) -> v1::SetTrafficResponse;
        set_scheduling(v1::SetSchedulingRequest) -> v1::SetSchedulingResponse;
        set_region_status(v1::SetRegionStatusRequest) -> v1::SetRegionStatusResponse;
        plan(v1::PlanRequest) -> v1::PlanResponse;
        open_session(v1::OpenSessionRequest) -> v1::OpenSessionResponse;
        put_tenant(v1::PutTenantRequest) -> v1::PutTenantResponse;
        remove_tenant(v1::RemoveTenantRequest) -> v1::RemoveTenantResponse;
        get_tenant(v1::GetTenantRequest) -> v1::GetTenantResponse;
        put_key(v1::PutKeyRequest) -> v1::PutKeyResponse;
        remove_key(v1::RemoveKeyRequest) -> v1::RemoveKeyResponse;
        list_keys(v1::ListKeysRequest) -> v1::ListKeysResponse;
        list_tenants(v1::ListTenantsRequest) -> v1::ListTenantsResponse;
        restrict_tenant(v1::RestrictTenantRequest) -> v1::RestrictTenantResponse;
        set_quotas(v1::SetQuotasRequest) -> v1::SetQuotasResponse;
        list_coordinators(v1::ListCoordinatorsRequest) -> v1::ListCoordinatorsResponse;
        remove_coordinator(v1::RemoveCoordinatorRequest) -> v1::RemoveCoordinatorResponse;
        transfer_leader(v1::TransferLeaderRequest) -> v1::TransferLeaderResponse;
        set_leader_regions(v1::SetLeaderRegionsRequest) -> v1::SetLeaderRegionsResponse;
        add_coordinator(v1::AddCoordinatorRequest) -> Self::AddCoordinatorStream;
        backup(v1::BackupRequest) -> Self::BackupStream;
    }

    type AddCoordinatorStream = ResponseStream<v1::AddCoordinatorProgress>;
    type BackupStream = ResponseStream<v1::BackupChunk>;

    async fn join_node(
        &self,
        _: Request<v1::JoinNodeRequest>,
    ) -> Result<Response<v1::JoinNodeResponse>, Status> {
        Ok(Response::new(v1::JoinNodeResponse {
            incarnation: 0,
            node: NODE,
            epoch: 1,
            inventory_pending: false,
        }))
    }

    type WatchNodeStream = ResponseStream<v1::NodePart>;

    async fn watch_node(
        &self,
        request: Request<v1::WatchNodeRequest>,
    ) -> Result<Response<Self::WatchNodeStream>, Status> {
        assert_eq!(request.into_inner().node, NODE);
        let updates = WatchStream::new(self.updates.subscribe()).filter_map(std::future::ready).map(Ok);
        Ok(Response::new(Box::pin(updates)))
    }
}

#[tonic::async_trait]
impl TelemetryService for Coordinator {
    type ReportStream = ResponseStream<v1::ReportAck>;

    async fn report(
        &self,
        request: Request<Streaming<v1::NodeReport>>,
    ) -> Result<Response<Self::ReportStream>, Status> {
        let latest = self.reports.clone();
        self.streams.send_modify(|open| *open += 1);

        let open = OpenStream(self.streams.clone());
        let acks = request.into_inner().map(move |report| {
            let _open = &open;
            let report = NodeReport::try_from(report?)?;
            let sequence = report.sequence;
            latest.send_replace(Some(report));
            Ok(v1::ReportAck { sequence, applied_index: 1 })
        });
        Ok(Response::new(Box::pin(acks)))
    }
}
