//! ClusterService handlers: each reads its request, calls the module of its subject, and responds.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use helixflow_gateway::telemetry::{NodeReports, Telemetry};
use helixflow_model::{ClusterId, CoordinatorId, Epoch, NodeId, Region, TenantId};
use helixflow_policy::placement::PlanObstacles;
use helixflow_policy::problems::ProblemKind;
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, CommandRefusal, SESSION_TTL, Voting};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::cluster_service_server::ClusterService;
use helixflow_proto::v1::{
    AddCoordinatorProgress, AddCoordinatorRequest, AddModelRequest, AddModelResponse, BackupChunk,
    BackupRequest, BootstrapRequest, BootstrapResponse, GetTenantRequest, GetTenantResponse, JoinNodeRequest,
    JoinNodeResponse, ListCoordinatorsRequest, ListCoordinatorsResponse, ListKeysRequest, ListKeysResponse,
    ListTenantsRequest, ListTenantsResponse, NodePart, OpenSessionRequest, OpenSessionResponse, PlanRequest,
    PlanResponse, PutKeyRequest, PutKeyResponse, PutTenantRequest, PutTenantResponse,
    RemoveCoordinatorRequest, RemoveCoordinatorResponse, RemoveKeyRequest, RemoveKeyResponse,
    RemoveModelRequest, RemoveModelResponse, RemoveTenantRequest, RemoveTenantResponse,
    RestrictTenantRequest, RestrictTenantResponse, ScaleModelRequest, ScaleModelResponse,
    SetLeaderRegionsRequest, SetLeaderRegionsResponse, SetQuotasRequest, SetQuotasResponse,
    SetRegionStatusRequest, SetRegionStatusResponse, SetSchedulingRequest, SetSchedulingResponse,
    SetTrafficRequest, SetTrafficResponse, StatusRequest, StatusResponse, TransferLeaderRequest,
    TransferLeaderResponse, WatchNodeRequest,
};
use helixflow_raft::{Consistency, Handle};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::Instrument;

use super::backup;
use super::changes;
use super::freshness::{self, freshness, millis};
use super::join;
use super::leader_plan::LeaderPlan;
use super::members;
use super::status::Sources;
use super::tenants;
use super::watch::{desired_states, quorum_lost};
use super::writes::{self, context, unexpected_outcome};
use crate::certificates::check_node;
use crate::console::creator;
use crate::problems::{HealthMonitor, Problems};

/// Progress messages of an addition that may wait to be read.
const PROGRESS_BUFFER: usize = 4;

/// Serves operators and nodes.
pub(crate) struct Service {
    cluster: ClusterId,
    raft: Handle,
    state: watch::Receiver<Arc<ClusterState>>,
    telemetry: Telemetry,
    reports: watch::Receiver<Arc<NodeReports>>,
    plan: LeaderPlan,
    problems: Problems,
    stop: CancellationToken,
    /// The tenants of `console.oidc.groups`.
    mapped_tenants: BTreeSet<TenantId>,
}

impl Service {
    /// Serves the replicated state, the latest reports, the leader's plan and the problems. `stop` ends the streams.
    pub(crate) fn new(
        cluster: ClusterId,
        telemetry: Telemetry,
        plan: LeaderPlan,
        problems: Problems,
        stop: CancellationToken,
    ) -> Self {
        let raft = plan.raft.clone();
        let state = raft.state();
        let reports = telemetry.watch();
        Self {
            cluster,
            raft,
            state,
            telemetry,
            reports,
            plan,
            problems,
            stop,
            mapped_tenants: BTreeSet::new(),
        }
    }

    /// Sets the tenants of `console.oidc.groups`, which can get limits and regions before their first sign-in.
    pub(crate) fn with_mapped_tenants(self, mapped_tenants: BTreeSet<TenantId>) -> Self {
        Self { mapped_tenants, ..self }
    }

    async fn create_if_mapped(&self, tenant: TenantId, context: &CallContext) -> Result<(), Status> {
        if !self.mapped_tenants.contains(&tenant) || self.state.borrow().tenants().contains_key(&tenant) {
            return Ok(());
        }

        // The write is refused if a sign-in has just created the tenant, which is as good.
        let command =
            Command::PutTenant { display_name: tenant.to_string(), tenant, expected: Some(Epoch(0)) };
        self.raft.propose(command, context.clone()).await?;
        Ok(())
    }

