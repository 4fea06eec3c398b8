//! A family computes the same from safetensors and from GGUF, and refuses the options that it does not compute.

use helixflow_base::Quantization;
use helixflow_engine::compute::cpu::CpuModel;
use helixflow_engine::gguf::TensorType;
use helixflow_engine::tensors::TensorSource;
use helixflow_gguf_reference::GgufWriter;
use serde_json::json;

use crate::folder::{EXPERTS, Folder, HIDDEN, INNER, encode};
use crate::safetensors_models::{logits, unquantized};

fn granite(architecture: &'static str) -> Folder {
    Folder::decoder(architecture).with(&json!({
        "embedding_multiplier": 12, "attention_multiplier": 0.5, "residual_multiplier": 0.22, "logits_scaling": 6,
    }))
}

fn multipliers<'a>(writer: &'a mut GgufWriter, architecture: &str) -> &'a mut GgufWriter {
    for (key, value) in
        [("embedding_scale", 12.0), ("attention.scale", 0.5), ("residual_scale", 0.22), ("logit_scale", 6.0)]
    {
        writer.f32(&format!("{architecture}.{key}"), value);
    }
    writer
}

fn granite_4() -> Folder {
    let fused = granite("granite").joined(&["ffn_gate", "ffn_up"], "shared_mlp.input_linear", "", None);
    fused.renamed(|name| name.replace("mlp.down_proj", "shared_mlp.output_linear")).with(&json!({
        "model_type": "granitemoehybrid", "layer_types": ["attention", "attention"], "num_local_experts": 0,
        "position_embedding_type": "rope", "intermediate_size": 32, "shared_intermediate_size": INNER,
    }))
}

fn qwen3_moe() -> Folder {
    Folder::decoder("qwen3moe").with(&json!({
        "model_type": "qwen3_moe", "num_experts": EXPERTS, "num_experts_per_tok": 2, "norm_topk_prob": true,
        "intermediate_size": 32, "moe_intermediate_size": INNER,
    }))
}

fn logits_of_stacked_experts(folder: Folder) -> Vec<u32> {
    let architecture = folder.architecture;
    let key = |name| format!("{}.{name}", folder.architecture);
    let keys = [key("expert_count"), key("expert_used_count"), key("expert_feed_forward_length")];
    let stack = |folder: Folder, name| folder.joined(&[name], "", &format!("{name}_exps"), Some(EXPERTS));
    logits(&["ffn_gate", "ffn_up", "ffn_down"].into_iter().fold(folder, stack).gguf(|writer| {
        multipliers(writer, architecture)
            .u32(&keys[0], EXPERTS as u32)
            .u32(&keys[1], 2)
            .u32(&keys[2], INNER as u32)
    }))
}

fn phi3() -> Folder {
    Folder::decoder("phi3")
        .joined(&["attn_q", "attn_k", "attn_v"], "self_attn.qkv_proj", "attn_qkv", None)
        .joined(&["ffn_gate", "ffn_up"], "mlp.gate_up_proj", "ffn_up", None)
        .with(&json!({ "rms_norm_eps": 1e-6 }))
}

#[test]
fn granite_3_and_4_give_the_logits_of_their_gguf_file() {
    let expected = logits(&granite("granite").gguf(|writer| multipliers(writer, "granite")));
    assert!(unquantized(&granite("granite")) == expected);
    assert!(unquantized(&granite_4()) == expected);
}

#[test]
fn experts_give_the_logits_of_their_gguf_file_whether_they_are_separate_or_fused() {
    assert!(unquantized(&qwen3_moe()) == logits_of_stacked_experts(qwen3_moe()));

    let fused = granite("granitemoe")
        .joined(&["ffn_gate", "ffn_up"], "block_sparse_moe.input_linear", "", Some(EXPERTS))
        .joined(&["ffn_down"], "block_sparse_moe.output_linear", "", Some(EXPERTS))
        .renamed(|name| name.replace("mlp.gate", "block_sparse_moe.router.layer"))
        .with(&json!({ "num_local_experts": EXPERTS, "num_experts_per_tok": 2 }));
    assert!(unquantized(&fused) == logits_of_stacked_experts(granite("granitemoe")));

    let model = fused.headers(Quantization::Q4K).unwrap();
    let kinds = ["blk.0.ffn_gate_inp.weight", "blk.0.ffn_gate_up_exps.weight"]
        .map(|name| model.describe(name).unwrap().kind);
    assert_eq!(kinds, [TensorType::F16, TensorType::Q4K]);
}

