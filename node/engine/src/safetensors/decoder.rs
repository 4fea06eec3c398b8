//! The hyperparameters of a model that generates, from its `config.json`: the keys that families share.

use std::f64::consts::TAU;

use serde_json::{Value, json};

use super::SafetensorsError;
use super::config::Settings;
use crate::compute::Hyperparameters;
use crate::compute::hyperparameters::{
    Activation, Attention, Experts, MAX_CONTEXT, MAX_EXPERTS, MAX_LAYERS, MAX_SIZE, head_step,
};
use crate::compute::rotation::{Rotation, Scaling};
use crate::families::{Family, ModelType};
use crate::kernels::BLOCK;

/// The names of the two kinds of layers.
pub(crate) const GLOBAL: &str = "full_attention";
pub(crate) const LOCAL: &str = "sliding_attention";

/// Reads and validates the hyperparameters from the result of [`ModelType::settings`].
pub(super) fn hyperparameters(
    text: &Settings,
    family: &'static Family,
    model_type: &ModelType,
    vocab_size: usize,
) -> Result<Hyperparameters, SafetensorsError> {
    refuse_features(text, family.activation)?;
    let layers = text.size("num_hidden_layers", MAX_LAYERS)?;
    let hidden_size = text.width("hidden_size")?;
    let heads = text.size("num_attention_heads", MAX_SIZE)?;
    let kv_heads = text.optional_size("num_key_value_heads", MAX_SIZE)?.unwrap_or(heads);
    text.require(heads.is_multiple_of(kv_heads), "num_key_value_heads", "a divisor of num_attention_heads")?;

    let head_dim = text.optional_size("head_dim", MAX_SIZE / heads)?.unwrap_or(hidden_size / heads);
    let (step, expected) = head_step(family);
    text.require(head_dim > 0 && head_dim.is_multiple_of(step), "head_dim", expected)?;
    text.require(
        (heads * head_dim).is_multiple_of(BLOCK),
        "head_dim",
        "a multiple of 32 for all heads together",
    )?;

    let mut hyper = Hyperparameters {
        family,
        num_hidden_layers: layers as u32,
        hidden_size,
        intermediate_size: text.width("intermediate_size")?,
        num_attention_heads: heads,
        num_key_value_heads: kv_heads,
        head_dim,
        context: text.size("max_position_embeddings", MAX_CONTEXT)?,
        vocab_size,
        epsilon: text.positive("rms_norm_eps")?,
        query_scale: 1.0 / (head_dim as f32).sqrt(),
        embedding_scale: 1.0,
        logit_scale: 1.0,
        experts: None,
        attention: vec![Attention { window: None, rotation: (model_type.rope)(text, head_dim)? }],
        layer_attention: vec![0; layers],
        rotates_halves: true,
        factor_tensors: &[],
    };
    (model_type.read)(text, &mut hyper)?;
    Ok(hyper)
}

fn refuse_features(text: &Settings, activation: Activation) -> Result<(), SafetensorsError> {
    text.refuse(&[
        "quantization_config",
        "final_logit_softcapping",
        "attn_logit_softcapping",
        "use_bidirectional_attention",
    ])?;

    text.require(text.get("is_causal").is_none_or(|value| *value == true), "is_causal", "true")?;
    let key = if text.values.get("hidden_activation").is_some() { "hidden_activation" } else { "hidden_act" };
    let names = match activation {
        Activation::Silu => ["silu", "swish"],
        Activation::Gelu => ["gelu_pytorch_tanh", "gelu_new"],
    };
    text.require(names.contains(&text.text(key)), key, names[0])
}

/// Reads the number of experts from this key, and the number that a token uses.
pub(crate) fn experts(text: &Settings, key: &str) -> Result<Experts, SafetensorsError> {
    let count = text.size(key, MAX_EXPERTS)?;
    Ok(Experts { count, active: text.size("num_experts_per_tok", count)? })
}

/// Returns for each layer whether it attends to a sliding window. `usual` decides unless `layer_types` does.
pub(crate) fn local_layers(
    text: &Settings,
    hyper: &Hyperparameters,
    usual: impl Fn(usize) -> Result<bool, SafetensorsError>,
) -> Result<Vec<bool>, SafetensorsError> {
    let layers = hyper.layer_attention.len();
    let expected = "full_attention or sliding_attention for each layer";
    let is_local = |kind: &Value| (*kind == LOCAL || *kind == GLOBAL).then(|| *kind == LOCAL);
    text.list("layer_types", layers, is_local, expected)?.map_or_else(|| (0..layers).map(usual).collect(), Ok)
}

