//! Dense Qwen3: Llama with a norm for each head of the queries and keys.

use serde_json::json;

use super::tensor_names::{ATTENTION, HEAD_NORMS, MLP, NORMS};
use super::{Family, ModelType, qwen2};
use crate::compute::hyperparameters::Activation;
use crate::safetensors::decoder;

pub(super) const FAMILY: Family = Family {
    name: "qwen3",
    activation: Activation::Silu,
    layer: &[NORMS, ATTENTION, HEAD_NORMS, MLP],
    fused_gate_up: None,
    gguf_rotates_halves: true,
    read_gguf: |_, _| Ok(()),
    model_types: &[ModelType {
        names: &["qwen3"],
        settings: |config| qwen2::settings(config).with_defaults(json!({ "head_dim": 128 })),
        rope: decoder::rope,
        read: qwen2::read,
        norm_offset: 0.0,
    }],
};
