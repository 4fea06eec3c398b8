//! Qwen2 and Qwen2.5: Llama with biases for queries, keys and values.

use serde_json::{Value, json};

use super::tensor_names::{ATTENTION, MLP, NORMS, TensorNames};
use super::{Family, ModelType};
use crate::compute::Hyperparameters;
use crate::compute::hyperparameters::Activation;
use crate::safetensors::{SafetensorsError, Settings, decoder};

pub(super) const FAMILY: Family = Family {
    name: "qwen2",
    activation: Activation::Silu,
    layer: &[NORMS, ATTENTION, BIASES, MLP],
    fused_gate_up: None,
    gguf_rotates_halves: true,
    read_gguf: |_, _| Ok(()),
    model_types: &[ModelType { names: &["qwen2"], settings, rope: decoder::rope, read, norm_offset: 0.0 }],
};

const BIASES: TensorNames = &[
    ("self_attn.q_proj.bias", "attn_q.bias"),
    ("self_attn.k_proj.bias", "attn_k.bias"),
    ("self_attn.v_proj.bias", "attn_v.bias"),
];

pub(super) fn settings(config: Settings) -> Settings {
    config.with_defaults(json!({
        "hidden_size": 4096, "intermediate_size": 22_016, "num_hidden_layers": 32, "num_attention_heads": 32,
        "num_key_value_heads": 32, "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "rope_theta": 1e4,
        "hidden_act": "silu", "sliding_window": 4096, "max_window_layers": 28,
    }))
}

pub(super) fn read(text: &Settings, hyper: &mut Hyperparameters) -> Result<(), SafetensorsError> {
    if !text.is_true("use_sliding_window") {
        return Ok(());
    }

    let first = text.get("max_window_layers").and_then(Value::as_u64);
    decoder::read_window(text, hyper, |layer| {
        first
            .map(|first| layer as u64 >= first)
            .ok_or_else(|| text.refusal("max_window_layers", "an integer"))
    })
}
