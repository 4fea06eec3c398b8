//! Granite 3 with experts in every layer.

use super::tensor_names::{ATTENTION, GGUF_EXPERTS, NORMS, TensorNames};
use super::{Family, ModelType, granite};
use crate::compute::hyperparameters::Activation;
use crate::safetensors::decoder;

pub(super) const FAMILY: Family = Family {
    name: "granitemoe",
    activation: Activation::Silu,
    layer: &[NORMS, ATTENTION, EXPERTS, GGUF_EXPERTS],
    fused_gate_up: Some("ffn_gate_up_exps"),
    gguf_rotates_halves: false,
    read_gguf: |keys, hyper| {
        hyper.experts = Some(keys.experts()?);
        granite::read_gguf(keys, hyper)
    },
    model_types: &[ModelType {
        names: &["granitemoe"],
        settings: granite::settings,
        rope: decoder::rope,
        read: |text, hyper| {
            hyper.experts = Some(decoder::experts(text, "num_local_experts")?);
            granite::read(text, hyper)
        },
        norm_offset: 0.0,
    }],
};

const EXPERTS: TensorNames = &[
    ("block_sparse_moe.router.layer.weight", "ffn_gate_inp.weight"),
    ("block_sparse_moe.input_linear.weight", "ffn_gate_up_exps.weight"),
    ("block_sparse_moe.output_linear.weight", "ffn_down_exps.weight"),
];
