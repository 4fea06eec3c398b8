//! Checks that a version of a base model can serve an adapter. An engine applies an adapter to any model of the same shape, and
//! answers nonsense.

use helixflow_model::{AdapterTraits, LoraLimits, ModelId, ModelSource, ModelSpec, ModelTask};

use crate::state::{ClusterState, ModelKey};

/// Words in which the names of a model's mirrors and quantized copies differ.
const COPY_WORDS: [&str; 18] = [
    "4bit", "8bit", "awq", "bf16", "bnb", "dynamic", "fp16", "fp8", "gptq", "hf", "int4", "int8", "meta",
    "mxfp4", "nvfp4", "unsloth", "w4a16", "w8a8",
];

/// Checks an adapter against the version that its base is to run.
pub fn check_base(state: &ClusterState, base: &ModelId, adapter: &AdapterTraits) -> Result<(), String> {
    let version = state.deployment(base).and_then(|deployment| {
        state.models().get(&ModelKey { id: base.clone(), version: deployment.version })
    });

    let unknown =
        || format!("{base} is not served as a base model: deploy it, and use its name and not an alias");

    // A model from the hub keeps the name of its first repository through a rollout, so that name proves nothing.
    let is_on_hub = |(_, spec): &(_, &ModelSpec)| matches!(spec.sources[..], [ModelSource::Hf { .. }]);
    let id = Some(base).filter(|_| !state.versions(base).iter().any(is_on_hub));
    check(state, version.ok_or_else(unknown)?, id, adapter)
}

/// Checks an adapter against one version, for routing. The base's name counts here, so adapters that release 0.1.4 accepted keep running.
pub fn check_version(state: &ClusterState, base: &ModelSpec, adapter: &AdapterTraits) -> Result<(), String> {
    check(state, base, Some(&base.id), adapter)
}

fn check(
    state: &ClusterState,
    base: &ModelSpec,
    name: Option<&ModelId>,
    adapter: &AdapterTraits,
) -> Result<(), String> {
    let id = &base.id;
    let AdapterTraits { rank, trained_on, layers } = adapter;
    let enough = LoraLimits::RANKS.into_iter().find(|limit| limit >= rank).unwrap_or(*rank);
    Err(match base.launch.lora {
        _ if base.task() != ModelTask::Generate => {
            format!("{id} does not generate text: choose another base")
        }
        None => format!(
            "{id} takes no adapters: run it on vLLM or SGLang, with `lora: {{max_rank: {enough}}}` or --max-lora-rank {enough}"
        ),
        Some(LoraLimits { max_rank, .. }) if *rank > max_rank => format!(
            "its rank is {rank}, and {id} allows {max_rank}: raise that model's lora.max_rank to {enough}"
        ),
        _ if *layers > base.layers => format!(
            "it changes {layers} layers, and {id} has {}: choose the base that it was trained on",
            base.layers
        ),
        _ if !is_trained_on(state, base, name, trained_on) => {
            format!(
                "it was trained on {trained_on}, and the weights of {id} have another name: choose another base, or if the weights are the same, add that name to the aliases of {id}"
            )
        }
        _ => return Ok(()),
    })
}

fn is_trained_on(state: &ClusterState, base: &ModelSpec, id: Option<&ModelId>, name: &str) -> bool {
    let sources = base.sources.iter().filter_map(|source| match source {
        ModelSource::Hf { repo: place, .. } | ModelSource::Path(place) => Some(place.as_str()),
        ModelSource::Pypi { .. } | ModelSource::Store(_) => None,
    });

    let aliases = state
        .deployments()
        .get(&base.id)
        .into_iter()
        .flat_map(|deployment| &deployment.spec.aliases)
        .map(String::as_str);

    name.is_empty()
        || sources
            .chain(aliases)
            .chain(id.map(ModelId::as_str))
            .any(|base_name| base_name == name || words(base_name).eq(words(name)))
}

fn words(name: &str) -> impl Iterator<Item = String> {
    let last = name.rsplit('/').next().unwrap_or(name);
    last.split(['-', '_']).map(str::to_lowercase).filter(|word| !COPY_WORDS.contains(&word.as_str()))
}
