//! Families in which most layers keep a recurrent state instead of keys and values. Such a layer has a 32-bit matrix for each
//! head, and the last 3 inputs of its convolution at 16 bits.

use serde_json::{Value, json};

use super::latent::MLA;
use super::tokenizer_files::{ByteLevel, QWEN_3_5, TEKKEN};
use super::{Family, MB, interleaved};

pub(super) fn families() -> Vec<Family> {
    vec![qwen_3_5(), kimi_k3(), nemotron_nano(), nemotron_ultra()]
}

fn qwen_3_5() -> Family {
    let config = json!({
        "architectures": ["Qwen3_5MoeForConditionalGeneration"], "model_type": "qwen3_5_moe",
        "text_config": {
            "model_type": "qwen3_5_moe_text", "num_hidden_layers": 48, "hidden_size": 3072, "num_attention_heads": 32,
            "num_key_value_heads": 2, "head_dim": 256, "max_position_embeddings": 262_144, "full_attention_interval": 4,
            "layer_types": interleaved("linear_attention", 4, 48), "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128,
            "linear_num_key_heads": 16, "linear_num_value_heads": 64, "linear_value_head_dim": 128,
            "mamba_ssm_dtype": "float32", "mtp_num_hidden_layers": 1, "num_experts": 256, "vocab_size": 248_320,
            "rope_parameters": {"rope_type": "default", "mrope_section": [11, 11, 10], "partial_rotary_factor": 0.25},
        },
        "vision_config": {"depth": 27, "hidden_size": 1152, "patch_size": 16},
    });

    // 12 layers with 2 KV heads of 256, and 36 gated delta layers.
    let kv_bytes = 12 * 262_144 * 2 * 256 * 2 * 2 + 36 * (64 * 128 * 128 * 4 + (16 + 16 + 64) * 128 * 3 * 2);
    Family::new("Qwen3.5", "Qwen/Qwen3.5-122B-A10B", &config)
        .byte_level(ByteLevel::qwen(&[QWEN_3_5]))
        .template_file()
        .named_shards(39, 250_000 * MB, |number| {
            format!("model.safetensors-{number:05}-of-00039.safetensors")
        })
        .expecting(48, 262_144, kv_bytes)
}

/// Its only tokenizer is `tiktoken.model`, and it has no chat template.
pub(super) fn kimi_k3() -> Family {
    let (full, delta): (Vec<u32>, Vec<u32>) =
        (1..=93_u32).partition(|number| number.is_multiple_of(4) || *number == 93);
    let config = json!({
        "architectures": ["KimiK3ForConditionalGeneration"], "model_type": "kimi_k3",
        "text_config": {
            "model_type": "kimi_linear", "num_hidden_layers": 93, "hidden_size": 7168, "num_attention_heads": 96,
            "kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128,
            "max_position_embeddings": 1_048_576, "num_experts": 896, "vocab_size": 163_840,
            "linear_attn_config": {
                "full_attn_layers": full, "kda_layers": delta, "head_dim": 128, "num_heads": 96, "short_conv_kernel_size": 4,
            },
        },
        "vision_config": {"patch_size": 14},
    });

    Family::new("Kimi", "moonshotai/Kimi-K3", &config)
        .tiktoken()
        .named_shards(96, 1_561_000 * MB, |number| format!("model-{number:05}-of-000096.safetensors"))
        // 24 MLA layers, and 69 delta layers with a convolution for each of query, key and value.
        .expecting(93, 1_048_576, 24 * 1_048_576 * MLA + 69 * (96 * 128 * 128 * 4 + 3 * 96 * 128 * 3 * 2))
}

fn nemotron(repo: &'static str, mut config: Value) -> Family {
    let shared = json!({
        "architectures": ["NemotronHForCausalLM"], "model_type": "nemotron_h", "num_key_value_heads": 2, "head_dim": 128,
        "max_position_embeddings": 262_144, "conv_kernel": 4, "expand": 2, "mamba_head_dim": 64, "n_groups": 8,
        "ssm_state_size": 128, "mamba_ssm_cache_dtype": "float32", "chunk_size": 128, "sliding_window": null,
        "vocab_size": 131_072,
    });

    if let Some(keys) = config.as_object_mut()
        && let Value::Object(shared) = shared
    {
        keys.extend(shared);
    }

    // Python writes an infinite float without quotes, which is not JSON.
    let text = format!("{config:#}").replace("\"Infinity\"", "Infinity");
    Family::new("Nemotron 3", repo, &config)
        .file("config.json", text)
        .byte_level(ByteLevel::new(&[TEKKEN], ["<s>", "<|im_end|>"]))
        .template_file()
}

fn nemotron_nano() -> Family {
    let config = json!({
        "num_hidden_layers": 52, "hidden_size": 2688, "num_attention_heads": 32, "mamba_num_heads": 64,
        "hybrid_override_pattern": "MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME",
    });

    // 6 attention layers and 23 Mamba layers; the 23 layers of experts cache nothing.
    let kv_bytes = 6 * 262_144 * 2 * 128 * 2 * 2 + 23 * (64 * 64 * 128 * 4 + (64 * 64 + 2 * 8 * 128) * 3 * 2);
    nemotron("nvidia/NVIDIA-Nemotron-3-Nano-30B-A3B-BF16", config)
        .shards(13, 63_200 * MB)
        .expecting(52, 262_144, kv_bytes)
}

/// It has no `num_hidden_layers`, only the list of its layers.
fn nemotron_ultra() -> Family {
    let group = |pairs| [&["mamba", "moe"].repeat(pairs)[..], &["mamba", "attention", "moe"]].concat();
    let mut layers: Vec<&str> = [3, 2, 3].repeat(4).into_iter().flat_map(group).collect();
    layers.extend(["mamba", "moe"].repeat(4));

    let config = json!({
        "layers_block_type": layers, "mtp_layers_block_type": ["attention", "moe"], "hidden_size": 8192,
        "num_attention_heads": 64, "mamba_num_heads": 256, "time_step_limit": [0.0, "Infinity"],
    });

    // 12 attention layers and 48 Mamba layers; the 48 layers of experts cache nothing.
    let kv_bytes =
        12 * 262_144 * 2 * 128 * 2 * 2 + 48 * (256 * 64 * 128 * 4 + (256 * 64 + 2 * 8 * 128) * 3 * 2);
    nemotron("nvidia/NVIDIA-Nemotron-3-Ultra-550B-A55B-BF16", config)
        .shards(224, 1_120_000 * MB)
        .expecting(108, 262_144, kv_bytes)
}
