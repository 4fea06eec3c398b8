//! Access to the leader's placement plan from any coordinator: what the last plan could not place, and a dry run of given
//! changes. Only the leader plans, so the other coordinators ask it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::{Env, Network};
use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::NodeId;
use helixflow_model::{ClusterId, CoordinatorId, ModelId};
use helixflow_policy::autoscale::DemandReport;
use helixflow_policy::placement::{BlockedModel, PlacementInputs, PlanObstacles, explain};
use helixflow_policy::placement::{EngineObstacle, UnfitReason};
use helixflow_policy::power::supply_limits;
use helixflow_policy::rollout::forecast;
use helixflow_policy::state::{ClusterState, Command, CommandOutcome};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::placement_service_client::PlacementServiceClient;
use helixflow_proto::v1::placement_service_server::PlacementService;
use helixflow_proto::v1::{
    self, ListShortfallsRequest, ListShortfallsResponse, NodeObstacle, PlanCommandRequest, PlanRequest,
    PlanResponse, ReportDemandRequest, ReportDemandResponse,
};
use helixflow_raft::{Handle, RaftRole};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::writes::{deadline_within, refusal_status, validate};
use super::{changes, demand};
use crate::power;
use crate::reconcile::LastPlan;

/// Time limit for the leader's answer: a connection and a call between far regions.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of changes in one call.
const MAX_CHANGES: usize = 64;
/// Maximum number of nodes that are named for a blocked model, and of such models with nodes.
const MAX_UNFIT_NODES: usize = 1000;
const MAX_EXPLAINED: usize = 16;
/// Maximum number of rollouts that a dry run describes. Each takes dozens of plans.
const MAX_FORECASTS: usize = 8;

/// Reads the leader's plan, and serves it to the other coordinators while this one leads.
#[derive(Clone)]
pub(crate) struct LeaderPlan {
    pub(super) raft: Handle,
    pub(super) reports: watch::Receiver<Arc<NodeReports>>,
    last: watch::Receiver<Option<LastPlan>>,
    demand: mpsc::Sender<DemandReport>,
    network: Arc<dyn Network>,
    hello: Hello,
}

/// Where the leader's plan is.
pub(super) enum Leader {
    This,
    Other(CoordinatorId, Box<PlacementServiceClient<HelloClient<Channel>>>),
}

impl LeaderPlan {
    /// `last` receives this coordinator's own plans, and `demand` leads to its reconcile loop.
    pub(crate) fn new(
        raft: Handle,
        reports: watch::Receiver<Arc<NodeReports>>,
        last: watch::Receiver<Option<LastPlan>>,
        demand: mpsc::Sender<DemandReport>,
        env: &Env,
        cluster: ClusterId,
    ) -> Self {
        Self { raft, reports, last, demand, network: Arc::clone(&env.network), hello: Hello::new(cluster) }
    }

