//! A fake coordinator: accepts every node, sends it the test's desired state and keeps its latest report.

use std::pin::Pin;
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

pub(crate) const ADDRESS: &str = "127.0.0.1:7000";
/// Makes a hanging test fail; no step takes a second on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn cluster() -> ClusterId {
    ClusterId::new("test").expect("a valid name")
}

#[derive(Clone)]
pub(crate) struct Coordinator {
    desired_state: watch::Sender<v1::NodePart>,
    reports: watch::Sender<Option<NodeReport>>,
}

impl Coordinator {
    pub(crate) async fn start(env: &Env, desired_state: v1::NodePart) -> Self {
        let this =
            Self { desired_state: watch::Sender::new(desired_state), reports: watch::Sender::new(None) };
        let listener = env.network.bind(ADDRESS.parse().expect("an address")).await.expect("a free port");
        let services = tonic::transport::Server::builder()
            .layer(HelloLayer::new(Hello::new(cluster())))
            .add_service(ClusterServiceServer::new(this.clone()))
            .add_service(TelemetryServiceServer::new(this.clone()));
        tokio::spawn(services.serve_with_incoming(grpc::incoming(listener)));
        this
    }

    /// Changes the desired state of the node.
    pub(crate) fn change(&self, change: impl FnOnce(&mut v1::NodePart)) {
        self.desired_state.send_modify(|state| {
            state.epoch += 1;
            change(state);
        });
    }

    /// Waits for a report that matches.
    pub(crate) async fn wait_for_report(&self, matches: impl Fn(&NodeReport) -> bool) -> NodeReport {
        let mut reports = self.reports.subscribe();
        let report = reports.wait_for(|report| report.as_ref().is_some_and(&matches));
        let report = tokio::time::timeout(TIMEOUT, report).await;
        report.expect("a matching report").expect("a running coordinator").clone().expect("a report")
    }

    /// Waits for a report in which the shard is in this phase.
    pub(crate) async fn wait_for_phase(&self, phase: ShardPhase) -> NodeReport {
        self.wait_for_report(|report| report.replicas.iter().any(|replica| replica.phase == phase)).await
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Implements methods that nodes never call.
macro_rules! unimplemented_methods {
    ($($method:ident($request:ty) -> $response:ty;)*) => {$(
        fn $method<'s, 'f>(&'s self, _: Request<$request>) -> BoxFuture<'f, Result<Response<$response>, Status>>
        where
            's: 'f,
            Self: 'f,
        {
            Box::pin(std::future::ready(Err(Status::unimplemented("nodes never call this"))))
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
            node: 1,
            epoch: 1,
            inventory_pending: false,
        }))
    }

    type WatchNodeStream = ResponseStream<v1::NodePart>;

    async fn watch_node(
        &self,
        _: Request<v1::WatchNodeRequest>,
    ) -> Result<Response<Self::WatchNodeStream>, Status> {
        Ok(Response::new(Box::pin(WatchStream::new(self.desired_state.subscribe()).map(Ok))))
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
        let acks = request.into_inner().map(move |report| {
            let report = NodeReport::try_from(report?)?;
            let sequence = report.sequence;
            latest.send_replace(Some(report));
            Ok(v1::ReportAck { sequence, applied_index: 1 })
        });
        Ok(Response::new(Box::pin(acks)))
    }
}
