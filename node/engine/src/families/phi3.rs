//! Phi-3, Phi-3.5 and Phi-4: Llama with fused matrices, partial RoPE and LongRoPE.
//!
//! LongRoPE has factors for short and for long contexts. transformers switches when a sequence outgrows the original context, which
//! would invalidate its KV cache. Here the model's context length chooses once, as in llama.cpp.

use serde_json::{Value, json};

use super::tensor_names::{NORMS, TensorNames};
use super::{Family, ModelType};
use crate::compute::hyperparameters::{Activation, MAX_CONTEXT};
use crate::compute::rotation::{Rotation, Scaling};
use crate::compute::{Hyperparameters, LoadError};
use crate::gguf::Keys;
use crate::safetensors::{SafetensorsError, Settings, decoder};

pub(super) const FAMILY: Family = Family {
    name: "phi3",
    activation: Activation::Silu,
    layer: &[NORMS, FUSED],
    fused_gate_up: Some("ffn_up"),
    gguf_rotates_halves: true,
    read_gguf,
    model_types: &[ModelType { names: &["phi3"], settings, rope, read, norm_offset: 0.0 }],
};

const FUSED: TensorNames = &[
    ("self_attn.qkv_proj.weight", "attn_qkv.weight"),
    ("self_attn.o_proj.weight", "attn_output.weight"),
    ("mlp.gate_up_proj.weight", "ffn_up.weight"),
    ("mlp.down_proj.weight", "ffn_down.weight"),
];
const LONG: &str = "rope_factors_long.weight";
const SHORT: &str = "rope_factors_short.weight";

fn read_gguf(keys: Keys<'_>, hyper: &mut Hyperparameters) -> Result<(), LoadError> {
    let original = keys.size_or("rope.scaling.original_context_length", 1, MAX_CONTEXT, hyper.context)?;
    hyper.factor_tensors = if hyper.context > original { &[LONG, SHORT] } else { &[SHORT, LONG] };
    hyper.attention[0].rotation.magnitude = keys.positive_or("rope.scaling.attn_factor", 1.0)?;
    Ok(())
}

fn settings(config: Settings) -> Settings {
    config.with_defaults(json!({
        "hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 32, "num_attention_heads": 32,
        "max_position_embeddings": 4096, "original_max_position_embeddings": 4096, "rms_norm_eps": 1e-5, "rope_theta": 1e4,
        "hidden_act": "silu",
    }))
}

fn rope(text: &Settings, head_dim: usize) -> Result<Rotation, SafetensorsError> {
    let rope = decoder::rope_settings(text, decoder::GLOBAL, true, "rope_theta");
    let rotated = (head_dim as f32 * rope.positive_or("partial_rotary_factor", 1.0)?) as usize;
    let is_valid = rotated <= head_dim && rotated.is_multiple_of(2);
    rope.require(is_valid, "partial_rotary_factor", "an even number of a head's dimensions")?;

    let pairs = rotated / 2;
    let base = rope.positive("rope_theta")?;
    if rope.text("rope_type") == "default" {
        return Ok(Rotation::new(pairs, base, &Scaling::none(pairs)));
    }

    rope.require(["longrope", "su"].contains(&rope.text("rope_type")), "rope_type", "default or longrope")?;
    let context = text.positive("max_position_embeddings")?;
    let original = text.positive("original_max_position_embeddings")?;
    let key = if context > original { "long_factor" } else { "short_factor" };

    let expected = "a factor for each rotated pair";
    let factor =
        |factor: &Value| Some(factor.as_f64()? as f32).filter(|factor| factor.is_normal() && *factor > 0.0);
    let factors = rope.list(key, pairs, factor, expected)?.ok_or_else(|| rope.refusal(key, expected))?;
    let mut rotation = Rotation::new(pairs, base, &Scaling { linear: 1.0, factors });
    let growth = rope.positive_or("factor", context / original)?.max(1.0);
    let usual = (1.0 + libm::log(growth.into()) / libm::log(original.max(2.0).into())).sqrt();
    rotation.magnitude = rope.positive_or("attention_factor", usual as f32)?;
    Ok(rotation)
}

fn read(text: &Settings, hyper: &mut Hyperparameters) -> Result<(), SafetensorsError> {
    hyper.attention[0].window = text.optional_size("sliding_window", MAX_CONTEXT)?;
    Ok(())
}
