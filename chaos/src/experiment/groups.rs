//! Turns the replicas of an experiment's own cluster into groups.

use helixflow_client::{Client, ClientOptions};
use helixflow_model::ReplicaShape;
use helixflow_proto::convert::{model_from_wire, model_to_wire};
use helixflow_proto::v1::AddModelRequest;

use super::{ClusterDefinition, Testbed};
use crate::ChaosError;

/// Replaces each model by a version with a pipeline stage on each of several nodes, if the cluster is to have groups. The version requires the
/// attached engine with this name.
pub(crate) async fn form_groups(
    testbed: &impl Testbed,
    cluster: &ClusterDefinition,
    engine: Option<&str>,
) -> Result<(), ChaosError> {
    let nodes = u32::from(cluster.nodes_per_replica);
    if nodes == 1 {
        return Ok(());
    }

    let coordinators = testbed.members().iter().filter(|member| member.raft.is_some());
    let endpoints: Vec<String> = coordinators.map(|member| member.grpc.clone()).collect();
    let client = Client::new(testbed.env(), &endpoints, ClientOptions::default())?;
    let invalid = |error: &dyn std::error::Error| {
        ChaosError::Experiment(format!("the model cannot run in groups: {error}"))
    };

    for served in client.confirmed_status().await?.models {
        let mut spec = model_from_wire(served.model, served.details).map_err(|error| invalid(&error))?;
        client.remove_model(spec.id.as_str(), &spec.version).await?;
        if let Some(engine) = engine.filter(|_| spec.requires.engine().is_none()) {
            spec = spec.with_engine(engine).map_err(|error| invalid(&error))?;
        }

        let (model, details) =
            model_to_wire(spec.with_parallelism(ReplicaShape { nodes, tensor: 1, pipeline: nodes, data: 1 }));
        let request = AddModelRequest { model: Some(model), details, ..AddModelRequest::default() };
        Box::pin(client.add_version(request)).await?;
    }

    Ok(())
}
