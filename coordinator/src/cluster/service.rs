//! ClusterService handlers: each validates its request, writes through the Raft log and responds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use helixflow_env::WallClock;
use helixflow_env::net::check_advertised;
use helixflow_gateway::telemetry::{NodeReports, Telemetry};
use helixflow_model::{
    Bytes, ClusterId, CoordinatorId, GpuTraits, Incarnation, NodeId, NodeInventory, Region,
};
use helixflow_policy::failover::{Advice, Claimant};
use helixflow_policy::state::{
    Capacity, ClusterState, Command, CommandOutcome, CommandRefusal, MAX_COORDINATORS, NodeUuid, SESSION_TTL,
    Voting,
};
use helixflow_proto::compatibility::refuse_outdated;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::cluster_service_server::ClusterService;
use helixflow_proto::v1::{
    self, AddCoordinatorProgress, AddCoordinatorRequest, AddModelRequest, AddModelResponse, BackupChunk,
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
use helixflow_raft::{AppliedWrite, Consistency, CoordinatorIdentity, Handle, ProposeError};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::Instrument;

use super::backup;
use super::changes;
use super::freshness::{self, freshness, millis};
use super::leader_plan::LeaderPlan;
use super::member::to_wire;
use super::members;
use super::status::Sources;
use super::tenants;
use super::warnings::{node_warnings, storage_warnings, warnings};
use super::watch::{desired_states, quorum_lost};
use super::writes::{check_outcome, context, unexpected_outcome, validate, write_id};
use crate::certificates::{check_node, check_region, is_shared};
use crate::operations::StorageMonitor;
use crate::telemetry::refuse_duplicate;

/// Progress messages of an addition that may wait to be read.
const PROGRESS_BUFFER: usize = 4;
/// The incarnation of a new cluster.
const FIRST_INCARNATION: Incarnation = Incarnation(1);

/// Serves operators and nodes.
pub(crate) struct Service {
    cluster: ClusterId,
    raft: Handle,
    state: watch::Receiver<Arc<ClusterState>>,
    telemetry: Telemetry,
    reports: watch::Receiver<Arc<NodeReports>>,
    storage: Option<StorageMonitor>,
    plan: LeaderPlan,
    advice: watch::Receiver<Option<Advice>>,
    lease: Duration,
    started: Instant,
    clock: Arc<dyn WallClock>,
    stop: CancellationToken,
}

impl Service {
    /// Serves the replicated state, the latest reports, the leader's plan and the latest advice on timings. A node that has
    /// not reported for `lease` is shown as silent; `clock` dates backups; `stop` ends the streams.
    pub(crate) fn new(
        cluster: ClusterId,
        telemetry: Telemetry,
        plan: LeaderPlan,
        advice: watch::Receiver<Option<Advice>>,
        lease: Duration,
        clock: Arc<dyn WallClock>,
        stop: CancellationToken,
    ) -> Self {
        let raft = plan.raft.clone();
        let (state, reports, started) = (raft.state(), telemetry.watch(), Instant::now());
        Self {
            cluster,
            state,
            raft,
            telemetry,
            reports,
            storage: None,
            plan,
            advice,
            lease,
            started,
            clock,
            stop,
        }
    }

    /// Adds the coordinators' disks to the status.
    pub(crate) fn with_storage(self, storage: StorageMonitor) -> Self {
        Self { storage: Some(storage), ..self }
    }

    /// Refuses a process that would displace a running node with the same uuid.
    fn check_unique(&self, state: &ClusterState, request: &JoinNodeRequest) -> Result<(), Status> {
        let Some((id, known)) = request.uuid.parse().ok().and_then(|uuid| state.node_by_uuid(uuid)) else {
            return Ok(());
        };
        let candidate = Claimant { address: &request.advertise, started_unix_ms: request.started_unix_ms };
        let claim = self.telemetry.check_claim(id, &known.advertise, candidate, Instant::now());
        claim.map_err(|duplicate| refuse_duplicate(&duplicate))
    }

    /// Returns what an operator should change, as far as this coordinator knows.
    fn warnings(&self) -> Vec<String> {
        warnings(&self.state.borrow(), &self.raft.status(), *self.advice.borrow())
    }

    /// Writes a command; a refusal of the state machine is an error of the call.
    async fn write(&self, command: Command, context: CallContext) -> Result<AppliedWrite, Status> {
        check_outcome(self.raft.propose(command, context).await?)
    }

    /// Records the kinds of a node's GPUs and its inventory, if they have changed. Returns whether the inventory is pending.
    async fn describe_node(
        &self,
        node: NodeId,
        gpus: BTreeSet<GpuTraits>,
        inventory: NodeInventory,
        context: CallContext,
    ) -> Result<bool, Status> {
        let known = self.state.borrow().nodes().get(&node).cloned();
        if !gpus.is_empty() && known.as_ref().is_none_or(|known| known.gpus != gpus) {
            self.write_if_supported(Command::DescribeGpus { node, gpus }, context.clone()).await?;
        }
        let storable = self.state.borrow().storable_inventory(inventory.clone());
        let is_partial = storable != inventory;
        if *known.map(|known| known.inventory).unwrap_or_default() == storable {
            return Ok(is_partial);
        }
        let command = Command::RegisterInventory { node, inventory: storable };
        Ok(!self.write_if_supported(command, context).await? || is_partial)
    }

    /// Writes a command about a node, or returns false if a coordinator could not read it. That is no reason to refuse the node: models
    /// with requirements wait until the coordinator is upgraded.
    async fn write_if_supported(&self, command: Command, context: CallContext) -> Result<bool, Status> {
        match self.raft.propose(command, context).await {
            Ok(applied) => check_outcome(applied).map(|_| true),
            Err(error @ ProposeError::LevelTooLow { .. }) => {
                tracing::debug!(%error, "a node's GPUs are not recorded yet");
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Writes a command that passes the validation of deployments. Other refusals are left to the write, which may be a repeated one.
    async fn change_model(
        &self,
        write: Option<v1::WriteId>,
        command: Command,
        context: CallContext,
    ) -> Result<AppliedWrite, Status> {
        let state = self.raft.read(Consistency::Confirmed, context.clone()).await?.state;
        validate(&mut ClusterState::clone(&state), command.clone())?;
        self.write_once(write, command, context).await
    }

    /// Writes a command; exactly once if the request has a write id.
    async fn write_once(
        &self,
        write: Option<v1::WriteId>,
        command: Command,
        context: CallContext,
    ) -> Result<AppliedWrite, Status> {
        match write {
            Some(write) => check_outcome(self.raft.propose_once(write_id(write)?, command, context).await?),
            None => self.write(command, context).await,
        }
    }
}

#[tonic::async_trait]
impl ClusterService for Service {
    async fn bootstrap(
        &self,
        request: Request<BootstrapRequest>,
    ) -> Result<Response<BootstrapResponse>, Status> {
        let context = context(&request)?;
        let BootstrapRequest { raft } = request.into_inner();
        if raft.is_empty() || raft.len() > MAX_COORDINATORS {
            let found = raft.len();
            return Err(invalid_argument(
                "raft",
                format!("raft: {found} addresses; give 1 to {MAX_COORDINATORS}"),
            ));
        }
        let members = self.raft.bootstrap(raft).await?;
        let cluster = self.cluster.clone();
        self.write(Command::Bootstrap { cluster, incarnation: FIRST_INCARNATION }, context.clone()).await?;
        for CoordinatorIdentity { id, registration, .. } in &members {
            let register = Command::RegisterCoordinator { id: *id, coordinator: registration.clone() };
            self.write(register, context.clone()).await?;
        }
        let members = members.iter().map(|member| to_wire(member.id, Some(&member.registration), ""));
        Ok(Response::new(BootstrapResponse { members: members.collect() }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let context = context(&request)?;
        let consistency = freshness::consistency(request.get_ref().consistency, Consistency::Stale)?;
        let reading = self.raft.read(consistency, context.clone()).await?;
        let (mut shortfalls, mut unknown) = (Vec::new(), None);
        if reading.state.identity().is_some() {
            match self.plan.shortfalls(&context).await {
                Ok(known) => shortfalls = known,
                Err(error) => unknown = Some(error),
            }
        }
        let reports = Arc::clone(&self.reports.borrow());
        let storage = self.storage.as_ref().map(StorageMonitor::all).unwrap_or_default();
        let mut warnings = self.warnings();
        warnings.extend(unknown);
        warnings.extend(storage_warnings(&storage));
        warnings.extend(node_warnings(&reading.state, &reports, Instant::now()));
        let sources = Sources {
            cluster: &self.cluster,
            raft: &self.raft.status(),
            reading: &reading,
            reports: &reports,
            shortfalls,
            warnings,
            storage: &storage,
            lease: self.lease,
            started: self.started,
            now: Instant::now(),
        };
        Ok(Response::new(sources.into_response()))
    }

    async fn join_node(
        &self,
        request: Request<JoinNodeRequest>,
    ) -> Result<Response<JoinNodeResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        // A lagging coordinator may not know yet that the node of a shared certificate belongs to another region.
        let state = if is_shared(&context.peer) {
            self.raft.read(Consistency::Confirmed, context.clone()).await?.state
        } else {
            self.state.borrow().clone()
        };
        check_node(&context.peer, &request.uuid, &state)?;
        check_region(&context.peer, &request.region)?;
        self.check_unique(&state, &request)?;
        let JoinCommands { join, gpus, inventory } = join_commands(request)?;
        let applied = self.write(join, context.clone()).await?;
        match applied.outcome {
            CommandOutcome::Joined { node } => {
                let inventory_pending = self.describe_node(node, gpus, inventory, context).await?;
                Ok(Response::new(JoinNodeResponse { node: node.0, epoch: applied.index, inventory_pending }))
            }
            other => Err(unexpected_outcome(&other)),
        }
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
        let updates = desired_states(self.state.clone(), node);
        let (stop, raft) = (self.stop.clone(), self.raft.clone());
        let updates = updates.take_until(async move {
            stop.run_until_cancelled(quorum_lost(&raft)).await;
        });
        Ok(Response::new(updates.map(Ok).boxed()))
    }

    async fn add_model(
        &self,
        request: Request<AddModelRequest>,
    ) -> Result<Response<AddModelResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        let applied = self.change_model(request.write, changes::add_model(request)?, context).await?;
        Ok(Response::new(AddModelResponse { epoch: applied.index }))
    }

    async fn scale_model(
        &self,
        request: Request<ScaleModelRequest>,
    ) -> Result<Response<ScaleModelResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        let applied = self.change_model(request.write, changes::scale_model(request)?, context).await?;
        Ok(Response::new(ScaleModelResponse { epoch: applied.index }))
    }

    async fn remove_model(
        &self,
        request: Request<RemoveModelRequest>,
    ) -> Result<Response<RemoveModelResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        let applied = self.change_model(request.write, changes::remove_model(request)?, context).await?;
        Ok(Response::new(RemoveModelResponse { epoch: applied.index }))
    }

    async fn set_traffic(
        &self,
        request: Request<SetTrafficRequest>,
    ) -> Result<Response<SetTrafficResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        let applied = self.write_once(request.write, changes::set_traffic(request)?, context).await?;
        Ok(Response::new(SetTrafficResponse { epoch: applied.index }))
    }

    async fn set_scheduling(
        &self,
        request: Request<SetSchedulingRequest>,
    ) -> Result<Response<SetSchedulingResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        let applied = self.write_once(request.write, changes::set_scheduling(request)?, context).await?;
        Ok(Response::new(SetSchedulingResponse { epoch: applied.index }))
    }

    async fn set_region_status(
        &self,
        request: Request<SetRegionStatusRequest>,
    ) -> Result<Response<SetRegionStatusResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        let write = request.write;
        let applied = self.write_once(write, changes::set_region_status(request)?, context).await?;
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
        let applied = self.write(Command::OpenSession, context(&request)?).await?;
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
        let context = context(&request)?;
        let request = request.into_inner();
        let write = request.write;
        let applied = self.write_once(write, tenants::put_tenant(request)?, context).await?;
        match applied.outcome {
            CommandOutcome::Put { revision } => Ok(Response::new(PutTenantResponse { revision: revision.0 })),
            other => Err(unexpected_outcome(&other)),
        }
    }

    async fn remove_tenant(
        &self,
        request: Request<RemoveTenantRequest>,
    ) -> Result<Response<RemoveTenantResponse>, Status> {
        let context = context(&request)?;
        let RemoveTenantRequest { tenant, write } = request.into_inner();
        let tenant = tenants::tenant(tenant)?;
        let applied = self.write_once(write, Command::RemoveTenant { tenant }, context).await?;
        Ok(Response::new(RemoveTenantResponse { epoch: applied.index }))
    }

    async fn get_tenant(
        &self,
        request: Request<GetTenantRequest>,
    ) -> Result<Response<GetTenantResponse>, Status> {
        let context = context(&request)?;
        let GetTenantRequest { tenant, consistency } = request.into_inner();
        let tenant = tenants::tenant(tenant)?;
        let reading =
            self.raft.read(freshness::consistency(consistency, Consistency::Confirmed)?, context).await?;
        let tenant = reading.state.tenants().get(&tenant).map(tenants::to_wire);
        Ok(Response::new(GetTenantResponse { tenant, freshness: Some(freshness(&reading)) }))
    }

    async fn put_key(&self, request: Request<PutKeyRequest>) -> Result<Response<PutKeyResponse>, Status> {
        let context = context(&request)?;
        let request = request.into_inner();
        let write = request.write;
        let applied = self.write_once(write, tenants::put_key(request)?, context).await?;
        Ok(Response::new(PutKeyResponse { epoch: applied.index }))
    }

    async fn remove_key(
        &self,
        request: Request<RemoveKeyRequest>,
    ) -> Result<Response<RemoveKeyResponse>, Status> {
        let context = context(&request)?;
        let RemoveKeyRequest { id, write } = request.into_inner();
        let id = tenants::key(id)?;
        let applied = self.write_once(write, Command::RemoveKey { id }, context).await?;
        Ok(Response::new(RemoveKeyResponse { epoch: applied.index }))
    }

    async fn list_tenants(
        &self,
        request: Request<ListTenantsRequest>,
    ) -> Result<Response<ListTenantsResponse>, Status> {
        let reading = self.raft.read(Consistency::Confirmed, context(&request)?).await?;
        Ok(Response::new(ListTenantsResponse {
            tenants: tenants::summaries(&reading.state, self.clock.now_unix_ms()),
        }))
    }

    async fn restrict_tenant(
        &self,
        request: Request<RestrictTenantRequest>,
    ) -> Result<Response<RestrictTenantResponse>, Status> {
        let context = context(&request)?;
        let command = tenants::restrict(request.into_inner(), &self.raft.state().borrow())?;
        self.write(command, context).await?;
        Ok(Response::new(RestrictTenantResponse {}))
    }

    async fn set_quotas(
        &self,
        request: Request<SetQuotasRequest>,
    ) -> Result<Response<SetQuotasResponse>, Status> {
        let context = context(&request)?;
        self.write(tenants::set_quotas(request.into_inner())?, context).await?;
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
        Ok(Response::new(members::list(&self.raft, context, self.warnings()).await))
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
        let regions =
            regions.collect::<Result<_, _>>().map_err(|e| invalid_argument("regions", e.to_string()))?;
        let applied = self.write(Command::SetLeaderRegions { regions }, context).await?;
        Ok(Response::new(SetLeaderRegionsResponse { epoch: applied.index }))
    }

    type BackupStream = BoxStream<'static, Result<BackupChunk, Status>>;

    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        let reading = self.raft.read(Consistency::Confirmed, context(&request)?).await?;
        let chunks = backup::chunks(reading.state, self.clock.now_unix_ms())?;
        Ok(Response::new(futures::stream::iter(chunks.map(Ok)).boxed()))
    }
}

