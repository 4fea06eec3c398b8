//! `DeploymentService`: turns the deployments of a request into one command, and reports their rollouts.

mod cache_proposals;
mod edit;
mod edit_request;
mod estimates;
mod resolve;
mod setup;
mod sources;
mod status;

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{ModelId, Recipe};
use helixflow_policy::health::ReplicaStatuses;
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, CommandRefusal};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::deployment_service_server::DeploymentService;
use helixflow_proto::v1::{
    AppliedDeployment, ApplyDeploymentsRequest, ApplyDeploymentsResponse, EditDeploymentRequest,
    ListDeploymentsRequest, ListDeploymentsResponse, ListRecipesRequest, ListRecipesResponse,
    RollBackDeploymentRequest, RollBackDeploymentResponse, SetRecipeRequest, SetRecipeResponse,
};
use helixflow_raft::Consistency;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use self::edit::Editor;
use self::edit_request::EditRequest;
use self::resolve::Resolver;
use super::writes::{check_outcome, context, refusal_status, validate, write_context};
use super::{LeaderPlan, freshness};
use crate::{models, power};

/// How often an edit is applied to a deployment that others keep changing.
const MAX_EDIT_ATTEMPTS: u32 = 8;

/// Serves admins.
pub(crate) struct Deployments {
    pub(crate) plan: LeaderPlan,
    pub(crate) models: models::Service,
    /// The age at which a node's report no longer counts.
    pub(crate) lease: Duration,
}

/// A resolved request.
struct Change {
    command: Command,
    deployments: Vec<AppliedDeployment>,
    dry_run: bool,
    /// The change of the power budgets that a dry run assumes.
    budgets: Option<Command>,
}

/// The result of writing a change.
enum Commit {
    Done(ApplyDeploymentsResponse),
    /// A deployment is no longer the one from which the change was made.
    Outdated(Status),
}

impl Deployments {
    /// Writes a change, or plans it for a dry run.
    async fn commit(
        &self,
        state: &ClusterState,
        change: Change,
        context: &CallContext,
    ) -> Result<Commit, Status> {
        let Change { command, deployments, dry_run, budgets } = change;
        let outcome = resolve::validate(state, &command)?;

        if dry_run {
            let plan = self.plan.plan_command(budgets, command, context).await?;
            return Ok(Commit::Done(ApplyDeploymentsResponse { deployments, plan: Some(plan) }));
        }

        if outcome != CommandOutcome::Unchanged {
            let written = self.plan.raft.propose(command, write_context(context)).await?;
            if let CommandOutcome::Refused { reason: reason @ CommandRefusal::DeploymentChanged { .. } } =
                &written.outcome
            {
                return Ok(Commit::Outdated(refusal_status(reason)));
            }
            check_outcome(written)?;
        }

        Ok(Commit::Done(ApplyDeploymentsResponse { deployments, plan: None }))
    }
}

/// Returns the parts of a recipe that have no effect, or probably none.
fn recipe_warnings(state: &ClusterState, recipe: &Recipe) -> Vec<String> {
    let gpus = state.nodes().values().flat_map(|node| &node.inventory.gpus);
    let products: Vec<&str> = gpus.map(|gpu| gpu.name.as_str()).collect();

    [recipe.mistakes(), recipe.doubts(&products)].concat()
}

#[tonic::async_trait]
impl DeploymentService for Deployments {
    async fn apply_deployments(
        &self,
        request: Request<ApplyDeploymentsRequest>,
    ) -> Result<Response<ApplyDeploymentsResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let raft = &self.plan.raft;
        let request = request.into_inner();
        let state = raft.read(Consistency::Confirmed, write_context(&context)).await?.state;
        let dry_run = request.dry_run;
        let budgets = &request.assumed_power_budgets;
        let budgets = (!budgets.is_empty()).then(|| power::set_budgets(budgets)).transpose()?;

        let resolver = Resolver {
            models: &self.models,
            context: &context,
            update_revision: request.update_revision,
            update_recipe: request.update_recipe,
            update_image: false,
            skips_engine_check: request.skip_engine_check,
            proposes_caches: request.propose_caches,
        };

        let skips_checks = request.skip_quick_checks;
        let (mut command, deployments) = Box::pin(resolver.resolve(&state, request)).await?;
        if let Command::ApplyDeployments { changes, .. } = &mut command {
            for change in changes.values_mut() {
                change.options.skips_checks = skips_checks;
            }
        }

        let change = Change { command, deployments, dry_run, budgets };