    /// Returns what the leader's last plan could not place, or why that is unknown.
    pub(super) async fn obstacles(&self, context: &CallContext) -> Result<PlanObstacles, String> {
        let deadline = deadline_within(context, LEADER_TIMEOUT);
        match self.leader() {
            Ok(Leader::This) => self.last(deadline).await.map(|last| last.obstacles),
            Ok(Leader::Other(id, mut client)) => {
                let call = client.list_shortfalls(request(ListShortfallsRequest {}, context, deadline));
                let answer = timeout_at(deadline, call).await;
                let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
                let response = answer.map_err(|status| {
                    let why = status.message();
                    format!("the leader, {id}, could not be asked ({why}): ask again, or ask it directly")
                })?;

                serde_json::from_slice(&response.get_ref().obstacles_json)
                    .map_err(|_| format!("the leader, {id}, runs another release: finish the upgrade"))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns what the leader would plan after these changes.
    pub(super) async fn plan(
        &self,
        changes: PlanRequest,
        context: &CallContext,
    ) -> Result<PlanResponse, Status> {
        let deadline = deadline_within(context, LEADER_TIMEOUT);
        match self.leader().map_err(|error| status(Reason::NoQuorum, error))? {
            Leader::This => self.plan_here(commands(changes)?, deadline).await,
            Leader::Other(_, mut client) => {
                in_time(deadline, client.plan(request(changes, context, deadline))).await
            }
        }
    }

    /// Returns what the leader would plan after a command, which may follow another one.
    pub(super) async fn plan_command(
        &self,
        earlier: Option<Command>,
        command: Command,
        context: &CallContext,
    ) -> Result<PlanResponse, Status> {
        let deadline = deadline_within(context, LEADER_TIMEOUT);
        match self.leader().map_err(|error| status(Reason::NoQuorum, error))? {
            Leader::This => self.plan_here(earlier.into_iter().chain([command]).collect(), deadline).await,
            Leader::Other(_, mut client) => {
                let encode = |command| {
                    serde_json::to_vec(&command).map_err(|error| status(Reason::Internal, error.to_string()))
                };
                let message = PlanCommandRequest {
                    earlier_json: earlier.map(encode).transpose()?,
                    command_json: encode(command)?,
                };
                in_time(deadline, client.plan_command(request(message, context, deadline))).await
            }
        }
    }

    /// Passes a gateway's report to the reconcile loop, and returns why models of the report cannot start.
    pub(super) fn receive_demand(&self, report: DemandReport) -> BTreeMap<String, String> {
        let last = self.last.borrow();
        let errors = last
            .iter()
            .flat_map(|last| &last.start_errors)
            .filter(|(model, _)| report.models.contains_key(*model));
        let errors = errors.map(|(model, error)| (model.to_string(), error.clone())).collect();

        // If the loop is behind, the gateway's next report names its held requests again.
        let _ = self.demand.try_send(report);
        errors
    }

    pub(super) fn leader(&self) -> Result<Leader, String> {
        let raft = self.raft.status();
        let leader = raft.leader.ok_or("no leader is known: ask again after the election")?;
        if leader == raft.id {
            return Ok(Leader::This);
        }

        let address = self
            .raft
            .state()
            .borrow()
            .coordinators()
            .get(&leader)
            .map(|coordinator| coordinator.grpc.clone());
        let address = address.ok_or_else(|| format!("the address of {leader} is not registered yet"))?;
        let channel = grpc::dial(&self.network, &address, &ChannelOptions::default());
        let channel = channel.map_err(|error| format!("{leader} cannot be called: {error}"))?;
        let client = PlacementServiceClient::new(HelloClient::new(channel, self.hello.clone()));
        Ok(Leader::Other(leader, Box::new(client)))
    }

    /// Returns this coordinator's own last plan; a new leader makes its first one within moments.
    async fn last(&self, deadline: Instant) -> Result<LastPlan, String> {
        let mut last = self.last.clone();
        match timeout_at(deadline, last.wait_for(Option::is_some)).await {
            Ok(Ok(last)) => Ok(last.clone().unwrap_or_default()),
            Ok(Err(_)) | Err(_) => {
                Err("the leader has not planned placement yet: ask again shortly".to_owned())
            }
        }
    }

    async fn plan_here(&self, commands: Vec<Command>, deadline: Instant) -> Result<PlanResponse, Status> {
        let LastPlan { mut inputs, autoscaling, .. } =
            self.last(deadline).await.map_err(|error| status(Reason::NoQuorum, error))?;
        let before = Arc::clone(&self.raft.state().borrow());
        let mut state = ClusterState::clone(&before);

        // The figures describe the present deployments.
        let autoscaling = if commands.is_empty() { autoscaling } else { Vec::new() };
        for command in commands {
            if let CommandOutcome::Refused { reason } = validate(&mut state, command)? {
                return Err(refusal_status(&reason));
            }
        }

        let reports = Arc::clone(&self.reports.borrow());
        inputs.power = supply_limits(state.power(), &power::nodes(&state, &reports, Instant::now()));
        let rollouts = forecasts(&before, &state, &inputs, &reports);
        Ok(PlanResponse { autoscaling, rollouts, ..response(&state, &inputs) })
    }

    fn check_leads(&self) -> Result<(), Status> {
        let raft = self.raft.status();
        if raft.role == RaftRole::Leader {
            return Ok(());
        }
        Err(status(Reason::Refused, format!("{} is not the leader: ask the leader", raft.id)))
    }
}

/// All calls answer from this coordinator alone, so that calls never chain while leadership changes.
#[tonic::async_trait]
impl PlacementService for LeaderPlan {
    async fn list_shortfalls(
        &self,
        request: Request<ListShortfallsRequest>,
    ) -> Result<Response<ListShortfallsResponse>, Status> {
        let deadline = deadline_within(CallContext::of(&request)?, LEADER_TIMEOUT);
        self.check_leads()?;
        let last = self.last(deadline).await.map_err(|error| status(Reason::NoQuorum, error))?;

        let obstacles_json = serde_json::to_vec(&last.obstacles)
            .map_err(|error| status(Reason::Internal, error.to_string()))?;
        Ok(Response::new(ListShortfallsResponse { obstacles_json }))
    }

    async fn plan(&self, request: Request<PlanRequest>) -> Result<Response<PlanResponse>, Status> {
        let deadline = deadline_within(CallContext::of(&request)?, LEADER_TIMEOUT);
        self.check_leads()?;
        Ok(Response::new(self.plan_here(commands(request.into_inner())?, deadline).await?))
    }

    async fn plan_command(
        &self,
        request: Request<PlanCommandRequest>,
    ) -> Result<Response<PlanResponse>, Status> {
        let deadline = deadline_within(CallContext::of(&request)?, LEADER_TIMEOUT);
        self.check_leads()?;

        let PlanCommandRequest { command_json, earlier_json } = request.into_inner();
        let commands =
            earlier_json.into_iter().chain([command_json]).map(|json| serde_json::from_slice(&json));
        let commands = commands
            .collect::<Result<_, _>>()
            .map_err(|error| invalid_argument("command_json", format!("{error}: upgrade the leader")))?;
        Ok(Response::new(self.plan_here(commands, deadline).await?))
    }

    async fn report_demand(
        &self,
        request: Request<ReportDemandRequest>,
    ) -> Result<Response<ReportDemandResponse>, Status> {
        self.check_leads()?;
        Ok(Response::new(ReportDemandResponse {
            errors: self.receive_demand(demand::from_wire(request.into_inner())),
        }))
    }
}

fn commands(PlanRequest { changes }: PlanRequest) -> Result<Vec<Command>, Status> {
    if changes.len() > MAX_CHANGES {
        return Err(invalid_argument("changes", format!("changes: plan at most {MAX_CHANGES} at a time")));
    }
    changes.into_iter().map(changes::planned).collect()
}

async fn in_time<T>(
    deadline: Instant,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let late = |_| status(Reason::NoQuorum, "the leader did not answer in time: ask again");
    timeout_at(deadline, call).await.map_err(late)?.map(Response::into_inner)
}

fn request<T>(message: T, context: &CallContext, deadline: Instant) -> Request<T> {
    let mut request = Request::new(message);
    attach(&CallContext { deadline: Some(deadline), ..context.clone() }, request.metadata_mut());
    request
}

fn response(state: &ClusterState, inputs: &PlacementInputs) -> PlanResponse {
    let (plan, blocked) = explain(state, inputs);
    let describe = |(index, model): (usize, BlockedModel)| {
        let named = if index < MAX_EXPLAINED { MAX_UNFIT_NODES } else { 0 };
        let unfit_nodes = model.unfit_nodes.iter().take(named);
        let engine_obstacles = inputs.engine_obstacles.get(&model.model);

        let to_obstacle = |(id, why): (&NodeId, &UnfitReason)| {
            let reason = match engine_obstacles.and_then(|obstacles| obstacles.get(id)) {
                Some(EngineObstacle::Unfit(problem)) if *why == UnfitReason::UnfitEngine => {
                    format!("{why}: {problem}")
                }
                _ => why.to_string(),
            };
            NodeObstacle { node: id.0, reason }
        };

        v1::BlockedModel {
            summary: model.to_string(),
            model: model.model.id.to_string(),
            obstacles: unfit_nodes.map(to_obstacle).collect(),
            is_temporary: model.reason.is_temporary(),
        }
    };

    PlanResponse {
        moves: plan.moves.iter().map(ToString::to_string).collect(),
        blocked: blocked.into_iter().enumerate().map(describe).collect(),
        ..PlanResponse::default()
    }
}

/// Describes the rollouts that a change would start or continue.
fn forecasts(
    before: &ClusterState,
    after: &ClusterState,
    inputs: &PlacementInputs,
    reports: &NodeReports,
) -> Vec<String> {
    let changed = after.deployments().iter().filter(|(name, deployment)| {
        let Some(earlier) = before.deployment(name) else { return false };
        let promotes_canary = earlier.paused_at().is_some() && deployment.paused_at().is_none();

        deployment.rollout.is_some() && (earlier.version != deployment.version || promotes_canary)
    });

    let describe = |(name, _): (&ModelId, _)| {
        let shards = reports.iter().flat_map(|(_, received)| &received.report.replicas);
        let cold_starts = shards.filter(|shard| shard.model == *name && !shard.was_woken);
        Some(
            forecast(after, inputs, name, cold_starts.filter_map(|shard| shard.start_time).max())?
                .to_string(),
        )
    };
    changed.take(MAX_FORECASTS).filter_map(describe).collect()
}