/// Gives the [`local_layers`] their window, if the model has one.
pub(crate) fn read_window(
    text: &Settings,
    hyper: &mut Hyperparameters,
    usual: impl Fn(usize) -> Result<bool, SafetensorsError>,
) -> Result<(), SafetensorsError> {
    if text.get("sliding_window").is_none() {
        return Ok(());
    }

    let is_local = local_layers(text, hyper, usual)?;
    if is_local.contains(&true) {
        let window = Some(text.size("sliding_window", MAX_CONTEXT)?);
        let rotation = rotation(&rope_settings(text, LOCAL, true, "rope_theta"), hyper.head_dim)?;
        hyper.set_attention(Attention { window, rotation }, |layer| is_local[layer]);
    }

    Ok(())
}

/// Reads the RoPE of most families, for the layers without a window.
pub(crate) fn rope(text: &Settings, head_dim: usize) -> Result<Rotation, SafetensorsError> {
    rotation(&rope_settings(text, GLOBAL, true, "rope_theta"), head_dim)
}

/// Returns the RoPE settings of one kind of layers. transformers 4 writes `rope_scaling`. transformers 5 writes `rope_parameters`,
/// with an object for each kind if they differ. `takes_shared` says whether settings that name no kind apply, and `base` is the key in
/// `text` of the base that applies if they have none.
pub(crate) fn rope_settings(text: &Settings, kind: &str, takes_shared: bool, base: &str) -> Settings {
    let of_kind = |key| {
        let all = text.object(key)?;
        let is_nested = all.get(GLOBAL).or(all.get(LOCAL)).is_some();
        if is_nested { all.object(kind) } else { takes_shared.then_some(all) }
    };

    let scaling = of_kind("rope_scaling");
    let parameters = of_kind("rope_parameters");
    let mut rope = scaling.unwrap_or_else(|| Settings { file: text.file.clone(), values: json!({}) });
    if let Some(kind) = rope.get("type").cloned() {
        rope = rope.with_defaults(json!({ "rope_type": kind }));
    }

    let rope = rope.with_defaults(parameters.map(|parameters| parameters.values).unwrap_or_default());
    let defaults = json!({
        "rope_type": rope.get("type").cloned().unwrap_or_else(|| "default".into()),
        "rope_theta": text.get(base),
        "partial_rotary_factor": text.get("partial_rotary_factor"),
        "original_max_position_embeddings": text.get("max_position_embeddings"),
    });
    rope.with_defaults(defaults)
}

/// Reads a rotation of whole heads from [`rope_settings`].
pub(crate) fn rotation(rope: &Settings, head_dim: usize) -> Result<Rotation, SafetensorsError> {
    let pairs = head_dim / 2;
    let is_whole = rope.get("partial_rotary_factor").is_none_or(|factor| *factor == 1.0);
    rope.require(is_whole, "partial_rotary_factor", "1")?;

    let base = rope.positive("rope_theta")?;
    let scaling = match rope.text("rope_type") {
        "default" => Scaling::none(pairs),
        "linear" => Scaling { linear: rope.positive("factor")?, ..Scaling::none(pairs) },
        "llama3" => Scaling { linear: 1.0, factors: llama3_factors(rope, base, pairs)? },
        _ => return Err(rope.refusal("rope_type", "default, linear or llama3")),
    };
    Ok(Rotation::new(pairs, base, &scaling))
}

/// Returns the divisor of each pair's frequency: 1 for pairs that turn often within the original context, `factor` for those that
/// turn seldom, and an interpolation between them (`_compute_llama3_parameters` of transformers).
fn llama3_factors(rope: &Settings, base: f32, pairs: usize) -> Result<Vec<f32>, SafetensorsError> {
    let number = |key| rope.positive(key).map(f64::from);
    let factor = number("factor")?;
    let context = number("original_max_position_embeddings")?;
    let low = number("low_freq_factor")?;
    let high = number("high_freq_factor")?;
    rope.require(low < high, "high_freq_factor", "more than low_freq_factor")?;

    let divisor = |pair| {
        let turns = context * libm::pow(base.into(), -(pair as f64) / pairs as f64) / TAU;
        let unscaled = ((turns - low) / (high - low)).clamp(0.0, 1.0);
        (1.0 / ((1.0 - unscaled) / factor + unscaled)) as f32
    };
    Ok((0..pairs).map(divisor).collect())
}
