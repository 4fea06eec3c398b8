//! The hyperparameters of a model that generates, from its `config.json`. Missing keys have the defaults of transformers.

use std::f64::consts::TAU;

use serde_json::{Value, json};

use super::SafetensorsError;
use super::config::Settings;
use crate::compute::hyperparameters::{Attention, MAX_CONTEXT, MAX_LAYERS, MAX_SIZE, head_step};
use crate::compute::rotation::{Rotation, Scaling};
use crate::compute::{Architecture, Hyperparameters};
use crate::kernels::BLOCK;

/// The names of the two kinds of layers.
const GLOBAL: &str = "full_attention";
const LOCAL: &str = "sliding_attention";

/// Returns the settings of the language model, with every key that is read.
pub(super) fn text_settings(config: &Settings) -> Settings {
    let model_type = config.text("model_type");
    let own = match model_type {
        "llama" => json!({ "intermediate_size": 11_008, "max_position_embeddings": 2048 }),
        "mistral" => json!({ "intermediate_size": 14_336, "num_key_value_heads": 8 }),
        "qwen2" => json!({ "num_key_value_heads": 32, "max_position_embeddings": 32_768 }),
        "qwen3" => json!({ "num_key_value_heads": 32, "max_position_embeddings": 32_768, "head_dim": 128 }),
        _ => json!({
            "hidden_size": 2304, "intermediate_size": 9216, "num_hidden_layers": 26, "num_attention_heads": 8,
            "num_key_value_heads": 4, "head_dim": 256, "query_pre_attn_scalar": 256, "sliding_window_pattern": 6,
            "rope_theta": 1e6, "rope_local_base_freq": 1e4, "hidden_activation": "gelu_pytorch_tanh",
            "tie_word_embeddings": true,
        }),
    };
    let shared = json!({
        "hidden_size": 4096, "intermediate_size": 22_016, "num_hidden_layers": 32, "num_attention_heads": 32,
        "max_position_embeddings": 131_072, "rms_norm_eps": 1e-6, "rope_theta": 1e4, "hidden_act": "silu",
        "sliding_window": 4096, "max_window_layers": 28,
    });
    let mut text =
        config.object("text_config").filter(|_| model_type == "gemma3").unwrap_or_else(|| config.clone());
    if let Some(values) = text.values.as_object_mut() {
        // The outer model owns the output layer.
        for key in ["model_type", "tie_word_embeddings"] {
            values.extend(config.get(key).map(|value| (key.to_owned(), value.clone())));
        }
    }
    text.with_defaults(own).with_defaults(shared)
}

/// Reads and validates the hyperparameters from the result of [`text_settings`].
pub(super) fn hyperparameters(
    text: &Settings,
    architecture: Architecture,
    vocab_size: usize,
) -> Result<Hyperparameters, SafetensorsError> {
    refuse_features(text, architecture)?;
    let (layers, hidden_size) = (text.size("num_hidden_layers", MAX_LAYERS)?, text.width("hidden_size")?);
    let heads = text.size("num_attention_heads", MAX_SIZE)?;
    let kv_heads = text.optional_size("num_key_value_heads", MAX_SIZE)?.unwrap_or(heads);
    text.require(heads.is_multiple_of(kv_heads), "num_key_value_heads", "a divisor of num_attention_heads")?;
    let head_dim = text.optional_size("head_dim", MAX_SIZE / heads)?.unwrap_or(hidden_size / heads);
    let (step, expected) = head_step(architecture);
    text.require(head_dim > 0 && head_dim.is_multiple_of(step), "head_dim", expected)?;
    text.require(
        (heads * head_dim).is_multiple_of(BLOCK),
        "head_dim",
        "a multiple of 32 for all heads together",
    )?;
    let is_gemma = architecture == Architecture::Gemma3;
    let query_size = if is_gemma { text.positive("query_pre_attn_scalar")? } else { head_dim as f32 };
    let is_local = local_layers(text, layers)?;
    Ok(Hyperparameters {
        architecture,
        num_hidden_layers: layers as u32,
        hidden_size,
        intermediate_size: text.width("intermediate_size")?,
        num_attention_heads: heads,
        num_key_value_heads: kv_heads,
        head_dim,
        context: text.size("max_position_embeddings", MAX_CONTEXT)?,
        vocab_size,
        epsilon: text.positive("rms_norm_eps")?,
        query_scale: 1.0 / query_size.sqrt(),
        attention: attention(text, is_gemma, is_local.contains(&true), head_dim / 2)?,
        is_local,
        rotates_halves: true,
    })
}

fn refuse_features(text: &Settings, architecture: Architecture) -> Result<(), SafetensorsError> {
    text.refuse(&[
        "quantization_config",
        "final_logit_softcapping",
        "attn_logit_softcapping",
        "use_bidirectional_attention",
    ])?;
    text.require(text.get("is_causal").is_none_or(|value| *value == true), "is_causal", "true")?;
    let (key, names) = match architecture {
        Architecture::Gemma3 => ("hidden_activation", ["gelu_pytorch_tanh", "gelu_new"]),
        _ => ("hidden_act", ["silu", "swish"]),
    };
    text.require(names.contains(&text.text(key)), key, names[0])
}

