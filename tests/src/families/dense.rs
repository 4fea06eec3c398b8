//! Families with full grouped-query attention in every layer.
//!
//! Their KV cache is tokens × layers × KV heads × head size × 2 for key and value × 2 bytes.

use serde_json::json;

use super::tokenizer_files::{ByteLevel, GPT_4O, LLAMA_3, QWEN_2, TEKKEN};
use super::{Family, MB};

pub(super) const GLM: ByteLevel<'_> = ByteLevel::new(&[LLAMA_3], ["[gMASK]", "<|endoftext|>"]);

pub(super) fn families() -> Vec<Family> {
    vec![
        qwen_2_5(),
        qwen_3(),
        qwen_3_large(),
        qwen_3_coder(),
        llama_3(),
        llama_3_large(),
        ministral_3(),
        mistral_small(),
        glm_4_7(),
        minimax_m2(),
    ]
}

fn qwen_2_5() -> Family {
    let config = json!({
        "architectures": ["Qwen2ForCausalLM"], "model_type": "qwen2", "num_hidden_layers": 28, "hidden_size": 3584,
        "num_attention_heads": 28, "num_key_value_heads": 4, "max_position_embeddings": 32_768, "vocab_size": 152_064,
        "sliding_window": 131_072, "use_sliding_window": false, "max_window_layers": 28, "torch_dtype": "bfloat16",
    });

    Family::new("Qwen2.5", "Qwen/Qwen2.5-7B-Instruct", &config)
        .byte_level(ByteLevel::qwen(&[QWEN_2]))
        .template_in_config()
        .shards(4, 15_231 * MB)
        // The window is declared but switched off.
        .expecting(28, 32_768, 32_768 * 28 * 4 * 128 * 2 * 2)
}

fn qwen_3() -> Family {
    let config = json!({
        "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "num_hidden_layers": 36, "hidden_size": 4096,
        "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 40_960,
        "rope_scaling": null, "sliding_window": null, "use_sliding_window": false, "vocab_size": 151_936,
        "torch_dtype": "bfloat16",
    });

    Family::new("Qwen3", "Qwen/Qwen3-8B", &config)
        .byte_level(ByteLevel::qwen(&[QWEN_2]))
        .template_in_config()
        .shards(5, 16_381 * MB)
        // 8 KV heads of 128.
        .expecting(36, 40_960, 40_960 * 36 * 8 * 128 * 2 * 2)
}

fn qwen_3_large() -> Family {
    let config = json!({
        "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "num_hidden_layers": 64, "hidden_size": 5120,
        "num_attention_heads": 64, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 40_960,
        "intermediate_size": 25_600, "vocab_size": 151_936, "torch_dtype": "bfloat16",
    });

    Family::new("Qwen3", "Qwen/Qwen3-32B", &config)
        .byte_level(ByteLevel::qwen(&[QWEN_2]))
        .template_in_config()
        .shards(17, 65_524 * MB)
        .expecting(64, 40_960, 40_960 * 64 * 8 * 128 * 2 * 2)
}

fn llama_3_large() -> Family {
    let config = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "num_hidden_layers": 80, "hidden_size": 8192,
        "num_attention_heads": 64, "num_key_value_heads": 8, "max_position_embeddings": 131_072, "vocab_size": 128_256,
        "intermediate_size": 28_672, "torch_dtype": "bfloat16",
    });

    Family::new("Llama 3", "meta-llama/Llama-3.3-70B-Instruct", &config)
        .gated()
        .byte_level(ByteLevel::new(&[LLAMA_3], ["<|begin_of_text|>", "<|eot_id|>"]).adding_start())
        .template_in_config()
        .shards(30, 141_107 * MB)
        .expecting(80, 131_072, 131_072 * 80 * 8 * 128 * 2 * 2)
}

fn qwen_3_coder() -> Family {
    let config = json!({
        "architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "num_hidden_layers": 62, "hidden_size": 6144,
        "num_attention_heads": 96, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 262_144,
        "num_experts": 160, "mlp_only_layers": [], "sliding_window": null, "vocab_size": 151_936, "torch_dtype": "bfloat16",
    });

    Family::new("Qwen3-Coder", "Qwen/Qwen3-Coder-480B-A35B-Instruct", &config)
        .byte_level(ByteLevel::qwen(&[QWEN_2]))
        .template_file()
        .shards(241, 960_000 * MB)
        // The heads are twice as large as the hidden size suggests.
        .expecting(62, 262_144, 262_144 * 62 * 8 * 128 * 2 * 2)
}

