//! Chooses the engine, the GPUs and the context length of a model that is about to be added.

use std::collections::BTreeSet;

use helixflow_model::{
    Bytes, GpuRequest, InspectedModel, ModelId, ModelSource, ModelSpec, NodeLabels, Region,
};

use crate::placement::{
    PlacementInputs, ShortfallReason, gpu_memory_limit, longest_context, longest_context_within,
};
use crate::state::{ClusterState, ModelKey, NodeHealth, VersionSettings};

/// What the user has chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelChoices {
    /// The model's id, in place of its own names.
    pub id: Option<ModelId>,
    /// The name of an attached engine.
    pub engine: Option<String>,
    /// The maximum context length.
    pub context: Option<u32>,
    /// The GPUs of each replica.
    pub gpus: Option<GpuRequest>,
    /// The number of replicas.
    pub replicas: u32,
    /// The regions in which it may run; any if empty.
    pub regions: BTreeSet<Region>,
    /// The labels that its nodes must have.
    pub node_selector: NodeLabels,
    /// Whether the model's other versions will be removed.
    pub replaces_versions: bool,
}

impl ModelChoices {
    /// Returns where the model may run.
    pub fn placement(&self) -> VersionSettings {
        VersionSettings {
            regions: self.regions.clone(),
            node_selector: self.node_selector.clone(),
            ..Default::default()
        }
    }
}

/// The attached engine that some nodes would use for the model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineOffer {
    /// Its name.
    pub name: String,
    /// Why it cannot run the model.
    pub refusal: Option<String>,
    /// Whether the refusal concerns an engine argument.
    pub refuses_arguments: bool,
    /// The memory of the GPUs that one replica gets, if the node starts the engine.
    pub memory: Option<Bytes>,
}

/// A model that can be added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelSetup {
    /// The model.
    pub spec: ModelSpec,
    /// What the user should know about the choices.
    pub notes: Vec<String>,
}

/// Returns the model as the cluster will run it, or why no engine can. `offers` are the answers of the nodes.
pub fn set_up(
    state: &ClusterState,
    model: &InspectedModel,
    choices: &ModelChoices,
    offers: &[EngineOffer],
) -> Result<ModelSetup, String> {
    let mut model = model.clone();
    if let Some(id) = choices.id.clone() {
        (model.spec.id, model.spec.aliases) = (id, BTreeSet::new());
    }
    let id = model.spec.id.clone();
    model.spec.aliases.retain(|alias| state.resolve_model(alias).is_none_or(|owner| *owner == id));
    model.spec.replicas = choices.replicas;
    let mut notes = std::mem::take(&mut model.notes);
    let (spec, engine) = choose_engine(&model, choices.engine.as_deref(), offers, &mut notes)?;
    let pinned = |spec: ModelSpec| {
        let spec = choices.gpus.into_iter().fold(spec, ModelSpec::with_gpus);
        engine.into_iter().try_fold(spec, ModelSpec::with_engine).map_err(|error| error.to_string())
    };
    let context = match choices.context {
        Some(context) => Some(context),
        None => {
            let limits = offers.iter().filter(|offer| offer.refusal.is_none()).map(|offer| offer.memory);
            let limit = limits.collect::<Option<Vec<Bytes>>>().and_then(|limits| limits.into_iter().max());
            let spec = pinned(spec.clone())?;
            // Nodes whose GPUs placement does not assign name their engine's limit themselves.
            let limit =
                gpu_memory_limit(state, &spec, &choices.placement()).or(limit.filter(|_| engine.is_some()));
            fit_context(state, &spec, choices, limit, &mut notes)
        }
    };
    let mut spec = pinned(spec.within_context(context))?;
    keep_known_commit(state, &mut spec);
    Ok(ModelSetup { spec, notes })
}

/// Returns the model for its engine, and the name of the attached engine that it must require.
fn choose_engine<'a>(
    model: &InspectedModel,
    named: Option<&'a str>,
    offers: &'a [EngineOffer],
    notes: &mut Vec<String>,
) -> Result<(ModelSpec, Option<&'a str>), String> {
    let accepted = offers.iter().find(|offer| offer.refusal.is_none());
    let refusal = offers.iter().find_map(|offer| offer.refusal.clone());
    match (named, accepted) {
        (Some(_), _) if model.spec.quantization.is_some() => {
            Err("--quantize is for the built-in engine; omit it or --engine".to_owned())
        }
        (Some(name), None) => refusal.map_or_else(|| Ok((model.spec.clone(), Some(name))), Err),
        (Some(name), Some(_)) => Ok((model.spec.clone(), Some(name))),
        // It needs the same memory on every engine, so each node may use its own.
        (None, Some(_)) if model.built_in == Ok(None) => Ok((model.spec.clone(), None)),
        (None, Some(offer)) => {
            notes.push(format!("the engine {} will run it", offer.name));
            Ok((model.spec.clone(), Some(&offer.name)))
        }
        (None, None) => {
            let with_refusal =
                |error: String| refusal.iter().fold(error, |error, refusal| format!("{error}\n{refusal}"));
            Ok((model.for_built_in().map_err(with_refusal)?, None))
        }
    }
}

/// Returns the longest context that fits. A model that fits nowhere keeps its own, since nodes may join later. One that waits for
/// GPUs gets the longest that those will hold.
fn fit_context(
    state: &ClusterState,
    spec: &ModelSpec,
    choices: &ModelChoices,
    limit: Option<Bytes>,
    notes: &mut Vec<String>,
) -> Option<u32> {
    let live = state.nodes().iter().filter(|(_, node)| node.health == NodeHealth::Live).map(|(id, _)| *id);
    let (observed, own) =
        (PlacementInputs { live: live.collect(), ..PlacementInputs::default() }, spec.context);
    let fit = longest_context(state, &observed, spec, &choices.placement(), choices.replaces_versions, limit);
    let context = match fit {
        Ok(context) => context,
        Err(why) => {
            let unless =
                if why.reason.is_scarcity() { ", unless other replicas move or give way" } else { "" };
            notes.push(format!("no replica can be placed now{unless}: {why}"));
            let waits_for_gpus =
                matches!(why.reason, ShortfallReason::NoFreeGpus { .. } | ShortfallReason::GpusUnknown);
            longest_context_within(spec, limit.filter(|_| waits_for_gpus)?)?
        }
    };
    if context < own {
        notes.push(format!(
            "its context is {context} tokens instead of {own}, the longest that fits into memory; --context sets another"
        ));
    }
    Some(context)
}

/// A later commit with the same files, such as an edit of the README, is the same version.
fn keep_known_commit(state: &ClusterState, spec: &mut ModelSpec) {
    let is_on_hub = |spec: &ModelSpec| matches!(spec.sources[..], [ModelSource::Hf { .. }]);
    let known = state.models().get(&ModelKey::of(spec)).filter(|known| known.sha256 == spec.sha256);
    if let Some(known) = known.filter(|known| is_on_hub(known) && is_on_hub(spec)) {
        spec.sources.clone_from(&known.sources);
    }
}
