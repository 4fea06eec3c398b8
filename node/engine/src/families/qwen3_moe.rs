//! Qwen3 with experts in every layer.

use serde_json::json;

use super::tensor_names::{ATTENTION, GGUF_EXPERTS, HEAD_NORMS, NORMS, TensorNames};
use super::{Family, ModelType};
use crate::compute::hyperparameters::{Activation, MAX_SIZE};
use crate::compute::{Hyperparameters, LoadError};
use crate::gguf::Keys;
use crate::kernels::BLOCK;
use crate::safetensors::{SafetensorsError, Settings, decoder};

pub(super) const FAMILY: Family = Family {
    name: "qwen3moe",
    activation: Activation::Silu,
    layer: &[NORMS, ATTENTION, HEAD_NORMS, EXPERTS, GGUF_EXPERTS],
    fused_gate_up: None,
    gguf_rotates_halves: true,
    read_gguf,
    model_types: &[ModelType {
        names: &["qwen3_moe"],
        settings,
        rope: decoder::rope,
        read,
        norm_offset: 0.0,
    }],
};

const EXPERTS: TensorNames = &[
    ("mlp.gate.weight", "ffn_gate_inp.weight"),
    ("mlp.experts.*.gate_proj.weight", "ffn_gate_exps.*.weight"),
    ("mlp.experts.*.up_proj.weight", "ffn_up_exps.*.weight"),
    ("mlp.experts.*.down_proj.weight", "ffn_down_exps.*.weight"),
];

fn read_gguf(keys: Keys<'_>, hyper: &mut Hyperparameters) -> Result<(), LoadError> {
    hyper.intermediate_size = keys.size("expert_feed_forward_length", BLOCK, MAX_SIZE)?;
    hyper.experts = Some(keys.experts()?);
    Ok(())
}

fn settings(config: Settings) -> Settings {
    // transformers 5 saves the number of experts under another name.
    let experts = config.get("num_local_experts").cloned().unwrap_or_else(|| 128.into());
    config.with_defaults(json!({
        "hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 24, "num_attention_heads": 32,
        "num_key_value_heads": 4, "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "rope_theta": 1e4,
        "hidden_act": "silu", "moe_intermediate_size": 768, "num_experts": experts, "num_experts_per_tok": 8,
    }))
}

fn read(text: &Settings, hyper: &mut Hyperparameters) -> Result<(), SafetensorsError> {
    text.refuse(&["use_sliding_window"])?;
    text.require(text.is_true("norm_topk_prob"), "norm_topk_prob", "true")?;

    for (key, usual) in [("decoder_sparse_step", json!(1)), ("mlp_only_layers", json!([]))] {
        text.require(text.get(key).is_none_or(|value| *value == usual), key, "experts in every layer")?;
    }

    hyper.intermediate_size = text.width("moe_intermediate_size")?;
    hyper.experts = Some(decoder::experts(text, "num_experts")?);
    Ok(())
}
