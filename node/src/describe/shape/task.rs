//! Tells what a model computes from its configuration, and refuses models of other kinds.

use std::collections::BTreeMap;

use helixflow_model::ModelTask;
use serde_json::Value;

use super::ShapeError;
use super::config::{Config, read_json};

/// Returns the task as vLLM chooses it.
pub(super) fn read(config: &Config, files: &BTreeMap<String, Vec<u8>>) -> Result<ModelTask, ShapeError> {
    if config.has_any(&["num_mel_bins"]) && config.class.ends_with("ForConditionalGeneration") {
        return Ok(ModelTask::Transcribe);
    }
    if let Some(kind) = unsupported_kind(config) {
        return Err(ShapeError::Unsupported(kind));
    }
    if config.class.ends_with("ForSequenceClassification") {
        return Ok(ModelTask::Rerank);
    }

    // Many embedding models keep the class of the causal model that they were trained from.
    let modules = read_json(files, "modules.json")?.unwrap_or_default();
    let is_pooling = |module: &Value| module["type"].as_str().is_some_and(|name| name.ends_with("Pooling"));
    if modules.as_array().is_some_and(|modules| modules.iter().any(is_pooling)) {
        return Ok(ModelTask::Embed);
    }

    // A class such as `Qwen3Model` has no output layer, unless its own code says otherwise.
    let is_bare = config.class.ends_with("Model") && !config.has_any(&["auto_map/AutoModelForCausalLM"]);
    let embeds = !is_generative(config) && (is_bare || is_encoder(config));
    Ok(if embeds { ModelTask::Embed } else { ModelTask::Generate })
}

/// Whether attention is bidirectional, so that there is nothing to cache.
pub(super) fn is_encoder(config: &Config) -> bool {
    config.class.ends_with("ForMaskedLM")
        || config.model_type().contains("bert") && config.flag("is_decoder") != Some(true)
        || config.model_type() == "mpnet"
        || config.has_any(&["type_vocab_size"])
        || config.flag("is_causal") == Some(false)
        || config.flag("use_bidirectional_attention") == Some(true)
}

fn is_generative(config: &Config) -> bool {
    ["ForCausalLM", "ForConditionalGeneration", "LMHead", "Chat", "Omni"]
        .iter()
        .any(|part| config.class.contains(part))
}

/// Multimodal language models pass, since only the keys of their language model are looked at.
fn unsupported_kind(config: &Config) -> Option<&'static str> {
    if config.class.ends_with("ForCausalLM") {
        None
    } else if config.has_any(&["_diffusers_version"]) {
        Some("a diffusion model")
    } else if config.has_any(&["num_mel_bins", "conv_stride", "sampling_rate"]) {
        Some("an audio model without a text decoder")
    } else if config.model_type().ends_with("_text_model") {
        Some("a model that matches texts with images or sounds, such as CLIP")
    } else if config.has_any(&["image_size", "patch_size", "num_channels"])
        && !config.has_any(&["vocab_size"])
    {
        Some("a vision model")
    } else if config.flag("is_encoder_decoder") == Some(true) {
        Some("an encoder-decoder model")
    } else {
        None
    }
}
