//! `DeploymentService`: turns the deployments of a request into one command, and reports their rollouts.

mod cache_proposals;
mod resolve;
mod setup;
mod status;

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{ModelId, Recipe};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, CommandRefusal};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::deployment_service_server::DeploymentService;
use helixflow_proto::v1::{
    ApplyDeploymentsRequest, ApplyDeploymentsResponse, ListDeploymentsRequest, ListDeploymentsResponse,
    ListRecipesRequest, ListRecipesResponse, RollBackDeploymentRequest, RollBackDeploymentResponse,
    SetRecipeRequest, SetRecipeResponse,
};
use helixflow_raft::Consistency;
use tonic::{Request, Response, Status};

use self::resolve::Resolver;
use super::writes::{check_outcome, context, validate, write_context};
use super::{LeaderPlan, freshness};
use crate::{models, power};

/// Serves admins.
pub(crate) struct Deployments {
    pub(crate) plan: LeaderPlan,
    pub(crate) models: models::Service,
    /// The age at which a node's report no longer counts.
    pub(crate) lease: Duration,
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
            skips_engine_check: request.skip_engine_check,
            proposes_caches: request.propose_caches,
        };

        let (command, deployments) = resolver.resolve(&state, request).await?;
        let outcome = resolve::validate(&state, &command)?;
        let plan = if dry_run {
            Some(self.plan.plan_command(budgets, command.clone(), &context).await?)
        } else {
            None
        };

        if !dry_run && outcome != CommandOutcome::Unchanged {
            check_outcome(raft.propose(command, write_context(&context)).await?)?;
        }

        Ok(Response::new(ApplyDeploymentsResponse { deployments, plan }))
    }

    async fn list_deployments(
        &self,
        request: Request<ListDeploymentsRequest>,
    ) -> Result<Response<ListDeploymentsResponse>, Status> {
        let context = context(&request)?;
        let consistency = freshness::consistency(request.get_ref().consistency, Consistency::Confirmed)?;
        let state = self.plan.raft.read(consistency, context.clone()).await?.state;

        // During an election nobody knows what blocks a deployment, but the rest is still true.
        let shortfalls = self.plan.shortfalls(&context).await.unwrap_or_default();
        let reports = Arc::clone(&self.plan.reports.borrow());
        let sources =
            status::Sources { state: &state, reports: &reports, shortfalls: &shortfalls, lease: self.lease };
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
        if has_changed {
            check_outcome(raft.propose(Command::SetRecipe { name, recipe }, context).await?)?;
        }

        Ok(Response::new(SetRecipeResponse { has_changed }))
    }

    async fn list_recipes(
        &self,
        request: Request<ListRecipesRequest>,
    ) -> Result<Response<ListRecipesResponse>, Status> {
        let state = self.plan.raft.read(Consistency::Confirmed, context(&request)?).await?.state;
        let recipes = state.recipes().into_iter().map(|(name, recipe)| (name, recipe.into())).collect();
        Ok(Response::new(ListRecipesResponse { recipes }))
    }
}
