//! `OperationsService`: events, engine logs, diagnostics, test notifications, cached weights, power budgets, batches, blocked requests,
//! restarts, checks of replicas, forecasts of capacity, the removal of nodes and unknown engines, unready models, and this coordinator's health.

mod blocks;
mod capacity;
mod diagnostics;
mod logs;
mod restarts;
mod weights;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helixflow_env::WallClock;
use helixflow_gateway::{Batches, ReplicaChecker, RoutingView};
use helixflow_model::{ModelId, NodeId, ReplicaId, UnixMillis};
use helixflow_policy::routing::RoutingTable;
use helixflow_policy::state::{self, Command, RecoveryChange};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::operations_service_server::OperationsService;
use helixflow_proto::v1::{
    AdoptBatchFilesRequest, AdoptBatchFilesResponse, BatchProgress, BatchRequest, CheckReplicasRequest,
    CheckReplicasResponse, ClusterEvent, CoordinatorHealth, DescribeHealthRequest, DescribeProcessRequest,
    ForecastCapacityRequest, ForecastCapacityResponse, GpuRecordingPage, KillEngineRequest,
    KillEngineResponse, LiftBlocksRequest, LiftBlocksResponse, ListBatchesRequest, ListBatchesResponse,
    ListBlocksRequest, ListBlocksResponse, ListEventsRequest, ListEventsResponse, ListRestartsRequest,
    ListRestartsResponse, ListUnreadyModelsRequest, ListUnreadyModelsResponse, ProcessDescription,
    ReadGpuRecordingRequest, ReadLogsRequest, RecheckGpusRequest, RecheckGpusResponse, RemoveNodeRequest,
    RemoveNodeResponse, RestartModelRequest, RestartModelResponse, SetPowerBudgetsRequest,
    SetPowerBudgetsResponse, StopUnknownEnginesRequest, StopUnknownEnginesResponse, TestNotificationsRequest,
    TestNotificationsResponse, UnreadyModel, WeightsRequest, WeightsResponse,
};
use helixflow_raft::{Consistency, Handle};
use tonic::{Request, Response, Status};

pub(crate) use self::diagnostics::DiagnosticsRelay;
pub(crate) use self::logs::LogRelay;
use self::weights::CacheAction;
pub(crate) use self::weights::WeightsRelay;
use crate::cluster::{check_outcome, context};
use crate::notifications::Receivers;
use crate::problems::HealthMonitor;

/// Serves admins, nodes and other coordinators.
pub(crate) struct Service {
    pub(crate) raft: Handle,
    pub(crate) routing: RoutingView,
    pub(crate) checker: ReplicaChecker,
    pub(crate) logs: LogRelay,
    pub(crate) diagnostics: DiagnosticsRelay,
    pub(crate) health: HealthMonitor,
    pub(crate) receivers: Arc<Receivers>,
    pub(crate) weights: WeightsRelay,
    pub(crate) batches: Arc<Batches>,
    pub(crate) wall_clock: Arc<dyn WallClock>,
}

#[tonic::async_trait]
impl OperationsService for Service {
    type ReadLogsStream = logs::Batches;

    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> Result<Response<ListEventsResponse>, Status> {
        let state = Arc::clone(&self.raft.state().borrow());
        let first = request.get_ref().after.saturating_add(1);
        let events =
            state.events().range(first..).map(|(serial, event)| to_wire(*serial, event.clone())).collect();
        Ok(Response::new(ListEventsResponse { events, recording: true }))
    }

    async fn read_logs(&self, request: Request<ReadLogsRequest>) -> Result<Response<logs::Batches>, Status> {
        let context = CallContext::of(&request)?.clone();
        self.logs.read(request.into_inner(), context).map(Response::new)
    }

    async fn describe_process(
        &self,
        request: Request<DescribeProcessRequest>,
    ) -> Result<Response<ProcessDescription>, Status> {
        self.diagnostics.describe(request).await
    }

    async fn kill_engine(
        &self,
        request: Request<KillEngineRequest>,
    ) -> Result<Response<KillEngineResponse>, Status> {
        self.diagnostics.kill_engine(request).await
    }

