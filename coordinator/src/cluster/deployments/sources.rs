//! Has nodes look at what a deployment names: the files of its model, and its image.

use helixflow_model::{
    DeploymentSpec, ImageName, InspectedModel, InvalidSetting, ModelId, Quantization, ReplicaTemplate,
};
use helixflow_policy::deployment_setup::{
    check_names, choices, pinned_commit, pinned_image, version_with_files,
};
use helixflow_policy::state::{ClusterState, Node};
use helixflow_proto::convert::model_to_wire;
use helixflow_proto::error::awaits_pull;
use helixflow_proto::v1::{InspectModelRequest, PrepareImageRequest};
use tonic::Status;

use super::resolve::{Resolver, in_model, invalid};

impl Resolver<'_> {
    /// Describes the model of a deployment. Files that it has already are read on a node, and not on the hub.
    pub(super) async fn inspect(
        &self,
        state: &ClusterState,
        name: &ModelId,
        spec: &DeploymentSpec,
    ) -> Result<InspectedModel, Status> {
        let template = &spec.template;
        let known = version_with_files(state, name, template).filter(|_| !self.update_revision);
        let (known_model, known_details) = known.cloned().map(model_to_wire).unzip();

        let request = InspectModelRequest {
            name: template.model.clone(),
            quantization: template.quantize.map_or("", Quantization::as_str).to_owned(),
            commit: known.and_then(|_| pinned_commit(state, name, template)).unwrap_or_default(),
            known: known_model,
            known_details: known_details.flatten(),
        };

        // An adapter is read where its base may run.
        let base = spec.base.as_ref().and_then(|base| state.deployments().get(base));
        let template = base.map_or(template, |base| &base.spec.template);
        let mut nodes =
            self.models.live_nodes(state, &choices(name, name, template, spec.replicas).placement());
        if known.is_some() {
            nodes.sort_by_key(|node| !runs_model(state, node, name));
        }

        self.models.inspect(&nodes, request, self.context).await.map_err(|error| in_model(name, &error))
    }

    /// Returns the image of a template with its digest. A node pulls one that the deployment does not have yet.
    pub(super) async fn pin_image(
        &self,
        state: &ClusterState,
        name: &ModelId,
        template: &ReplicaTemplate,
    ) -> Result<Option<String>, Status> {
        let Some((image, engine)) = template.launch.image.clone().zip(template.engine.clone()) else {
            return Ok(None);
        };
        let refuse = |problem: String| invalid(name.as_str(), &InvalidSetting::new("image", problem));

        if let Some(pinned) = pinned_image(state, name, template).filter(|_| !self.update_image) {
            return Ok(Some(pinned));
        }

        check_names(state, template).map_err(|error| invalid(name.as_str(), &error))?;
        let placement = choices(name, name, template, 1).placement();
        let request = PrepareImageRequest { engine, image: image.clone() };

        let prepared = self.models.prepare_image(state, &placement, request, self.context).await;
        let prepared = prepared
            .map_err(|error| if awaits_pull(&error) { error } else { refuse(error.message().to_owned()) })?;
        if !prepared.objection.is_empty() && !self.skips_engine_check {
            return Err(refuse(format!("{}\nTo try it anyway, use --skip-engine-check", prepared.objection)));
        }

        Ok(Some(ImageName::pin(&image, &prepared.digest)))
    }
}

fn runs_model(state: &ClusterState, node: &Node, name: &ModelId) -> bool {
    let replicas = state.replicas().values().filter(|replica| replica.model.id == *name);
    let mut hosts =
        replicas.flat_map(|replica| &replica.shards).filter_map(|shard| state.nodes().get(&shard.node));

    hosts.any(|host| host.uuid == node.uuid)
}