    /// Returns one sentence for each problem of the Raft group.
    fn group_warnings(&self) -> Vec<String> {
        let mut problems = self.problems.list(&self.problems.state(), Ok(Vec::new()));
        problems.retain(|problem| problem.kind().is_some_and(ProblemKind::concerns_group));
        problems.iter().map(ToString::to_string).collect()
    }
}

#[tonic::async_trait]
impl ClusterService for Service {
    async fn bootstrap(
        &self,
        request: Request<BootstrapRequest>,
    ) -> Result<Response<BootstrapResponse>, Status> {
        let (context, request) = split(request)?;
        let members = members::bootstrap(&self.raft, self.cluster.clone(), request.raft, context).await?;
        Ok(Response::new(BootstrapResponse { members }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let context = context(&request)?;
        let consistency = freshness::consistency(request.get_ref().consistency, Consistency::Stale)?;
        let reading = self.raft.read(consistency, context.clone()).await?;

        let is_bootstrapped = reading.state.identity().is_some();
        let obstacles =
            if is_bootstrapped { self.plan.obstacles(&context).await } else { Ok(PlanObstacles::default()) };
        let problems =
            self.problems.list(&reading.state, obstacles.clone().map(|obstacles| obstacles.shortfalls));

        let reports = Arc::clone(&self.reports.borrow());
        let storage = self.problems.health.as_ref().map(HealthMonitor::storage).unwrap_or_default();
        let sources = Sources {
            cluster: &self.cluster,
            raft: &self.raft.status(),
            reading: &reading,
            reports: &reports,
            obstacles: &obstacles.unwrap_or_default(),
            problems,
            history: &self.problems.history(),
            wall_clock: self.problems.wall_clock(),
            storage: &storage,
            lease: self.problems.lease,
            started: self.problems.started,
            now: Instant::now(),
        };
        Ok(Response::new(sources.into_response()))
    }

    async fn join_node(
        &self,
        request: Request<JoinNodeRequest>,
    ) -> Result<Response<JoinNodeResponse>, Status> {
        let (context, request) = split(request)?;
        Ok(Response::new(join::join(&self.raft, &self.telemetry, request, context).await?))
    }

    type WatchNodeStream = BoxStream<'static, Result<NodePart, Status>>;

    async fn watch_node(
        &self,
        request: Request<WatchNodeRequest>,
    ) -> Result<Response<Self::WatchNodeStream>, Status> {
        let peer = CallContext::of(&request)?.peer.clone();
        let node = NodeId(request.get_ref().node);

        // The node ignores a state that is older than its own, and a later one with the same content would not be sent.
        let reading = self.raft.read(Consistency::Confirmed, context(&request)?).await?;
        let uuid = reading.state.nodes().get(&node).map(|node| node.uuid);
        let unknown = || status(Reason::Refused, CommandRefusal::UnknownNode { node }.to_string());
        check_node(&peer, &uuid.ok_or_else(unknown)?.to_string(), &reading.state)?;

        // The state may lack engines that the node runs, and the node would stop them.
        if reading.state.awaits(node) {
            return Err(status(
                Reason::Refused,
                format!("{node} has not joined this incarnation yet: join first"),
            ));
        }

        let updates = desired_states(self.state.clone(), node);
        let stop = self.stop.clone();
        let raft = self.raft.clone();
        let updates = updates.take_until(async move {
            stop.run_until_cancelled(quorum_lost(&raft)).await;
        });
        Ok(Response::new(updates.map(Ok).boxed()))
    }

    async fn add_model(
        &self,
        request: Request<AddModelRequest>,
    ) -> Result<Response<AddModelResponse>, Status> {
        let (context, request) = split(request)?;
        let applied =
            writes::change_model(&self.raft, request.write, changes::add_model(request)?, context).await?;
        Ok(Response::new(AddModelResponse { epoch: applied.index }))
    }

    async fn scale_model(
        &self,
        request: Request<ScaleModelRequest>,
    ) -> Result<Response<ScaleModelResponse>, Status> {
        let (context, request) = split(request)?;
        let applied =
            writes::change_model(&self.raft, request.write, changes::scale_model(request)?, context).await?;
        Ok(Response::new(ScaleModelResponse { epoch: applied.index }))
    }

    async fn remove_model(
        &self,
        request: Request<RemoveModelRequest>,
    ) -> Result<Response<RemoveModelResponse>, Status> {
        let (context, request) = split(request)?;
        let applied =
            writes::change_model(&self.raft, request.write, changes::remove_model(request)?, context).await?;
        Ok(Response::new(RemoveModelResponse { epoch: applied.index }))
    }

    async fn set_traffic(
        &self,
        request: Request<SetTrafficRequest>,
    ) -> Result<Response<SetTrafficResponse>, Status> {
        let (context, request) = split(request)?;
        let applied =
            writes::write_once(&self.raft, request.write, changes::set_traffic(request)?, context).await?;
        Ok(Response::new(SetTrafficResponse { epoch: applied.index }))
    }

    async fn set_scheduling(
        &self,
        request: Request<SetSchedulingRequest>,
    ) -> Result<Response<SetSchedulingResponse>, Status> {
        let (context, request) = split(request)?;
        let applied =
            writes::write_once(&self.raft, request.write, changes::set_scheduling(request)?, context).await?;
        Ok(Response::new(SetSchedulingResponse { epoch: applied.index }))
    }

    async fn set_region_status(
        &self,
        request: Request<SetRegionStatusRequest>,
    ) -> Result<Response<SetRegionStatusResponse>, Status> {
        let (context, request) = split(request)?;
        let applied =
            writes::write_once(&self.raft, request.write, changes::set_region_status(request)?, context)
                .await?;
        Ok(Response::new(SetRegionStatusResponse { epoch: applied.index }))
    }

    async fn plan(&self, request: Request<PlanRequest>) -> Result<Response<PlanResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        Ok(Response::new(self.plan.plan(request.into_inner(), &context).await?))
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        let applied = writes::write(&self.raft, Command::OpenSession, context(&request)?).await?;
        match applied.outcome {
            CommandOutcome::Opened { session } => {
                let life_ms = millis(SESSION_TTL);
                Ok(Response::new(OpenSessionResponse { session: session.0, life_ms }))
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn put_tenant(
        &self,
        request: Request<PutTenantRequest>,
    ) -> Result<Response<PutTenantResponse>, Status> {
        let (context, request) = split(request)?;
        let applied =
            writes::write_once(&self.raft, request.write, tenants::put_tenant(request)?, context).await?;
        match applied.outcome {
            CommandOutcome::Put { revision } => Ok(Response::new(PutTenantResponse { revision: revision.0 })),
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn remove_tenant(
        &self,
        request: Request<RemoveTenantRequest>,
    ) -> Result<Response<RemoveTenantResponse>, Status> {
        let (context, RemoveTenantRequest { tenant, write }) = split(request)?;
        let tenant = tenants::tenant(tenant)?;
        let applied =
            writes::write_once(&self.raft, write, Command::RemoveTenant { tenant }, context).await?;
        Ok(Response::new(RemoveTenantResponse { epoch: applied.index }))
    }

    async fn get_tenant(
        &self,
        request: Request<GetTenantRequest>,
    ) -> Result<Response<GetTenantResponse>, Status> {
        let (context, GetTenantRequest { tenant, consistency }) = split(request)?;
        let tenant = tenants::tenant(tenant)?;
        let reading =
            self.raft.read(freshness::consistency(consistency, Consistency::Confirmed)?, context).await?;
        let tenant = reading.state.tenants().get(&tenant).map(tenants::to_wire);
        Ok(Response::new(GetTenantResponse { tenant, freshness: Some(freshness(&reading)) }))
    }

    async fn put_key(&self, request: Request<PutKeyRequest>) -> Result<Response<PutKeyResponse>, Status> {
        let (context, request) = split(request)?;
        let write = request.write;
        let command = tenants::put_key(request, creator(&context))?;

        let applied = writes::write_once(&self.raft, write, command, context).await?;
        Ok(Response::new(PutKeyResponse { epoch: applied.index }))
    }

    async fn remove_key(
        &self,
        request: Request<RemoveKeyRequest>,
    ) -> Result<Response<RemoveKeyResponse>, Status> {
        let (context, RemoveKeyRequest { id, write }) = split(request)?;
        let id = tenants::key(id)?;
        let applied = writes::write_once(&self.raft, write, Command::RemoveKey { id }, context).await?;
        Ok(Response::new(RemoveKeyResponse { epoch: applied.index }))
    }

    async fn list_tenants(
        &self,
        request: Request<ListTenantsRequest>,
    ) -> Result<Response<ListTenantsResponse>, Status> {
        let reading = self.raft.read(Consistency::Confirmed, context(&request)?).await?;
        Ok(Response::new(ListTenantsResponse {
            tenants: tenants::summaries(&reading.state, self.problems.clock.now_unix_ms()),
        }))
    }

    async fn restrict_tenant(
        &self,
        request: Request<RestrictTenantRequest>,
    ) -> Result<Response<RestrictTenantResponse>, Status> {
        let context = context(&request)?;
        let tenant = tenants::tenant(request.get_ref().tenant.clone())?;
        let command = tenants::restrict(request.into_inner(), &self.raft.state().borrow())?;

        self.create_if_mapped(tenant, &context).await?;
        writes::write(&self.raft, command, context).await?;
        Ok(Response::new(RestrictTenantResponse {}))
    }

    async fn set_quotas(
        &self,
        request: Request<SetQuotasRequest>,
    ) -> Result<Response<SetQuotasResponse>, Status> {
        let context = context(&request)?;
        let tenant = tenants::tenant(request.get_ref().tenant.clone())?;
        let command = tenants::set_quotas(request.into_inner())?;

        self.create_if_mapped(tenant, &context).await?;
        writes::write(&self.raft, command, context).await?;
        Ok(Response::new(SetQuotasResponse {}))
    }

    async fn list_keys(
        &self,
        request: Request<ListKeysRequest>,
    ) -> Result<Response<ListKeysResponse>, Status> {
        let reading = self.raft.read(Consistency::Confirmed, context(&request)?).await?;
        let keys = reading.state.keys().iter().map(|(id, key)| tenants::key_to_wire(id, key)).collect();
        Ok(Response::new(ListKeysResponse { keys }))
    }

    async fn list_coordinators(
        &self,
        request: Request<ListCoordinatorsRequest>,
    ) -> Result<Response<ListCoordinatorsResponse>, Status> {
        let context = CallContext::of(&request)?;
        Ok(Response::new(members::list(&self.raft, context, self.group_warnings()).await))
    }

    type AddCoordinatorStream = BoxStream<'static, Result<AddCoordinatorProgress, Status>>;

    async fn add_coordinator(
        &self,
        request: Request<AddCoordinatorRequest>,
    ) -> Result<Response<Self::AddCoordinatorStream>, Status> {
        let context = CallContext::of(&request)?.clone();
        let AddCoordinatorRequest { raft: address, observer } = request.into_inner();
        let voting = if observer { Voting::Observer } else { Voting::Voter };
        let (progress, messages) = mpsc::channel(PROGRESS_BUFFER);
        let add = members::AddCoordinator { raft: self.raft.clone(), context, address, voting };
        let work = self.stop.clone().run_until_cancelled_owned(add.run(progress));
        tokio::spawn(work.in_current_span());
        Ok(Response::new(ReceiverStream::new(messages).boxed()))
    }

    async fn remove_coordinator(
        &self,
        request: Request<RemoveCoordinatorRequest>,
    ) -> Result<Response<RemoveCoordinatorResponse>, Status> {
        let context = CallContext::of(&request)?;
        let id = CoordinatorId(request.get_ref().id);
        let was_member = members::remove(&self.raft, id, context).await?;
        Ok(Response::new(RemoveCoordinatorResponse { was_member }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let context = CallContext::of(&request)?;
        let to = Some(CoordinatorId(request.get_ref().to)).filter(|id| id.0 > 0);
        let leader = members::transfer(&self.raft, to, context).await?;
        Ok(Response::new(TransferLeaderResponse { leader: leader.0 }))
    }

    async fn set_leader_regions(
        &self,
        request: Request<SetLeaderRegionsRequest>,
    ) -> Result<Response<SetLeaderRegionsResponse>, Status> {
        let context = context(&request)?;
        let regions = request.into_inner().regions.into_iter().map(Region::new);
        let regions = regions
            .collect::<Result<_, _>>()
            .map_err(|error| invalid_argument("regions", error.to_string()))?;
        let applied = writes::write(&self.raft, Command::SetLeaderRegions { regions }, context).await?;
        Ok(Response::new(SetLeaderRegionsResponse { epoch: applied.index }))
    }

    type BackupStream = BoxStream<'static, Result<BackupChunk, Status>>;

    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        let reading = self.raft.read(Consistency::Confirmed, context(&request)?).await?;
        let chunks = backup::chunks(reading.state, self.problems.clock.now_unix_ms())?;
        Ok(Response::new(futures::stream::iter(chunks.map(Ok)).boxed()))
    }
}

fn split<T>(request: Request<T>) -> Result<(CallContext, T), Status> {
    Ok((context(&request)?, request.into_inner()))
}