#[test]
fn smollm3_has_no_rope_in_the_layers_that_it_lists() {
    let folder = Folder::decoder("smollm3").with(&json!({ "rope_theta": 1e4, "tie_word_embeddings": false }));
    let expected = logits(&folder.gguf(|writer| writer));
    assert!(unquantized(&folder) == expected);

    for (flags, is_same) in [([1, 1, 1, 0, 1, 1], true), ([1; 6], false)] {
        assert_eq!(
            unquantized(&folder.clone().with(&json!({ "no_rope_layers": flags }))) == expected,
            is_same
        );
    }
}

#[test]
fn phi3_uses_the_long_factors_only_beyond_its_original_context() {
    let short = [1.0, 1.0, 1.5, 1.5, 2.0, 2.0];
    let long = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0];
    let both = [(64, (7.0_f64 / 6.0).sqrt() as f32), (128, 1.0)].map(|(original, magnitude)| {
        let expected = logits(&phi3().gguf(|writer| {
            writer
                .u32("phi3.rope.dimension_count", 12)
                .u32("phi3.rope.scaling.original_context_length", original)
                .f32("phi3.rope.scaling.attn_factor", magnitude)
                .tensor("rope_factors_short.weight", TensorType::F32 as u32, &[6], &encode("F32", &short))
                .tensor("rope_factors_long.weight", TensorType::F32 as u32, &[6], &encode("F32", &long))
        }));

        let folder = phi3().with(&json!({
            "partial_rotary_factor": 0.75, "original_max_position_embeddings": original,
            "rope_scaling": { "type": "longrope", "short_factor": short, "long_factor": long },
        }));
        assert!(unquantized(&folder) == expected, "{original}");

        expected
    });
    assert!(both[0] != both[1]);
}

#[test]
fn an_option_that_is_not_computed_is_refused_by_name() {
    let mut one_missing = qwen3_moe();
    one_missing.weights.retain(|weight| !weight.name.contains("1.mlp.experts.3.up_proj"));
    for (folder, keys, cause) in [
        (granite_4(), json!({ "layer_types": ["mamba", "attention"] }), "mamba"),
        (granite_4(), json!({ "num_local_experts": 64 }), "num_local_experts"),
        (granite_4(), json!({ "position_embedding_type": "nope" }), "nope"),
        (granite("granite"), json!({ "residual_multiplier": 0 }), "residual_multiplier"),
        (qwen3_moe(), json!({ "norm_topk_prob": false }), "norm_topk_prob"),
        (qwen3_moe(), json!({ "mlp_only_layers": [0] }), "mlp_only_layers"),
        (qwen3_moe(), json!({ "num_experts_per_tok": EXPERTS + 1 }), "num_experts_per_tok"),
        (qwen3_moe(), json!({ "num_experts": EXPERTS - 1 }), "mlp.gate.weight"),
        (one_missing, json!({}), "layers.1.mlp.experts.3.up_proj.weight"),
        (Folder::decoder("smollm3"), json!({ "no_rope_layers": [1, 0] }), "no_rope_layers"),
        (Folder::decoder("smollm3"), json!({ "use_sliding_window": true }), "use_sliding_window"),
        (phi3(), json!({ "rope_scaling": { "type": "yarn" } }), "yarn"),
        (phi3(), json!({ "rope_scaling": { "type": "longrope", "short_factor": [1] } }), "short_factor"),
        (phi3(), json!({ "partial_rotary_factor": 2 }), "partial_rotary_factor"),
        (phi3(), json!({ "model_type": "phimoe" }), "phimoe"),
    ] {
        let model = folder.with(&keys).headers(Quantization::Q8_0);
        let error = model.map_err(Into::into).and_then(|model| CpuModel::check(&model));
        let error = error.expect_err(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn the_inactive_weights_are_those_of_the_experts_that_a_token_has_not_chosen() {
    let inactive =
        |folder: Folder| CpuModel::inactive_bytes(&folder.headers(Quantization::Q8_0).unwrap()).unwrap();
    let expert = TensorType::Q8_0.row_bytes(3 * INNER * HIDDEN).unwrap();
    assert_eq!(inactive(qwen3_moe()), (2 * (EXPERTS - 2) * expert) as u64);
    assert_eq!(inactive(granite_4()), 0);
}
