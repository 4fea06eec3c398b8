//! Chooses the engine, the GPUs and the context length of a model that is about to be added.

use std::collections::BTreeSet;

use helixflow_model::{
    Bytes, DeviceKind, GpuRequest, GpuSizing, InspectedModel, InvalidSetting, ModelId, ModelSource,
    ModelSpec, ModelTask, NodeLabels, ParallelismRequest, Region, ReplicaShape, VersionRecipe,
};

use crate::engine_check::{EngineAdvice, weigh};
use crate::placement::{
    LONG_CONVERSATION, MemoryEstimate, PlacementInputs, ShortfallReason, choose_parallelism,
    gpu_memory_limit, longest_context, longest_context_within, memory_estimates, placeable_replicas,
};
use crate::state::{ClusterState, ModelKey, NodeHealth, VersionSettings};

/// The number and the length of the conversations for which a replica gets GPUs, if the fleet has enough.
const AMPLE_ROOM: (u32, u32) = (4, LONG_CONVERSATION);
/// The same if more of the requested replicas then fit.
const LEAST_ROOM: (u32, u32) = (1, 32_768);

/// The choices of the user.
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
    /// The parallel sizes of each replica.
    pub parallelism: ParallelismRequest,
    /// The number of replicas.
    pub replicas: u32,
    /// The regions in which it may run; any if empty.
    pub regions: BTreeSet<Region>,
    /// The labels that its nodes must have.
    pub node_selector: NodeLabels,
    /// Whether the model's other versions will be removed.
    pub replaces_versions: bool,
    /// Whether the model is accepted although all engines are expected to fail on it.
    pub skips_engine_check: bool,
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
    /// The model's memory on each GPU, if the node knows how the engine uses it.
    pub sizing: Option<GpuSizing>,
    /// The recipe for the model.
    pub recipe: Option<VersionRecipe>,
    /// The node's findings on the model and the engine.
    pub advice: EngineAdvice,
}

/// A model that can be added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelSetup {
    /// The model.
    pub spec: ModelSpec,
    /// Notes on the choices, for the user.
    pub notes: Vec<String>,
}

/// Returns the model as the cluster will run it, or why no engine can. `offers` are the answers of the nodes.
pub fn set_up(
    state: &ClusterState,
    model: &InspectedModel,
    choices: &ModelChoices,
    offers: &[EngineOffer],
) -> Result<ModelSetup, InvalidSetting> {
    model.check_is_whole().map_err(|problem| InvalidSetting::new("model", problem))?;
    let mut model = model.clone();
    if let Some(id) = choices.id.clone() {
        model.spec.id = id;
        model.spec.aliases = BTreeSet::new();
    }

    let id = model.spec.id.clone();
    model.spec.aliases.retain(|alias| state.resolve_model(alias).is_none_or(|owner| *owner == id));
    model.spec.replicas = choices.replicas;

    let mut notes = std::mem::take(&mut model.notes);
    let key = if choices.engine.is_some() { "engine" } else { "model" };
    let offers = &weigh(offers, choices.skips_engine_check, &mut notes)?;
    let (mut spec, engine) =
        choose_engine(&model, choices.engine.as_deref(), offers, &mut notes).map_err(|problem| {
            let has_arguments =
                choices.engine.is_some() && offers.first().is_some_and(|offer| offer.refuses_arguments);
            InvalidSetting::new(if has_arguments { "engine_args" } else { key }, problem)
        })?;

    if engine.is_none() && lacks_cpu_node(state, &spec, choices) {
        return Err(InvalidSetting::new(key, model.refusal_on_gpus()));
    }

    check_gpus(choices, offers).map_err(|problem| InvalidSetting::new("gpus", problem))?;

    let on_engine = |spec: ModelSpec| {
        let spec = choices.gpus.into_iter().fold(spec, ModelSpec::with_gpus);
        engine
            .into_iter()
            .try_fold(spec, ModelSpec::with_engine)
            .map_err(|error| InvalidSetting::new(key, error.to_string()))
    };

    adopt_offer(&mut spec, choices, offers.iter().filter(|offer| Some(offer.name.as_str()) == engine));

    let sizes = choose_parallelism(
        state,
        &on_engine(spec.clone())?,
        &choices.placement(),
        choices.parallelism,
        choices.context,
    )?;
    notes.extend(sizes.and_then(group_note));

    let pinned = |spec: ModelSpec| on_engine(sizes.into_iter().fold(spec, ModelSpec::with_parallelism));
    if spec.sizing.is_some() {
        spec.sizing = choose_room(state, &pinned(spec.clone())?, choices);
    }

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

    notes.extend(room_note(state, &spec, choices));
    notes.extend(
        cpu_note(state, &spec, choices)
            .filter(|_| offers.iter().all(|offer| offer.refusal.is_some()) && engine.is_none()),
    );

    Ok(ModelSetup { spec, notes })
}