        match self.commit(&state, change, &context).await? {
            Commit::Done(response) => Ok(Response::new(response)),
            Commit::Outdated(refusal) => Err(refusal),
        }
    }

    async fn edit_deployment(
        &self,
        request: Request<EditDeploymentRequest>,
    ) -> Result<Response<ApplyDeploymentsResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let request = EditRequest::read(request.into_inner())?;
        let mut attempts = 0;

        // The edit is applied anew to a deployment that somebody has changed meanwhile, so that neither change is lost.
        loop {
            let state = self.plan.raft.read(Consistency::Confirmed, write_context(&context)).await?.state;
            let editor = Editor { state: &state, models: &self.models, context: &context, request: &request };

            let (command, deployments) = Box::pin(editor.resolve()).await?;
            let change = Change { command, deployments, dry_run: request.dry_run, budgets: None };
            attempts += 1;

            match self.commit(&state, change, &context).await? {
                Commit::Done(response) => return Ok(Response::new(response)),
                Commit::Outdated(refusal) if attempts == MAX_EDIT_ATTEMPTS => return Err(refusal),
                Commit::Outdated(_) => {}
            }
        }
    }

    async fn list_deployments(
        &self,
        request: Request<ListDeploymentsRequest>,
    ) -> Result<Response<ListDeploymentsResponse>, Status> {
        let context = context(&request)?;
        let consistency = freshness::consistency(request.get_ref().consistency, Consistency::Confirmed)?;
        let state = self.plan.raft.read(consistency, context.clone()).await?.state;

        // During an election nobody knows what blocks a deployment, but the rest is still true.
        let obstacles = self.plan.obstacles(&context).await.unwrap_or_default();

        let reports = Arc::clone(&self.plan.reports.borrow());
        let timed = reports.timed(Instant::now());
        let statuses = ReplicaStatuses::derive(&state, reports.observations(&timed, self.lease));

        let sources = status::Sources {
            state: &state,
            reports: &reports,
            statuses: &statuses,
            shortfalls: &obstacles.shortfalls,
        };
        Ok(Response::new(ListDeploymentsResponse { deployments: sources.deployments() }))
    }

    async fn roll_back_deployment(
        &self,
        request: Request<RollBackDeploymentRequest>,
    ) -> Result<Response<RollBackDeploymentResponse>, Status> {
        let context = context(&request)?;
        let raft = &self.plan.raft;
        let name = ModelId::new(request.into_inner().name)
            .map_err(|error| invalid_argument("name", error.to_string()))?;
        let state = raft.read(Consistency::Confirmed, context.clone()).await?.state;
        if state.adapters().contains_key(&name) {
            return Err(status(
                Reason::Refused,
                format!("{name} is an adapter, which has one version: add its earlier revision again"),
            ));
        }

        let unknown = || {
            status(
                Reason::UnknownModel,
                format!("{name} is not served: `helixflow model list` shows the models"),
            )
        };
        let deployment = state.deployment(&name).ok_or_else(unknown)?;

        let none =
            || status(Reason::Refused, CommandRefusal::NoPreviousVersion { name: name.clone() }.to_string());
        let version = deployment.previous.ok_or_else(none)?.version;
        let command = Command::RollBack { name, expected: deployment.changed, reason: None };
        validate(&mut ClusterState::clone(&state), command.clone())?;
        check_outcome(raft.propose(command, context).await?)?;
        Ok(Response::new(RollBackDeploymentResponse { version }))
    }

    async fn set_recipe(
        &self,
        request: Request<SetRecipeRequest>,
    ) -> Result<Response<SetRecipeResponse>, Status> {
        let context = write_context(CallContext::of(&request)?);
        let raft = &self.plan.raft;
        let SetRecipeRequest { name, recipe } = request.into_inner();
        let recipe = recipe.map(Recipe::from);
        if let Some(Err(problem)) = recipe.as_ref().map(|recipe| recipe.check(&name)) {
            return Err(invalid_argument("recipe", problem));
        }

        let state = raft.read(Consistency::Confirmed, context.clone()).await?.state;
        let has_changed = state.recipes().get(&name) != recipe.as_ref();
        let warnings = recipe.as_ref().map(|recipe| recipe_warnings(&state, recipe)).unwrap_or_default();

        if has_changed {
            // A recipe that an earlier release has stored may be set again as it is.
            if let Some(mistake) = recipe.iter().flat_map(Recipe::mistakes).next() {
                return Err(invalid_argument("recipe", mistake));
            }

            check_outcome(raft.propose(Command::SetRecipe { name, recipe }, context).await?)?;
        }

        Ok(Response::new(SetRecipeResponse { has_changed, warnings }))
    }

    async fn list_recipes(
        &self,
        request: Request<ListRecipesRequest>,
    ) -> Result<Response<ListRecipesResponse>, Status> {
        let state = self.plan.raft.read(Consistency::Confirmed, context(&request)?).await?.state;
        let mut response = ListRecipesResponse::default();

        for (name, recipe) in state.recipes() {
            let warnings = recipe_warnings(&state, &recipe).into_iter();
            response.warnings.extend(warnings.map(|warning| format!("recipe {name}: {warning}")));
            response.recipes.insert(name, recipe.into());
        }

        Ok(Response::new(response))
    }
}
