//! Dense Granite 3 and 4: Llama with multipliers for the embedding, attention, the residual stream and the logits.

use serde_json::{Value, json};

use super::tensor_names::{ATTENTION, MLP, NORMS, TensorNames};
use super::{Family, ModelType};
use crate::compute::hyperparameters::{Activation, require};
use crate::compute::{Hyperparameters, LoadError};
use crate::gguf::Keys;
use crate::safetensors::{SafetensorsError, Settings, decoder};

pub(super) const FAMILY: Family = Family {
    name: "granite",
    activation: Activation::Silu,
    layer: &[NORMS, ATTENTION, MLP, SHARED_MLP],
    fused_gate_up: Some("ffn_gate_up"),
    gguf_rotates_halves: false,
    read_gguf,
    model_types: &[GRANITE, ModelType { names: &["granitemoehybrid"], read: read_hybrid, ..GRANITE }],
};

const GRANITE: ModelType =
    ModelType { names: &["granite"], settings, rope: decoder::rope, read, norm_offset: 0.0 };
const SHARED_MLP: TensorNames = &[
    ("shared_mlp.input_linear.weight", "ffn_gate_up.weight"),
    ("shared_mlp.output_linear.weight", "ffn_down.weight"),
];

/// Needs no operation for the residual multiplier: the stream is kept divided by it. Only RMS norms read the stream, and they give the
/// same result if their epsilon is divided by its square.
fn set_multipliers(hyper: &mut Hyperparameters, embedding: f32, attention: f32, residual: f32, logits: f32) {
    hyper.embedding_scale = embedding / residual;
    hyper.epsilon /= residual * residual;
    hyper.query_scale = attention;
    hyper.logit_scale = 1.0 / logits;
}

pub(super) fn read_gguf(keys: Keys<'_>, hyper: &mut Hyperparameters) -> Result<(), LoadError> {
    // llama.cpp's switch for RoPE in this family.
    let switch = keys.name("rope.scaling.finetuned");
    require(!keys.metadata.contains(&switch) || keys.metadata.boolean(&switch)?, switch, false, "true")?;

    let [embedding, attention, residual, logits] =
        ["embedding_scale", "attention.scale", "residual_scale", "logit_scale"].map(|key| keys.positive(key));
    set_multipliers(hyper, embedding?, attention?, residual?, logits?);
    Ok(())
}

pub(super) fn settings(config: Settings) -> Settings {
    config.with_defaults(json!({
        "hidden_size": 4096, "intermediate_size": 11_008, "num_hidden_layers": 32, "num_attention_heads": 32,
        "max_position_embeddings": 2048, "rms_norm_eps": 1e-6, "rope_theta": 1e4, "hidden_act": "silu",
        "embedding_multiplier": 1, "attention_multiplier": 1, "residual_multiplier": 1, "logits_scaling": 1,
        "num_local_experts": 8, "num_experts_per_tok": 2, "shared_intermediate_size": 1024,
    }))
}

pub(super) fn read(text: &Settings, hyper: &mut Hyperparameters) -> Result<(), SafetensorsError> {
    let [embedding, attention, residual, logits] =
        ["embedding_multiplier", "attention_multiplier", "residual_multiplier", "logits_scaling"]
            .map(|key| text.positive(key));
    set_multipliers(hyper, embedding?, attention?, residual?, logits?);
    Ok(())
}

/// The class of Granite 4 also describes models with Mamba layers or experts, which are refused.
fn read_hybrid(text: &Settings, hyper: &mut Hyperparameters) -> Result<(), SafetensorsError> {
    let is_attention = |kind: &Value| *kind == "attention" || *kind == decoder::GLOBAL;
    let kinds = text.get("layer_types").and_then(Value::as_array);
    text.require(
        kinds.is_some_and(|kinds| kinds.iter().all(is_attention)),
        "layer_types",
        "attention in every layer",
    )?;

    text.require(text.get("num_local_experts").is_some_and(|count| *count == 0), "num_local_experts", "0")?;
    text.require(text.text("position_embedding_type") == "rope", "position_embedding_type", "rope")?;
    hyper.intermediate_size = text.width("shared_intermediate_size")?;
    read(text, hyper)
}