    async fn recheck_gpus(
        &self,
        request: Request<RecheckGpusRequest>,
    ) -> Result<Response<RecheckGpusResponse>, Status> {
        self.diagnostics.recheck_gpus(request).await
    }

    async fn read_gpu_recording(
        &self,
        request: Request<ReadGpuRecordingRequest>,
    ) -> Result<Response<GpuRecordingPage>, Status> {
        self.diagnostics.read_gpu_recording(request).await
    }

    async fn list_weights(
        &self,
        request: Request<WeightsRequest>,
    ) -> Result<Response<WeightsResponse>, Status> {
        self.weights.relay(CacheAction::List, request).await.map(Response::new)
    }

    async fn fetch_weights(
        &self,
        request: Request<WeightsRequest>,
    ) -> Result<Response<WeightsResponse>, Status> {
        self.weights.relay(CacheAction::Fetch, request).await.map(Response::new)
    }

    async fn prune_weights(
        &self,
        request: Request<WeightsRequest>,
    ) -> Result<Response<WeightsResponse>, Status> {
        self.weights.relay(CacheAction::Prune, request).await.map(Response::new)
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let command = Command::RemoveNode { node: NodeId(request.get_ref().node) };
        let applied = check_outcome(self.raft.propose(command, context(&request)?).await?)?;
        Ok(Response::new(RemoveNodeResponse { epoch: applied.index }))
    }

    async fn stop_unknown_engines(
        &self,
        request: Request<StopUnknownEnginesRequest>,
    ) -> Result<Response<StopUnknownEnginesResponse>, Status> {
        let context = context(&request)?;
        let state = self.raft.read(Consistency::Confirmed, context.clone()).await?.state;

        let unknown: BTreeSet<ReplicaId> =
            state.unknown_replicas().iter().map(|replica| replica.fence.replica).collect();
        let named: BTreeSet<ReplicaId> = request.into_inner().replicas.into_iter().map(ReplicaId).collect();
        if let Some(other) = named.difference(&unknown).next() {
            return Err(status(
                Reason::Refused,
                format!("{other} is no unknown engine: `helixflow status` lists those"),
            ));
        }

        let replicas = if named.is_empty() { unknown } else { named };
        let stopped = replicas.iter().map(|replica| replica.0).collect();
        if !replicas.is_empty() {
            let change = Box::new(RecoveryChange::StopUnknown { replicas });
            check_outcome(self.raft.propose(Command::ChangeRecovery { change }, context).await?)?;
        }

        Ok(Response::new(StopUnknownEnginesResponse { replicas: stopped }))
    }

    async fn list_blocks(
        &self,
        _: Request<ListBlocksRequest>,
    ) -> Result<Response<ListBlocksResponse>, Status> {
        let state = Arc::clone(&self.raft.state().borrow());
        let now = UnixMillis(u64::try_from(self.wall_clock.now_unix_ms()).unwrap_or_default());

        Ok(Response::new(ListBlocksResponse { blocks: blocks::list(&state, now) }))
    }

    async fn lift_blocks(
        &self,
        request: Request<LiftBlocksRequest>,
    ) -> Result<Response<LiftBlocksResponse>, Status> {
        let blocks = blocks::lift(&self.raft, &request.get_ref().ids, context(&request)?).await?;
        Ok(Response::new(LiftBlocksResponse { blocks }))
    }

    async fn restart_model(
        &self,
        request: Request<RestartModelRequest>,
    ) -> Result<Response<RestartModelResponse>, Status> {
        let context = context(&request)?;
        let replicas = restarts::set(&self.raft, &self.routing, request.into_inner(), context).await?;

        Ok(Response::new(RestartModelResponse { replicas: replicas.into_iter().map(Into::into).collect() }))
    }

    async fn list_restarts(
        &self,
        request: Request<ListRestartsRequest>,
    ) -> Result<Response<ListRestartsResponse>, Status> {
        let state = self.raft.read(Consistency::Confirmed, context(&request)?).await?.state;
        let replicas = state.pending_restarts(None).into_iter().map(Into::into).collect();

        Ok(Response::new(ListRestartsResponse { replicas }))
    }