/// Gives a model the sizing and the recipe from the offers of the engine that it requires.
fn adopt_offer<'a>(
    spec: &mut ModelSpec,
    choices: &ModelChoices,
    mut offers: impl Iterator<Item = &'a EngineOffer> + Clone,
) {
    spec.recipe = offers.clone().find_map(|offer| offer.recipe.clone()).map(Box::new);
    if let Some(mut sizing) = offers.find_map(|offer| offer.sizing.clone()) {
        // A context that the user has set is a promise to clients.
        sizing.fits_context &= choices.context.is_none();
        apply_sizing(spec, sizing);
    }
}

fn group_note(sizes: ReplicaShape) -> Option<String> {
    let ReplicaShape { nodes, tensor, pipeline, data } = sizes;
    (nodes > 1).then(|| {
        format!(
            "each replica runs on {nodes} nodes with {} GPUs each: tensor-parallel size {tensor}, pipeline-parallel size {pipeline}, \
             data-parallel size {data}",
            sizes.gpus_per_node()
        )
    })
}

/// Returns whether the model needs a CPU, and the built-in engine uses GPUs on all of its nodes. Lost nodes count, since they may return.
fn lacks_cpu_node(state: &ClusterState, spec: &ModelSpec, choices: &ModelChoices) -> bool {
    let settings = choices.placement();
    let mut nodes = state.nodes().values().filter(|node| settings.selects(node)).peekable();
    spec.effective_profile().needs_cpu
        && nodes.peek().is_some()
        && nodes.all(|node| node.inventory.built_in_uses_gpus)
}

/// Checks that the nodes can hold the shape of a version's prefill replicas, and that it suits that of the decode replicas.
pub fn check_pool_shape(
    state: &ClusterState,
    version: &ModelSpec,
    choices: &ModelChoices,
) -> Result<(), InvalidSetting> {
    let decode = version.shape();
    let Some(shape) = version.launch.prefill.as_ref().and_then(|options| options.shape(decode)) else {
        return Ok(());
    };

    let problem =
        match choose_parallelism(state, version, &choices.placement(), shape.into(), Some(version.context)) {
            _ if !shape.is_valid() => {
                format!("{shape} does not divide evenly among its nodes: set tensor_parallel_size and nodes")
            }
            Err(error) => error.to_string(),
            _ if !shape.tensor.max(decode.tensor).is_multiple_of(shape.tensor.min(decode.tensor)) => {
                format!(
                    "tensor_parallel_size: use a multiple or a divisor of the decode replicas' {}",
                    decode.tensor
                )
            }
            _ => return Ok(()),
        };
    Err(InvalidSetting::new("prefill", problem))
}

/// Checks the GPUs and the arguments of a prefill pool by the nodes' offers for it.
pub fn check_pool(choices: &ModelChoices, offers: &[EngineOffer]) -> Result<(), InvalidSetting> {
    match offers.iter().min_by_key(|offer| offer.refusal.is_some()) {
        Some(EngineOffer { refusal: Some(problem), refuses_arguments, .. }) => Err(InvalidSetting::new(
            if *refuses_arguments { "prefill.engine_args" } else { "prefill" },
            problem,
        )),
        _ => check_gpus(choices, offers).map_err(|problem| InvalidSetting::new("prefill.gpus", problem)),
    }
}

/// Refuses a number of GPUs that the engine would refuse, after the download.
fn check_gpus(choices: &ModelChoices, offers: &[EngineOffer]) -> Result<(), String> {
    let offer = offers.iter().find(|offer| offer.refusal.is_none());
    let Some((EngineOffer { name, sizing: Some(sizing), .. }, gpus)) = offer.zip(choices.gpus) else {
        return Ok(());
    };
    if sizing.split(gpus.count()).is_some() {
        return Ok(());
    }

    let counts: Vec<String> = sizing.splits.iter().map(|split| split.gpus.to_string()).collect();
    Err(format!(
        "the engine {name} cannot divide the heads and the weights of this model evenly between {gpus} GPUs: use one of {}",
        counts.join(", ")
    ))
}

/// Placement also compares a model's memory with that of the whole node, so that must shrink with the engine's flags too.
fn apply_sizing(spec: &mut ModelSpec, sizing: GpuSizing) {
    if let Some(profile) = &mut spec.profile
        && let Some(split) = sizing.splits.first()
    {
        let sum = |each: Bytes| Bytes(each.0.saturating_mul(split.gpus.into()));
        profile.weights = profile.weights.min(sum(split.weights));
        profile.kv.per_token = profile.kv.per_token.min(sum(split.kv.per_token));
        profile.kv.per_window_token = profile.kv.per_window_token.min(sum(split.kv.per_window_token));
        spec.memory = profile.memory(spec.context);
    }

    spec.sizing = Some(sizing);
}

