//! Llama 2 and 3, Mistral and SmolLM2.

use serde_json::json;

use super::tensor_names::{ATTENTION, MLP, NORMS};
use super::{Family, ModelType};
use crate::compute::hyperparameters::Activation;
use crate::safetensors::decoder;

pub(super) const FAMILY: Family = Family {
    name: "llama",
    activation: Activation::Silu,
    layer: &[NORMS, ATTENTION, MLP],
    fused_gate_up: None,
    gguf_rotates_halves: false,
    read_gguf: |_, _| Ok(()),
    model_types: &[LLAMA, MISTRAL],
};

const LLAMA: ModelType = ModelType {
    names: &["llama"],
    settings: |config| {
        config.with_defaults(json!({
            "hidden_size": 4096, "intermediate_size": 11_008, "num_hidden_layers": 32, "num_attention_heads": 32,
            "max_position_embeddings": 2048, "rms_norm_eps": 1e-6, "rope_theta": 1e4, "hidden_act": "silu",
        }))
    },
    rope: decoder::rope,
    read: |_, _| Ok(()),
    norm_offset: 0.0,
};

const MISTRAL: ModelType = ModelType {
    names: &["mistral"],
    settings: |config| {
        (LLAMA.settings)(config.with_defaults(json!({
            "intermediate_size": 14_336, "num_key_value_heads": 8, "max_position_embeddings": 131_072, "sliding_window": 4096,
        })))
    },
    read: |text, hyper| decoder::read_window(text, hyper, |_| Ok(true)),
    ..LLAMA
};