/// What a join writes: the node, and then the kinds of its GPUs and its inventory.
struct JoinCommands {
    join: Command,
    gpus: BTreeSet<GpuTraits>,
    inventory: NodeInventory,
}

fn join_commands(request: JoinNodeRequest) -> Result<JoinCommands, Status> {
    let JoinNodeRequest { uuid, region, advertise, memory_bytes, boards: gpus, inventory, started_unix_ms } =
        request;
    let uuid: NodeUuid = uuid.parse().map_err(|error| invalid_argument("uuid", format!("uuid: {error}")))?;
    let region = Region::new(region).map_err(|error| invalid_argument("region", error.to_string()))?;
    check_advertised(&advertise).map_err(|error| invalid_argument("advertise", error.to_string()))?;
    if inventory.is_none() && started_unix_ms == 0 {
        return Err(refuse_outdated(format_args!("the node at {advertise}")));
    }
    let capacity = Capacity { gpus: 1, memory: Bytes(memory_bytes) };
    let gpus = gpus.into_iter().map(GpuTraits::try_from).collect::<Result<_, _>>()?;
    let inventory = inventory.unwrap_or_default().try_into()?;
    Ok(JoinCommands { join: Command::JoinNode { uuid, region, advertise, capacity }, gpus, inventory })
}