/// Returns the sizing with ample room, unless that leaves fewer of the requested replicas a place.
fn choose_room(state: &ClusterState, spec: &ModelSpec, choices: &ModelChoices) -> Option<GpuSizing> {
    let observed = all_live(state);
    let settings = choices.placement();
    let with_room = |(conversations, conversation_tokens)| {
        let sizing =
            spec.sizing.clone().map(|sizing| GpuSizing { conversations, conversation_tokens, ..sizing });
        let spec = ModelSpec { sizing: sizing.clone(), ..spec.clone() };
        let longest = || longest_context_within(&spec, gpu_memory_limit(state, &spec, &settings)?);
        let trial = spec.clone().within_context(choices.context.or_else(longest));
        (placeable_replicas(state, &observed, &trial, &settings, choices.replaces_versions), sizing)
    };

    let ample = with_room(AMPLE_ROOM);
    let least = with_room(LEAST_ROOM);
    if least.0 > ample.0 { least.1 } else { ample.1 }
}

/// Warns of a KV cache that holds few long conversations, or not even the context that the user has set.
fn room_note(state: &ClusterState, spec: &ModelSpec, choices: &ModelChoices) -> Option<String> {
    let wanted = AMPLE_ROOM.0.min(spec.sizing.as_ref()?.sequences);
    let advice = "more GPUs for each replica, a quantized model or the engine argument --kv-cache-dtype=fp8";
    let estimates = memory_estimates(state, spec, &choices.placement());
    let Some(worst) = estimates.into_iter().min_by_key(|estimate| estimate.conversations) else {
        return choices.context.map(|_| {
            format!("no node's GPUs hold it with {} tokens: use a shorter --context, {advice}", spec.context)
        });
    };

    let MemoryEstimate { gpu, gpus, conversations, conversation_tokens, .. } = worst;
    (gpus > 0 && conversations < wanted).then(|| {
        format!(
            "on {gpus} × {gpu}, its KV cache holds only {conversations} of {wanted} conversations of {conversation_tokens} tokens, so long \
             requests will queue: use {advice}"
        )
    })
}

/// Warns of machines whose GPUs would stay idle while the built-in engine computes on their CPUs.
fn cpu_note(state: &ClusterState, spec: &ModelSpec, choices: &ModelChoices) -> Option<String> {
    let settings = choices.placement();
    let nodes =
        state.nodes().values().filter(|node| node.health == NodeHealth::Live && settings.selects(node));
    let idle = nodes.map(|node| &node.inventory).find(|inventory| {
        !inventory.built_in_uses_gpus
            && inventory.gpus.iter().any(|gpu| gpu.traits.kind != DeviceKind::Simulated)
    })?;

    let engine = if spec.has_safetensors() { "vllm" } else { "llama-server" };
    (spec.task() == ModelTask::Generate).then(|| {
        format!(
            "it will compute on the CPU of {}, although that machine has GPUs: add the engine {engine} to the node, or choose a model \
             that its engines can read",
            idle.host
        )
    })
}

fn all_live(state: &ClusterState) -> PlacementInputs {
    let live = state.nodes().iter().filter(|(_, node)| node.health == NodeHealth::Live).map(|(id, _)| *id);
    PlacementInputs { live: live.collect(), ..PlacementInputs::default() }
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
    let observed = all_live(state);
    let own = spec.context;
    let fit = longest_context(state, &observed, spec, &choices.placement(), choices.replaces_versions, limit);
    let context = match fit {
        Ok(context) => context,
        Err(why) => {
            let unless =
                if why.reason.is_scarcity() { ", unless other replicas move or give way" } else { "" };
            notes.push(format!("no replica can be placed now{unless}: {why}"));

            let waits_for_gpus = matches!(
                why.reason,
                ShortfallReason::NoFreeGpus { .. }
                    | ShortfallReason::GpusUnknown
                    | ShortfallReason::TooFewNodes { .. }
            );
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
    let known = state.models().get(&ModelKey::of(spec)).filter(|stored| stored.sha256 == spec.sha256);

    // Trust is given to one commit.
    let is_free = spec.launch.trust_remote_code.is_none();
    if let Some(known) = known.filter(|stored| is_on_hub(stored) && is_on_hub(spec) && is_free) {
        spec.sources.clone_from(&known.sources);
    }
}

/// Gives a described model the memory and the recipe of the served version with its name, so that adding it again changes nothing.
pub fn keep_known_settings(state: &ClusterState, spec: &mut ModelSpec) {
    let Some(known) = state.models().get(&ModelKey::of(spec)).filter(|stored| stored.sha256 == spec.sha256)
    else {
        return;
    };

    spec.recipe.clone_from(&known.recipe);
    if known.sizing != spec.sizing {
        spec.profile = known.profile;
        spec.memory = known.memory;
        spec.sizing = known.sizing.clone();
    }
}
