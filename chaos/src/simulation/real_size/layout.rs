//! The machines of a small team, and the models that fill them. Each machine has a coordinator and a node with its number.

use helixflow_client::{Client, ClientError};
use helixflow_model::ReplicaShape;
use helixflow_proto::convert::{model_from_wire, model_to_wire};
use helixflow_proto::v1::{
    AddModelRequest, ApplyDeploymentsRequest, Deployment, InspectedModel, LocalModel, ModelSpec,
};

use crate::experiment::Experiment;
use crate::simulation::cluster::model;
use crate::simulation::gpus::ENGINE;
use crate::simulation::schedule;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    OneMachine,
    ThreeMachines,
    /// Machines 1 and 3 are at one site, and machine 2 is at the other.
    TwoSites,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Models {
    /// Each machine has a model, and no two have the same priority.
    Full,
    /// The same with one idle machine.
    Spare,
    /// A group takes two machines, and a less important model the third.
    Group,
}

/// A model with one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct SiteModel {
    pub(super) name: &'static str,
    pub(super) priority: i32,
    pub(super) machines: u32,
}

const CODER: SiteModel = SiteModel { name: "coder", priority: 0, machines: 1 };
const CHAT: SiteModel = SiteModel { name: "chat", priority: -1, machines: 1 };
const DRAFT: SiteModel = SiteModel { name: "draft", priority: -2, machines: 1 };

impl Layout {
    pub(super) const fn machines(self) -> u64 {
        if matches!(self, Self::OneMachine) { 1 } else { 3 }
    }

    pub(super) fn site_of(self, machine: u64) -> u64 {
        u64::from(self == Self::TwoSites && machine == 2)
    }

    /// Returns the models of a seed. The GPUs are usually all taken.
    pub(super) fn models(self, seed: u64) -> Models {
        match seed % 4 {
            _ if self == Self::OneMachine => Models::Full,
            0 => Models::Spare,
            1 => Models::Group,
            _ => Models::Full,
        }
    }

    /// Returns the cluster without any replica.
    pub(super) fn experiment(self) -> Experiment {
        let mut experiment = schedule::draw(1, 0.0);
        experiment.cluster.regions.truncate(if self == Self::TwoSites { 2 } else { 1 });
        experiment.cluster.coordinators = self.machines() as u16;
        experiment.cluster.nodes = self.machines() as u16;
        experiment.cluster.replicas = 0;
        experiment
    }
}

impl Models {
    /// Returns the models, the most important first.
    pub(super) fn list(self, layout: Layout) -> Vec<SiteModel> {
        match self {
            _ if layout == Layout::OneMachine => vec![CODER],
            Self::Full => vec![CODER, CHAT, DRAFT],
            Self::Spare => vec![CODER, CHAT],
            Self::Group => vec![SiteModel { machines: 2, ..CODER }, CHAT],
        }
    }
}

impl SiteModel {
    pub(super) async fn deploy(self, admin: &Client) -> Result<(), ClientError> {
        let name = self.name.to_owned();
        let spec = ModelSpec { id: name.clone(), ..model(1) };
        if self.machines > 1 {
            return self.add_group(spec, admin).await;
        }

        let deployment = Deployment {
            name: name.clone(),
            model: format!("/models/{name}.gguf"),
            replicas: Some(1),
            priority: self.priority,
            ..Default::default()
        };
        let versions = vec![InspectedModel { model: Some(spec), ..Default::default() }];
        let request = ApplyDeploymentsRequest {
            deployments: vec![deployment],
            local_models: vec![LocalModel { name, versions, chunks: Vec::new() }],
            ..Default::default()
        };

        admin.apply_deployments(request).await.map(drop)
    }

    /// The simulated nodes cannot describe their engine, so a group is added as a version. That has the default priority.
    async fn add_group(self, mut spec: ModelSpec, admin: &Client) -> Result<(), ClientError> {
        let nodes = self.machines;
        spec.memory_bytes *= u64::from(nodes);

        let spec = model_from_wire(Some(spec), None).unwrap().with_engine(ENGINE).unwrap();
        let shape = ReplicaShape { nodes, tensor: 1, pipeline: nodes, data: 1 };
        let (model, details) = model_to_wire(spec.with_parallelism(shape));

        admin
            .add_version(AddModelRequest { model: Some(model), details, ..Default::default() })
            .await
            .map(drop)
    }
}
