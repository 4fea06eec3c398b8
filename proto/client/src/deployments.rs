//! Deployments and their rollouts.

use std::collections::BTreeMap;

use helixflow_proto::v1::deployment_service_client::DeploymentServiceClient;
use helixflow_proto::v1::{
    ApplyDeploymentsRequest, ApplyDeploymentsResponse, DeploymentStatus, EditDeploymentRequest, EditKind,
    ListDeploymentsRequest, ListRecipesRequest, ListRecipesResponse, Recipe, RollBackDeploymentRequest,
    SetRecipeRequest, SetRecipeResponse,
};

use crate::retry::CallKind;
use crate::{Client, ClientError};

impl Client {
    /// Creates or replaces deployments, all of them or none. The leader rolls them out afterwards.
    pub async fn apply_deployments(
        &self,
        request: ApplyDeploymentsRequest,
    ) -> Result<ApplyDeploymentsResponse, ClientError> {
        let call =
            async |channel, request| DeploymentServiceClient::new(channel).apply_deployments(request).await;
        // Applying the same deployments again changes nothing, so a repetition is as safe as that of a numbered write.
        Ok(self.call(request, CallKind::NumberedWrite, call).await?.0)
    }

    /// Creates or changes one deployment, which keeps the settings that the request does not name.
    pub async fn edit_deployment(
        &self,
        request: EditDeploymentRequest,
    ) -> Result<ApplyDeploymentsResponse, ClientError> {
        let call =
            async |channel, request| DeploymentServiceClient::new(channel).edit_deployment(request).await;

        // An edit sets values, so a repetition is harmless, unless it expects a state that it has changed itself.
        let has_condition = request.kind() == EditKind::Create || !request.expected_version.is_empty();
        let kind = if has_condition { CallKind::UnnumberedWrite } else { CallKind::NumberedWrite };
        Ok(self.call(request, kind, call).await?.0)
    }

    /// Returns every served model as a deployment, with the progress of its rollout.
    pub async fn deployments(&self) -> Result<Vec<DeploymentStatus>, ClientError> {
        let call =
            async |channel, request| DeploymentServiceClient::new(channel).list_deployments(request).await;
        Ok(self.call(ListDeploymentsRequest::default(), CallKind::ReadOnly, call).await?.0.deployments)
    }

    /// Returns the recipes that admins have added, by their names.
    pub async fn recipes(&self) -> Result<BTreeMap<String, Recipe>, ClientError> {
        Ok(self.recipes_with_warnings().await?.recipes)
    }

    /// Returns the added recipes, and the parts of them that probably have no effect.
    pub async fn recipes_with_warnings(&self) -> Result<ListRecipesResponse, ClientError> {
        let call = async |channel, request| DeploymentServiceClient::new(channel).list_recipes(request).await;
        Ok(self.call(ListRecipesRequest {}, CallKind::ReadOnly, call).await?.0)
    }

    /// Adds or replaces a recipe, or removes it with `None`. Returns whether that changed anything.
    pub async fn set_recipe(&self, name: &str, recipe: Option<Recipe>) -> Result<bool, ClientError> {
        Ok(self.set_recipe_with_warnings(name, recipe).await?.has_changed)
    }

    /// Sets a recipe like [`Self::set_recipe`], and also returns the parts of it that probably have no effect.
    pub async fn set_recipe_with_warnings(
        &self,
        name: &str,
        recipe: Option<Recipe>,
    ) -> Result<SetRecipeResponse, ClientError> {
        let call = async |channel, request| DeploymentServiceClient::new(channel).set_recipe(request).await;
        let request = SetRecipeRequest { name: name.to_owned(), recipe };
        // Setting the same recipe again changes nothing.
        Ok(self.call(request, CallKind::NumberedWrite, call).await?.0)
    }

    /// Starts a rollout to the previous version of a deployment, and returns that version.
    pub async fn roll_back(&self, name: &str) -> Result<String, ClientError> {
        let call = async |channel, request| {
            DeploymentServiceClient::new(channel).roll_back_deployment(request).await
        };
        Ok(self
            .call(RollBackDeploymentRequest { name: name.to_owned() }, CallKind::UnnumberedWrite, call)
            .await?
            .0
            .version)
    }
}