/// Returns for each layer whether it attends to a sliding window.
fn local_layers(text: &Settings, layers: usize) -> Result<Vec<bool>, SafetensorsError> {
    let (model_type, has_window) = (text.text("model_type"), text.get("sliding_window").is_some());
    let is_qwen = model_type.starts_with("qwen");
    if model_type == "llama" || !has_window || (is_qwen && !text.is_true("use_sliding_window")) {
        return Ok(vec![false; layers]);
    }
    if let Some(types) = text.get("layer_types") {
        let is_local = |kind: &Value| (*kind == LOCAL || *kind == GLOBAL).then(|| *kind == LOCAL);
        let types = types.as_array().filter(|types| types.len() == layers);
        let types = types.and_then(|types| types.iter().map(is_local).collect());
        return types.ok_or_else(|| {
            text.refusal("layer_types", "full_attention or sliding_attention for each layer")
        });
    }
    if is_qwen {
        let first = text.get("max_window_layers").and_then(Value::as_u64);
        let first = first.ok_or_else(|| text.refusal("max_window_layers", "an integer"))?;
        return Ok((0..layers as u64).map(|layer| layer >= first).collect());
    }
    if model_type == "mistral" {
        return Ok(vec![true; layers]);
    }
    let global_every = text.size("sliding_window_pattern", MAX_LAYERS)?;
    Ok((1..=layers).map(|number| !number.is_multiple_of(global_every)).collect())
}

/// Returns the attention of the global layers, and then that of the local ones if there are any.
fn attention(
    text: &Settings,
    is_gemma: bool,
    has_local: bool,
    pairs: usize,
) -> Result<Vec<Attention>, SafetensorsError> {
    let global = rotation(text, rope_settings(text, GLOBAL, true), "rope_theta", pairs)?;
    let mut attention = vec![Attention { window: None, rotation: global }];
    if has_local {
        // Gemma 3 scales the positions of its global layers only.
        let base = if is_gemma { "rope_local_base_freq" } else { "rope_theta" };
        let rotation = rotation(text, rope_settings(text, LOCAL, !is_gemma), base, pairs)?;
        attention.push(Attention { window: Some(text.size("sliding_window", MAX_CONTEXT)?), rotation });
    } else {
        text.require(
            !is_gemma || text.get("sliding_window").is_some(),
            "sliding_window",
            "a positive integer",
        )?;
    }
    Ok(attention)
}

/// Returns the RoPE settings of one kind of layers. transformers 4 writes `rope_scaling`. transformers 5 writes `rope_parameters`,
/// with an object for each kind if they differ. `takes_shared` says whether settings that name no kind apply.
fn rope_settings(text: &Settings, kind: &str, takes_shared: bool) -> Settings {
    let of_kind = |key| {
        let all = text.object(key)?;
        let is_nested = all.get(GLOBAL).or(all.get(LOCAL)).is_some();
        if is_nested { all.object(kind) } else { takes_shared.then_some(all) }
    };
    let (scaling, parameters) = (of_kind("rope_scaling"), of_kind("rope_parameters"));
    let mut rope = scaling.unwrap_or_else(|| Settings { file: text.file.clone(), values: json!({}) });
    if let Some(kind) = rope.get("type").cloned() {
        rope = rope.with_defaults(json!({ "rope_type": kind }));
    }
    rope.with_defaults(parameters.map(|parameters| parameters.values).unwrap_or_default())
}

/// `base` is the key in `text` of the base that applies if `rope` has none.
fn rotation(text: &Settings, rope: Settings, base: &str, pairs: usize) -> Result<Rotation, SafetensorsError> {
    let defaults = json!({
        "rope_type": rope.get("type").cloned().unwrap_or_else(|| "default".into()),
        "rope_theta": text.get(base),
        "partial_rotary_factor": text.get("partial_rotary_factor"),
        "original_max_position_embeddings": text.get("max_position_embeddings"),
    });
    let rope = rope.with_defaults(defaults);
    let is_whole = rope.get("partial_rotary_factor").is_none_or(|factor| *factor == 1.0);
    rope.require(is_whole, "partial_rotary_factor", "1")?;
    let base = rope.positive("rope_theta")?;
    let scaling = match rope.text("rope_type") {
        "default" => Scaling { linear: 1.0, factors: vec![1.0; pairs] },
        "linear" => Scaling { linear: rope.positive("factor")?, factors: vec![1.0; pairs] },
        "llama3" => Scaling { linear: 1.0, factors: llama3_factors(&rope, base, pairs)? },
        _ => return Err(rope.refusal("rope_type", "default, linear or llama3")),
    };
    Ok(Rotation::new(pairs, base, &scaling))
}

/// Returns the divisor of each pair's frequency: 1 for pairs that turn often within the original context, `factor` for those that
/// turn seldom, and an interpolation between them (`_compute_llama3_parameters` of transformers).
fn llama3_factors(rope: &Settings, base: f32, pairs: usize) -> Result<Vec<f32>, SafetensorsError> {
    let number = |key| rope.positive(key).map(f64::from);
    let (factor, context) = (number("factor")?, number("original_max_position_embeddings")?);
    let (low, high) = (number("low_freq_factor")?, number("high_freq_factor")?);
    rope.require(low < high, "high_freq_factor", "more than low_freq_factor")?;
    let divisor = |pair| {
        let turns = context * libm::pow(base.into(), -(pair as f64) / pairs as f64) / TAU;
        let unscaled = ((turns - low) / (high - low)).clamp(0.0, 1.0);
        (1.0 / ((1.0 - unscaled) / factor + unscaled)) as f32
    };
    Ok((0..pairs).map(divisor).collect())
}
