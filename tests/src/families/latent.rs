//! Families that cache one latent vector for all heads: multi-head latent attention (MLA) and its sparse successors.

use serde_json::{Value, json};

use super::dense::GLM;
use super::tokenizer_files::{ByteLevel, DEEPSEEK};
use super::{Family, MB};

/// Bytes of a token in an MLA layer: a latent vector of 512 and a rotated key of 64, at 16 bits.
pub(super) const MLA: u64 = (512 + 64) * 2;
/// Bytes of a key of the indexer of sparse attention: 128 values in FP8, and one scale.
const INDEX_KEY: u64 = 128 + 4;
pub(super) const TOKENIZER: ByteLevel<'_> =
    ByteLevel::new(&DEEPSEEK, ["<｜begin▁of▁sentence｜>", "<｜end▁of▁sentence｜>"]);

pub(super) fn families() -> Vec<Family> {
    vec![deepseek_v3(), deepseek_v3_2(), deepseek_v4(), glm_5_2(), kimi_k2()]
}

/// Returns DeepSeek V3's configuration with some other values.
pub(super) fn like_v3(changes: Value) -> Value {
    let mut config = json!({
        "architectures": ["DeepseekV3ForCausalLM"], "model_type": "deepseek_v3", "num_hidden_layers": 61, "hidden_size": 7168,
        "num_attention_heads": 128, "num_key_value_heads": 128, "kv_lora_rank": 512, "q_lora_rank": 1536,
        "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128, "max_position_embeddings": 163_840,
        "rope_scaling": {"type": "yarn", "factor": 40, "original_max_position_embeddings": 4096},
        "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},
        "n_routed_experts": 256, "num_nextn_predict_layers": 1, "vocab_size": 129_280, "torch_dtype": "bfloat16",
    });

    if let Some(keys) = config.as_object_mut()
        && let Value::Object(changes) = changes
    {
        keys.extend(changes);
    }

    config
}

fn deepseek_v3() -> Family {
    Family::new("DeepSeek", "deepseek-ai/DeepSeek-V3", &like_v3(Value::Null))
        .byte_level(TOKENIZER)
        .template_in_config()
        .named_shards(163, 689_000 * MB, |number| format!("model-{number:05}-of-000163.safetensors"))
        .json("inference/configs/config_671B.json", &json!({"dim": 7168, "n_layers": 61}))
        // The 128 KV heads of the configuration are never stored.
        .expecting(61, 163_840, 163_840 * 61 * MLA)
}

/// Its prompts are built by code, so it has no chat template.
fn deepseek_v3_2() -> Family {
    let config = like_v3(json!({
        "architectures": ["DeepseekV32ForCausalLM"], "model_type": "deepseek_v32",
        "index_head_dim": 128, "index_n_heads": 64, "index_topk": 2048,
    }));

    Family::new("DeepSeek", "deepseek-ai/DeepSeek-V3.2", &config)
        .byte_level(TOKENIZER)
        .file("encoding/encoding_dsv32.py", "def encode_messages(messages): ...\n")
        .named_shards(163, 689_000 * MB, |number| format!("model-{number:05}-of-000163.safetensors"))
        // Every layer also has an indexer.
        .expecting(61, 163_840, 163_840 * 61 * (MLA + INDEX_KEY))
}

/// Its prompts are built by code, so it has no chat template.
pub(super) fn deepseek_v4() -> Family {
    // 448 values in FP8, 64 rotated ones at 16 bits, and 8 bytes of scales.
    const ENTRY: u64 = 448 + 64 * 2 + 8;

    let ratios = [&[0, 0][..], &[4, 128].repeat(20), &[4, 0]].concat();
    let config = json!({
        "architectures": ["DeepseekV4ForCausalLM"], "model_type": "deepseek_v4", "num_hidden_layers": 43, "hidden_size": 4096,
        "num_attention_heads": 64, "num_key_value_heads": 1, "head_dim": 512, "qk_rope_head_dim": 64, "q_lora_rank": 1024,
        "index_head_dim": 128, "index_topk": 512, "compress_ratios": ratios, "sliding_window": 128,
        "max_position_embeddings": 1_048_576, "num_nextn_predict_layers": 1, "expert_dtype": "fp4", "vocab_size": 129_280,
        "rope_scaling": {"type": "yarn", "factor": 16, "original_max_position_embeddings": 65_536},
    });

    // 21 layers keep an entry and an index key for every 4 tokens, 20 an entry for every 128, and all the last 128 tokens.
    let kv_bytes =
        21 * (1_048_576 / 4) * (ENTRY + INDEX_KEY) + 20 * (1_048_576 / 128) * ENTRY + 43 * 128 * ENTRY;
    Family::new("DeepSeek", "deepseek-ai/DeepSeek-V4-Flash", &config)
        .byte_level(TOKENIZER)
        .file("encoding/encoding_dsv4.py", "def encode_messages(messages): ...\n")
        .shards(46, 160_000 * MB)
        .expecting(43, 1_048_576, kv_bytes)
}

pub(super) fn glm_5_2_config() -> Value {
    let indexers = [&["full"; 2][..], &["full", "shared", "shared", "shared"].repeat(19)].concat();
    like_v3(json!({
        "architectures": ["GlmMoeDsaForCausalLM"], "model_type": "glm_moe_dsa", "num_hidden_layers": 78, "hidden_size": 6144,
        "num_attention_heads": 64, "num_key_value_heads": 64, "head_dim": 192, "qk_nope_head_dim": 192, "v_head_dim": 256,
        "q_lora_rank": 2048, "index_head_dim": 128, "index_topk": 2048, "index_topk_freq": 4, "index_skip_topk_offset": 3,
        "indexer_types": indexers, "layer_types": vec!["deepseek_sparse_attention"; 78], "max_position_embeddings": 1_048_576,
        "rope_scaling": null, "rope_parameters": {"rope_type": "default", "rope_theta": 8_000_000}, "vocab_size": 154_880,
    }))
}

fn glm_5_2() -> Family {
    Family::new("GLM", "zai-org/GLM-5.2-FP8", &glm_5_2_config())
        .byte_level(GLM)
        .template_file()
        .shards(141, 755_000 * MB)
        // Only 21 layers have an indexer; the others reuse its selection.
        .expecting(78, 1_048_576, 1_048_576 * (78 * MLA + 21 * INDEX_KEY))
}

/// Its only tokenizer is `tiktoken.model`.
fn kimi_k2() -> Family {
    let config = like_v3(json!({
        "model_type": "kimi_k2", "num_attention_heads": 64, "num_key_value_heads": 64, "max_position_embeddings": 131_072,
        "rope_scaling": {"type": "yarn", "factor": 32.0, "original_max_position_embeddings": 4096},
        "n_routed_experts": 384, "num_nextn_predict_layers": 0, "vocab_size": 163_840,
    }));

    Family::new("Kimi", "moonshotai/Kimi-K2-Instruct", &config)
        .tiktoken()
        .template_file()
        .named_shards(61, 1_029_000 * MB, |number| format!("model-{number}-of-61.safetensors"))
        // The same attention as DeepSeek V3's.
        .expecting(61, 131_072, 131_072 * 61 * MLA)
}
