//! Checks a deployment against the cluster, and finds or names the model version that its template stands for.

use std::collections::BTreeSet;

use helixflow_model::{
    DeploymentSpec, Epoch, InvalidSetting, ModelId, ModelSource, ModelSpec, ReplicaTemplate, VersionCheck,
};

use crate::model_setup::ModelChoices;
use crate::state::{
    ChangeOptions, ClusterState, DeploymentChange, ModelKey, TargetVersion, is_same_model,
    replicas_after_change,
};

/// The most names that an error lists.
const MAX_LISTED: usize = 32;

/// Refuses an engine, a region or a label that nothing in the cluster has, because it is probably mistyped.
pub fn check_names(state: &ClusterState, template: &ReplicaTemplate) -> Result<(), InvalidSetting> {
    let nodes = || state.nodes().values();
    let engines = nodes().flat_map(|node| &node.gpus).flat_map(|gpu| gpu.engines()).map(str::to_owned);
    check_known("engine", "no node has the engine", template.engine.iter().cloned(), engines)?;

    let regions = nodes()
        .map(|node| &node.region)
        .chain(state.coordinators().values().map(|coordinator| &coordinator.region));
    let wanted = template.regions.iter().map(ToString::to_string);
    check_known(
        "regions",
        "no node or coordinator is in the region",
        wanted,
        regions.map(ToString::to_string),
    )?;

    let label = |(key, value): (&String, &String)| format!("{key}={value}");
    let labels = nodes().flat_map(|node| &node.inventory.labels).map(label);
    check_known("node_selector", "no node has the label", template.node_selector.iter().map(label), labels)
}

/// Refuses to turn an adapter into a whole model or the reverse, since its requests would fail until the new one has started.
pub fn check_kind(state: &ClusterState, name: &ModelId, is_adapter: bool) -> Result<(), InvalidSetting> {
    let now = match state.adapters().get(name) {
        Some(known) if !is_adapter => {
            format!("an adapter of {}, and cannot become a whole model", known.base)
        }
        None if is_adapter && state.deployment(name).is_some() => {
            "a whole model, and cannot become an adapter".to_owned()
        }
        _ => return Ok(()),
    };

    let advice = format!("run `helixflow model remove {name}` first, or use another name");
    Err(InvalidSetting::new("model", format!("{name} is {now}: {advice}")))
}

/// Returns the change that gives a deployment these settings and this version. Autoscaling keeps its numbers of replicas.
pub fn change_to(
    state: &ClusterState,
    name: &ModelId,
    mut spec: DeploymentSpec,
    version: TargetVersion,
) -> DeploymentChange {
    let known = state.deployment(name);
    spec.replicas = replicas_after_change(known.as_ref(), &spec, version.name());
    spec.prefill = spec.prefill.after(known.as_ref().map(|deployment| deployment.spec.prefill));

    let expected = known
        .as_ref()
        .map(|deployment| deployment.changed)
        .or(state.adapters().get(name).map(|adapter| adapter.changed));
    let implied = known.filter(|deployment| deployment.changed == Epoch(0));
    let expected_implied = implied.map(|deployment| (deployment.version, deployment.spec.replicas));

    let options = ChangeOptions { expected_implied, ..ChangeOptions::default() };
    DeploymentChange { expected: expected.unwrap_or_default(), spec, version, options }
}

/// Returns the check that nodes are to make of their engines for the version of a change; `None` if that stays as it is.
///
/// `classes` are the `architectures` of a new version.
pub fn engine_check(
    state: &ClusterState,
    name: &ModelId,
    version: &TargetVersion,
    classes: Vec<String>,
    skips_objections: bool,
) -> Option<VersionCheck> {
    let key = ModelKey { id: name.clone(), version: version.name().to_owned() };

    // An admin may accept the objections to a version later, and a further change does not take that back.
    if state.models().contains_key(&key) {
        let present = state.version_settings(&key).engine_check.clone().filter(|_| skips_objections)?;
        return Some(VersionCheck { skips_objections, ..present });
    }

    let is_attached =
        matches!(version, TargetVersion::Described { spec, .. } if spec.requires.engine().is_some());
    is_attached.then(|| VersionCheck::new(classes, skips_objections))
}

fn check_known(
    key: &'static str,
    problem: &str,
    mut wanted: impl Iterator<Item = String>,
    known: impl Iterator<Item = String>,
) -> Result<(), InvalidSetting> {
    let known: BTreeSet<String> = known.collect();
    let Some(unknown) = wanted.find(|name| !known.contains(name)) else { return Ok(()) };

    let advice = if known.is_empty() {
        "the cluster has none, so add it to the configuration of a node first".to_owned()
    } else {
        format!("use one of {}", known.into_iter().take(MAX_LISTED).collect::<Vec<_>>().join(", "))
    };
    Err(InvalidSetting::new(key, format!("{problem} {unknown:?}: {advice}")))
}