fn llama_3() -> Family {
    let config = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "num_hidden_layers": 32, "hidden_size": 4096,
        "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 131_072, "vocab_size": 128_256,
        "rope_scaling": {
            "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
            "original_max_position_embeddings": 8192,
        },
        "torch_dtype": "bfloat16",
    });

    Family::new("Llama 3", "meta-llama/Llama-3.1-8B-Instruct", &config)
        .gated()
        .byte_level(ByteLevel::new(&[LLAMA_3], ["<|begin_of_text|>", "<|eot_id|>"]).adding_start())
        .template_in_config()
        .shards(4, 16_060 * MB)
        .copy("original/consolidated.00.pth")
        .json("original/params.json", &json!({"dim": 4096, "n_layers": 32, "n_heads": 32, "n_kv_heads": 8}))
        // The factor of the RoPE scaling is already part of the context.
        .expecting(32, 131_072, 131_072 * 32 * 8 * 128 * 2 * 2)
}

/// Returns a repository with the configuration and the weights in both the Hugging Face format and Mistral's.
fn mistral(repo: &'static str, model_type: &str, layers: u32, width: u32, context: u32) -> Family {
    let config = json!({
        "architectures": ["Mistral3ForConditionalGeneration"], "model_type": "mistral3",
        "text_config": {
            "model_type": model_type, "num_hidden_layers": layers, "hidden_size": width, "num_attention_heads": 32,
            "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": context, "sliding_window": null,
            "vocab_size": 131_072,
        },
        "vision_config": {"model_type": "pixtral", "num_hidden_layers": 24, "hidden_size": 1024, "patch_size": 14},
    });

    let params = json!({
        "dim": width, "n_layers": layers, "n_heads": 32, "n_kv_heads": 8, "head_dim": 128, "vocab_size": 131_072,
        "max_position_embeddings": context, "vision_encoder": {"num_hidden_layers": 24, "patch_size": 14},
    });
    Family::new("Mistral 3", repo, &config).json("params.json", &params).tekken()
}

fn ministral_3() -> Family {
    mistral("mistralai/Ministral-3-8B-Instruct-2512", "ministral3", 34, 4096, 262_144)
        .byte_level(ByteLevel::new(&[TEKKEN], ["<s>", "</s>"]).adding_start())
        .template_file()
        .shards(3, 10_420 * MB)
        .copy("consolidated.safetensors")
        // The vision encoder has no cache.
        .expecting(34, 262_144, 262_144 * 34 * 8 * 128 * 2 * 2)
}

/// Its only tokenizer is `tekken.json`, and it has no chat template.
fn mistral_small() -> Family {
    mistral("mistralai/Mistral-Small-3.2-24B-Instruct-2506", "mistral", 40, 5120, 131_072)
        .json("generation_config.json", &json!({"bos_token_id": 1, "eos_token_id": 2, "temperature": 0.15}))
        .shards(10, 48_023 * MB)
        .copy("consolidated.safetensors")
        // The heads are smaller than the hidden size suggests.
        .expecting(40, 131_072, 131_072 * 40 * 8 * 128 * 2 * 2)
}

fn glm_4_7() -> Family {
    let config = json!({
        "architectures": ["Glm4MoeForCausalLM"], "model_type": "glm4_moe", "num_hidden_layers": 92, "hidden_size": 5120,
        "num_attention_heads": 96, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 202_752,
        "n_routed_experts": 160, "num_nextn_predict_layers": 1, "vocab_size": 151_552, "torch_dtype": "bfloat16",
    });

    Family::new("GLM", "zai-org/GLM-4.7", &config)
        .byte_level(GLM)
        .template_file()
        .shards(92, 717_000 * MB)
        // The layer for speculative decoding is not loaded by default.
        .expecting(92, 202_752, 202_752 * 92 * 8 * 128 * 2 * 2)
}

fn minimax_m2() -> Family {
    let config = json!({
        "architectures": ["MiniMaxM2ForCausalLM"], "model_type": "minimax_m2", "num_hidden_layers": 62, "hidden_size": 3072,
        "num_attention_heads": 48, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 196_608,
        "attn_type_list": vec![1; 62], "num_local_experts": 256, "rotary_dim": 64, "vocab_size": 200_064,
        "auto_map": {"AutoModelForCausalLM": "modeling_minimax_m2.MiniMaxM2ForCausalLM"},
        "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},
    });

    Family::new("MiniMax M2", "MiniMaxAI/MiniMax-M2.5", &config)
        .byte_level(ByteLevel { normalizes: true, ..ByteLevel::new(&[GPT_4O], ["]~!b[", "[e~["]) })
        .template_file()
        .file("modeling_minimax_m2.py", "class MiniMaxM2ForCausalLM: ...\n")
        .shards(125, 230_000 * MB)
        // The weights have 8 bits, but the cache has 16.
        .expecting(62, 196_608, 196_608 * 62 * 8 * 128 * 2 * 2)
}
