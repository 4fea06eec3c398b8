//! Families in which most layers attend only to a sliding window or a chunk. The last factors of a KV size are 2 for key and
//! value, and 2 bytes.

use serde_json::json;

use super::tokenizer_files::{ByteLevel, GPT_4O};
use super::{Family, MB, interleaved};

pub(super) fn families() -> Vec<Family> {
    vec![llama_4(), gpt_oss(), gemma_3(), gemma_4()]
}

fn llama_4() -> Family {
    let config = json!({
        "architectures": ["Llama4ForConditionalGeneration"], "model_type": "llama4", "torch_dtype": "bfloat16",
        "text_config": {
            "model_type": "llama4_text", "num_hidden_layers": 48, "hidden_size": 5120, "num_attention_heads": 40,
            "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 10_485_760, "attention_chunk_size": 8192,
            "no_rope_layers": [], "num_local_experts": 16, "vocab_size": 202_048,
            "rope_scaling": {"rope_type": "llama3", "factor": 16.0, "original_max_position_embeddings": 8192},
        },
        "vision_config": {"num_hidden_layers": 34, "hidden_size": 1408, "image_size": 336},
    });

    Family::new("Llama 4", "meta-llama/Llama-4-Scout-17B-16E-Instruct", &config)
        .gated()
        .byte_level(ByteLevel::new(&[GPT_4O], ["<|begin_of_text|>", "<|eot|>"]).adding_start())
        .template_file()
        .shards(50, 217_000 * MB)
        // Every fourth layer sees the whole context, the other 36 one chunk.
        .expecting(48, 10_485_760, (12 * 10_485_760 + 36 * 8192) * 8 * 128 * 2 * 2)
}

fn gpt_oss() -> Family {
    let config = json!({
        "architectures": ["GptOssForCausalLM"], "model_type": "gpt_oss", "num_hidden_layers": 24, "hidden_size": 2880,
        "num_attention_heads": 64, "num_key_value_heads": 8, "head_dim": 64, "max_position_embeddings": 131_072,
        "layer_types": interleaved("sliding_attention", 2, 24), "sliding_window": 128, "initial_context_length": 4096,
        "rope_scaling": {"rope_type": "yarn", "factor": 32.0, "original_max_position_embeddings": 4096, "truncate": false},
        "quantization_config": {"quant_method": "mxfp4"}, "num_local_experts": 32, "vocab_size": 201_088,
    });

    Family::new("gpt-oss", "openai/gpt-oss-20b", &config)
        .byte_level(ByteLevel::new(&[GPT_4O], ["<|startoftext|>", "<|return|>"]))
        .template_file()
        .named_shards(3, 13_761 * MB, |number| format!("model-{:05}-of-00002.safetensors", number - 1))
        .copy("original/model.safetensors")
        .copy("metal/model.bin")
        .json(
            "original/config.json",
            &json!({"num_hidden_layers": 24, "num_experts": 32, "sliding_window": 128}),
        )
        // Half of the layers see 128 tokens.
        .expecting(24, 131_072, (12 * 131_072 + 12 * 128) * 8 * 64 * 2 * 2)
}

/// Its heads, its context and the pattern of its layers are left to the defaults of transformers.
fn gemma_3() -> Family {
    let config = json!({
        "architectures": ["Gemma3ForConditionalGeneration"], "model_type": "gemma3", "torch_dtype": "bfloat16",
        "text_config": {
            "model_type": "gemma3_text", "num_hidden_layers": 34, "hidden_size": 2560, "intermediate_size": 10_240,
            "rope_scaling": {"rope_type": "linear", "factor": 8.0}, "sliding_window": 1024,
        },
        "vision_config": {"model_type": "siglip_vision_model", "num_hidden_layers": 27, "image_size": 896},
    });

    Family::new("Gemma 3", "google/gemma-3-4b-it", &config)
        .gated()
        .byte_fallback(["<bos>", "<end_of_turn>"])
        .template_in_config()
        .shards(2, 8600 * MB)
        // Every sixth layer sees the whole context; all have 4 KV heads of 256.
        .expecting(34, 131_072, (5 * 131_072 + 29 * 1024) * 4 * 256 * 2 * 2)
}

fn gemma_4() -> Family {
    let config = json!({
        "architectures": ["Gemma4ForConditionalGeneration"], "model_type": "gemma4", "dtype": "bfloat16", "audio_config": null,
        "text_config": {
            "model_type": "gemma4_text", "num_hidden_layers": 60, "hidden_size": 5376, "num_attention_heads": 32,
            "num_key_value_heads": 16, "head_dim": 256, "num_global_key_value_heads": 4, "global_head_dim": 512,
            "attention_k_eq_v": true, "num_kv_shared_layers": 0, "max_position_embeddings": 262_144,
            "layer_types": interleaved("sliding_attention", 6, 60), "sliding_window": 1024,
            "use_bidirectional_attention": "vision", "vocab_size": 262_144,
            "rope_parameters": {"full_attention": {"rope_type": "proportional"}, "sliding_attention": {"rope_type": "default"}},
        },
        "vision_config": {"model_type": "gemma4_vision", "num_hidden_layers": 27, "patch_size": 16},
    });

    Family::new("Gemma 4", "google/gemma-4-31B-it", &config)
        .byte_fallback(["<bos>", "<turn|>"])
        .template_file()
        .shards(2, 62_500 * MB)
        // The 10 global layers have fewer and larger heads. Their keys and values share a projection, but not the cache.
        .expecting(60, 262_144, (10 * 262_144 * 4 * 512 + 50 * 1024 * 16 * 256) * 2 * 2)
}