/// Returns the current or previous version of a deployment if it was made from this template.
pub fn version_of<'a>(
    state: &'a ClusterState,
    name: &ModelId,
    template: &ReplicaTemplate,
) -> Option<&'a ModelSpec> {
    let deployment = state.deployment(name)?;
    let previous = deployment.previous.map(|previous| (previous.template, previous.version));
    let (_, version) = [(deployment.spec.template, deployment.version)]
        .into_iter()
        .chain(previous)
        .find(|(earlier_template, _)| earlier_template == template)?;
    state.models().get(&ModelKey { id: name.clone(), version })
}

/// Returns the version that a deployment runs, unless the template names other weights: a changed flag must not change them.
pub fn version_with_files<'a>(
    state: &'a ClusterState,
    name: &ModelId,
    template: &ReplicaTemplate,
) -> Option<&'a ModelSpec> {
    let deployment =
        state.deployment(name).filter(|deployment| deployment.spec.template.model == template.model)?;
    state.models().get(&ModelKey { id: name.clone(), version: deployment.version })
}

/// Returns the commit of [`version_with_files`], if that is from the hub.
pub fn pinned_commit(state: &ClusterState, name: &ModelId, template: &ReplicaTemplate) -> Option<String> {
    match version_with_files(state, name, template)?.sources.first()? {
        ModelSource::Hf { revision, .. } => Some(revision.clone()),
        _ => None,
    }
}

/// Returns the template's image with the digest that the deployment has for it. A changed flag must not move a tag on, and a return to the
/// previous image must not need its registry.
pub fn pinned_image(state: &ClusterState, name: &ModelId, template: &ReplicaTemplate) -> Option<String> {
    if let Some(version) = version_of(state, name, template) {
        return version.launch.image.clone();
    }

    let deployment = state.deployment(name)?;
    let previous = deployment.previous.map(|previous| (previous.template, previous.version));
    let (_, version) = [(deployment.spec.template, deployment.version)]
        .into_iter()
        .chain(previous)
        .find(|(earlier_template, _)| earlier_template.launch.image == template.launch.image)?;

    state.models().get(&ModelKey { id: name.clone(), version })?.launch.image.clone()
}

/// Returns what the setup of a model needs of a template. A model that is deployed under its own id keeps its aliases.
pub fn choices(name: &ModelId, own_id: &ModelId, template: &ReplicaTemplate, replicas: u32) -> ModelChoices {
    ModelChoices {
        id: (name != own_id).then(|| name.clone()),
        engine: template.engine.clone(),
        context: template.context,
        gpus: template.gpus,
        parallelism: template.parallelism,
        replicas,
        regions: template.regions.clone(),
        node_selector: template.node_selector.clone(),
        replaces_versions: true,
        skips_engine_check: false,
    }
}

/// Gives a described model the name of an equal version, or else an unused one. Names show the weights, the context, the GPUs and
/// the engine, so versions that differ in anything else get a number.
pub fn name_version(state: &ClusterState, spec: &ModelSpec, template: &ReplicaTemplate) -> ModelSpec {
    let versions = state.versions(&spec.id);
    let is_on_hub = |spec: &ModelSpec| matches!(spec.sources[..], [ModelSource::Hf { .. }]);
    let as_known = |(key, stored): &(&ModelKey, &ModelSpec)| {
        // A later commit with the same files is the same version.
        let sources =
            if is_on_hub(stored) && is_on_hub(spec) { &stored.sources } else { &spec.sources }.clone();
        let same =
            ModelSpec { version: stored.version.clone(), replicas: stored.replicas, sources, ..spec.clone() };
        (is_same_model(stored, &same) && state.version_settings(key).has_placement_of(template))
            .then_some(same)
    };

    let new_version = || ModelSpec { version: unused_name(state, spec), ..spec.clone() };
    versions.iter().find_map(as_known).unwrap_or_else(new_version)
}

fn unused_name(state: &ClusterState, spec: &ModelSpec) -> String {
    let versions = state.versions(&spec.id);

    let names: Vec<String> = if state.recovery().is_some() {
        // The earlier incarnation may have given the plain name to other settings. Only an engine that still runs can tell.
        let running = state.unknown_replicas().iter();
        let running =
            running.filter(|replica| replica.spec.id == spec.id && replica.difference(spec).is_none());
        let numbers = (state.first_epoch().0..).take(versions.len() + 1);

        let numbered = numbers.map(|number| format!("{}-r{number}", spec.version));
        running.map(|replica| replica.spec.version.clone()).chain(numbered).collect()
    } else {
        let numbered = (2..=versions.len() + 1).map(|number| format!("{}-r{number}", spec.version));
        std::iter::once(spec.version.clone()).chain(numbered).collect()
    };

    names.into_iter().find(|name| versions.iter().all(|(key, _)| key.version != *name)).unwrap_or_default()
}