    async fn check_replicas(
        &self,
        request: Request<CheckReplicasRequest>,
    ) -> Result<Response<CheckReplicasResponse>, Status> {
        let model = ModelId::new(&request.get_ref().model);
        let model = model.map_err(|error| invalid_argument("model", error.to_string()))?;

        Ok(Response::new(CheckReplicasResponse { checks: self.checker.check(model).await? }))
    }

    async fn set_power_budgets(
        &self,
        request: Request<SetPowerBudgetsRequest>,
    ) -> Result<Response<SetPowerBudgetsResponse>, Status> {
        let command = crate::power::set_budgets(&request.get_ref().watts)?;
        let applied = check_outcome(self.raft.propose(command, context(&request)?).await?)?;
        Ok(Response::new(SetPowerBudgetsResponse { epoch: applied.index }))
    }

    async fn list_all_batches(
        &self,
        _: Request<ListBatchesRequest>,
    ) -> Result<Response<ListBatchesResponse>, Status> {
        Ok(Response::new(ListBatchesResponse { batches: self.batches.list_all().await? }))
    }

    async fn cancel_any_batch(
        &self,
        request: Request<BatchRequest>,
    ) -> Result<Response<BatchProgress>, Status> {
        self.batches.cancel_any(request.into_inner().id).await.map(Response::new)
    }

    async fn adopt_batch_files(
        &self,
        _: Request<AdoptBatchFilesRequest>,
    ) -> Result<Response<AdoptBatchFilesResponse>, Status> {
        self.batches.adopt_store().await.map(|()| Response::new(AdoptBatchFilesResponse {}))
    }

    async fn describe_health(
        &self,
        request: Request<DescribeHealthRequest>,
    ) -> Result<Response<CoordinatorHealth>, Status> {
        Ok(Response::new(self.health.answer_poll(request.into_inner(), self.raft.status().quorum_age)))
    }

    async fn forecast_capacity(
        &self,
        request: Request<ForecastCapacityRequest>,
    ) -> Result<Response<ForecastCapacityResponse>, Status> {
        let state = Arc::clone(&self.raft.state().borrow());
        let forecasts = capacity::forecasts(&state, &self.routing, &self.health.traffic, request.get_ref())?;
        Ok(Response::new(ForecastCapacityResponse { forecasts }))
    }

    async fn test_notifications(
        &self,
        _: Request<TestNotificationsRequest>,
    ) -> Result<Response<TestNotificationsResponse>, Status> {
        let results = self.receivers.test().await;
        Ok(Response::new(TestNotificationsResponse { coordinator: self.raft.status().id.0, results }))
    }

    async fn list_unready_models(
        &self,
        _: Request<ListUnreadyModelsRequest>,
    ) -> Result<Response<ListUnreadyModelsResponse>, Status> {
        let models = self.routing.with_table(|table, _| unready_models(table));
        Ok(Response::new(ListUnreadyModelsResponse { models }))
    }
}

fn unready_models(table: &RoutingTable) -> Vec<UnreadyModel> {
    let mut models: BTreeMap<_, UnreadyModel> = BTreeMap::new();
    for version in table.served().filter(|version| version.starting + version.failed > 0) {
        let new = || UnreadyModel { model: version.model.to_string(), ..UnreadyModel::default() };
        let model = models.entry(version.model).or_insert_with(new);
        model.starting += version.starting as u32;
        model.failed += version.failed as u32;
    }

    models.into_values().collect()
}

fn to_wire(serial: u64, event: state::ClusterEvent) -> ClusterEvent {
    let state::ClusterEvent { time, is_warning, reason, model, nodes, message } = event;
    ClusterEvent {
        serial,
        time_unix_ms: time.0,
        warning: is_warning,
        reason,
        model: model.map(|model| model.to_string()).unwrap_or_default(),
        nodes: nodes.iter().map(|node| node.0).collect(),
        message,
    }
}
