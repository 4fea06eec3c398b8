//! Builders for deployments.

use std::collections::BTreeSet;

use helixflow_model::{
    Autoscaling, Bytes, DeploymentSpec, Epoch, KvCacheOptions, LaunchOptions, ModelSpec, ParallelismRequest,
    ReplicaShape, ReplicaTemplate,
};
use helixflow_policy::state::{
    ChangeOptions, ClusterState, Command, CommandOutcome, DeploymentChange, TargetVersion,
};

use crate::support::{apply, model, spec};

/// Settings whose template names the version. One named `pair…` is a group with one GPU on each of two nodes, and one named `split…` has a
/// prefill pool. One named `image…` has an image.
pub(crate) fn settings(version: &str, replicas: u32, gpus: u32) -> DeploymentSpec {
    let is_pair = version.starts_with("pair");
    let template = ReplicaTemplate {
        model: version.to_owned(),
        engine: (is_pair || version.starts_with("split") || version.starts_with("image"))
            .then(|| "vllm".to_owned()),
        launch: LaunchOptions {
            image: version.starts_with("image").then(|| format!("vllm/vllm-openai:{version}")),
            prefill: version.starts_with("split").then(Default::default),
            kv_cache: (version == "split2")
                .then_some(KvCacheOptions { host: None, disk: Some(Bytes(1 << 40)) }),
            ..Default::default()
        },
        gpus: gpus.to_string().parse().ok().filter(|_| !is_pair),
        parallelism: ParallelismRequest { nodes: is_pair.then_some(2), ..Default::default() },
        ..Default::default()
    };
    DeploymentSpec { template, replicas, ..Default::default() }
}

pub(crate) fn change(state: &ClusterState, name: &str, settings: DeploymentSpec) -> DeploymentChange {
    let version = ModelSpec {
        gpus: settings.template.gpus,
        launch: settings.template.launch.clone(),
        ..spec(name, 1, 0)
    };

    let sizes = settings.template.parallelism.nodes.map(|nodes| ReplicaShape {
        nodes,
        tensor: 1,
        pipeline: nodes,
        data: 1,
    });
    let version = ModelSpec {
        version: settings.template.model.clone(),
        ..sizes.into_iter().fold(version, ModelSpec::with_parallelism)
    };

    DeploymentChange {
        options: Default::default(),
        expected: state.deployment(&model(name)).map_or(Epoch(0), |deployment| deployment.changed),
        spec: settings,
        version: TargetVersion::Described { spec: Box::new(version), chunks: Vec::new() },
    }
}

pub(crate) fn deploy(state: &mut ClusterState, name: &str, settings: DeploymentSpec) -> CommandOutcome {
    let changes = [(model(name), change(state, name, settings))].into();
    apply(state, Command::ApplyDeployments { changes, remove: BTreeSet::new() })
}

/// Applies the settings that a deployment has, with options for its rollout.
pub(crate) fn steer(state: &mut ClusterState, name: &str, options: ChangeOptions) -> CommandOutcome {
    let deployment = state.deployment(&model(name)).unwrap();
    let version = TargetVersion::Known(deployment.version);

    let change = DeploymentChange { expected: deployment.changed, spec: deployment.spec, version, options };
    apply(
        state,
        Command::ApplyDeployments { changes: [(model(name), change)].into(), remove: BTreeSet::new() },
    )
}

pub(crate) fn autoscaled(min: u32, max: u32, gpus: u32) -> DeploymentSpec {
    DeploymentSpec {
        autoscaling: Some(Autoscaling { min, max, ..Default::default() }),
        ..settings("1", 1, gpus)
    }
}
