//! Ten current models for coding, with the dimensions from their model cards, vLLM's recipes and vLLM's source.

use serde_json::{Value, json};

use super::dense::GLM;
use super::hybrid::kimi_k3;
use super::latent::{TOKENIZER, deepseek_v4, glm_5_2_config};
use super::tokenizer_files::{ByteLevel, QWEN_3_5};
use super::{Family, MB, interleaved};

const QWEN: ByteLevel<'_> = ByteLevel::qwen(&[QWEN_3_5]);

/// Returns the repositories. Their expected layers, context and KV cache are not set.
#[must_use]
pub fn coding_models() -> Vec<Family> {
    vec![
        glm_5_3(),
        glm_flash(),
        qwen_3_8(),
        minimax_m3(),
        deepseek_v4(),
        deepseek_v41(),
        kimi_k3(),
        mimo(),
        hy_4(),
        qwen_4(),
    ]
}

impl Family {
    /// Adds a file that has only this tensor.
    fn table(mut self, tensor: &str, bytes: u64) -> Self {
        const INDEX: &str = "model.safetensors.index.json";

        let index = self.small_files.get(INDEX).and_then(|bytes| serde_json::from_slice(bytes).ok());
        let mut index: Value = index.unwrap_or_default();
        let file = format!("{tensor}.safetensors");
        index["weight_map"][tensor] = json!(file);
        self.weight_files.push((file, bytes));
        self.weight_bytes += bytes;
        self.json(INDEX, &index)
    }

    /// Moves a part of the first shard into a tensor with this name, which stands for that tensor in all layers.
    pub(super) fn containing(mut self, tensor: &str, bytes: u64) -> Self {
        self.weight_files[0].1 -= bytes;
        self.weight_bytes -= bytes;
        self.table(&format!("model.layers.0.{tensor}.weight"), bytes)
    }
}

/// Returns a GLM-5 with the tensors that tensor parallelism does not divide. The router has 16 bits, and the others 8.
pub(super) fn glm_5(repo: &'static str, config: &Value, bytes: u64, indexers: u64) -> Family {
    Family::new("GLM", repo, config)
        .byte_level(GLM)
        .template_file()
        .shards(8, bytes)
        .containing("self_attn.q_a_proj", 78 * 6144 * 2048)
        .containing("self_attn.kv_a_proj_with_mqa", 78 * 6144 * 576)
        .containing("self_attn.indexer.wq_b", indexers * 2048 * 32 * 128)
        .containing("self_attn.indexer.wk", indexers * 6144 * 128)
        .containing("mlp.gate", 75 * 6144 * 256 * 2)
}

pub(super) fn glm_5_3() -> Family {
    glm_5("zai-org/GLM-5.3", &glm_5_2_config(), 755_000 * MB, 21)
}

fn with_vision(class: &str, model_type: &str, text: &Value) -> Value {
    json!({ "architectures": [class], "model_type": model_type, "text_config": text, "vision_config": {"patch_size": 14} })
}

fn glm_flash() -> Family {
    let kind = |layer: usize| if layer % 4 == 3 { "deepseek_sparse_attention" } else { "linear_attention" };
    let text = json!({
        "model_type": "glm5_next_text", "num_hidden_layers": 45, "hidden_size": 4096, "num_attention_heads": 64, "kv_lora_rank": 512,
        "qk_nope_head_dim": 256, "qk_rope_head_dim": 0, "v_head_dim": 256, "index_head_dim": 128, "index_kpool": 4,
        "layer_types": (0..45).map(kind).collect::<Vec<_>>(), "max_position_embeddings": 1_048_576, "n_routed_experts": 288,
        "linear_attn_config": {"head_dim": 128, "num_heads": 64, "short_conv_kernel_size": 4}, "vocab_size": 154_880,
        "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},
    });

    Family::new(
        "GLM",
        "zai-org/GLM-5.3-Flash",
        &with_vision("Glm5NextForConditionalGeneration", "glm5_next", &text),
    )
    .byte_level(GLM)
    .template_file()
    .shards(8, 328_000 * MB)
}

/// Returns the language model of a Qwen in which three of four layers are gated delta networks.
fn qwen_text(
    model_type: &str,
    layers: usize,
    width: usize,
    heads: usize,
    kv_heads: usize,
    value_heads: usize,
) -> Value {
    json!({
        "model_type": model_type, "num_hidden_layers": layers, "hidden_size": width, "num_attention_heads": heads,
        "num_key_value_heads": kv_heads, "head_dim": 256, "max_position_embeddings": 262_144, "vocab_size": 248_320,
        "layer_types": interleaved("linear_attention", 4, layers), "linear_key_head_dim": 128, "linear_num_key_heads": 16,
        "linear_num_value_heads": value_heads, "linear_value_head_dim": 128, "mamba_ssm_dtype": "float32",
    })
}

fn qwen_3_8() -> Family {
    let text = qwen_text("qwen3_5_text", 64, 5120, 24, 4, 48);
    Family::new(
        "Qwen3.8",
        "Qwen/Qwen3.8-27B",
        &with_vision("Qwen3_5ForConditionalGeneration", "qwen3_5", &text),
    )
    .byte_level(QWEN)
    .template_file()
    .shards(8, 55_600 * MB)
}

/// vLLM's kernels give it the shape of Qwen3.6-35B-A3B. Its prompts are built by code, so it has no chat template.
fn qwen_4() -> Family {
    let text = qwen_text("qwen4_moe_text", 40, 2048, 16, 2, 32);
    Family::new(
        "Qwen4",
        "Qwen/Qwen4-35B-A3B",
        &with_vision("Qwen4MoeForConditionalGeneration", "qwen4_moe", &text),
    )
    .byte_level(QWEN)
    .shards(8, 72_000 * MB)
    .table("model.layers.1.ple.ngram_embedding.shard_0.weight", 38 << 30)
}

pub(super) fn minimax_m3() -> Family {
    let text = json!({
        "num_hidden_layers": 60, "hidden_size": 6144, "num_attention_heads": 64, "num_key_value_heads": 4, "head_dim": 128,
        "max_position_embeddings": 1_048_576, "num_local_experts": 128, "vocab_size": 200_064,
        "sparse_attention_config": {"sparse_index_dim": 128, "sparse_block_size": 128},
    });

    let config = with_vision("MiniMaxM3SparseForConditionalGeneration", "minimax_m3_vl", &text);
    Family::new("MiniMax", "MiniMaxAI/MiniMax-M3", &config)
        .byte_level(GLM)
        .template_file()
        .shards(8, 854_000 * MB)
        .containing("block_sparse_moe.gate", 60 * 6144 * 128 * 4)
}

/// DeepSeek V4.1 has no chat template, since code builds its prompts.
pub(super) fn deepseek_v41() -> Family {
    let ratios = [vec![0; 2], vec![2; 18], vec![1; 20]].concat();
    let text = json!({
        "model_type": "deepseek_v41_text", "num_hidden_layers": 40, "hidden_size": 5120, "num_attention_heads": 64,
        "num_key_value_heads": 1, "head_dim": 512, "qk_rope_head_dim": 64, "index_head_dim": 128, "sliding_window": 128,
        "compress_ratios": ratios, "kv_source_layer_ids": [2, 8, 14, 20], "engram_layer_ids": [1, 14], "n_routed_experts": 384,
        "max_position_embeddings": 1_048_576, "vocab_size": 129_280, "quantization_config": {"quant_method": "fp8"},
    });

    Family::new(
        "DeepSeek",
        "deepseek-ai/DeepSeek-V4.1-Flash",
        &with_vision("DeepseekV41ForCausalLM", "deepseek_v41", &text),
    )
    .byte_level(TOKENIZER)
    .shards(8, 308_000 * MB)
    .containing("attn.wkv", 40 * 5120 * 512)
    .containing("ffn.gate", 40 * 5120 * 384 * 2)
    .table("layers.1.engram.embed.weight", 101_500 * MB)
    .table("layers.14.engram.embed.weight", 101_500 * MB)
}

/// Only the code in its repository can read its configuration.
fn mimo() -> Family {
    let is_windowed = |layer: usize| u8::from(layer != 0 && layer % 6 != 5);
    let config = json!({
        "architectures": ["MiMoV2ForCausalLM"], "model_type": "mimo_v2", "num_hidden_layers": 48, "hidden_size": 4096,
        "num_attention_heads": 64, "num_key_value_heads": 4, "swa_num_key_value_heads": 8, "head_dim": 192, "v_head_dim": 128,
        "sliding_window": 128, "hybrid_layer_pattern": (0..48).map(is_windowed).collect::<Vec<_>>(), "n_routed_experts": 256,
        "max_position_embeddings": 1_048_576, "vocab_size": 152_576, "quantization_config": {"quant_method": "fp8"},
        "auto_map": {"AutoConfig": "configuration_mimo_v2.MiMoV2Config", "AutoModelForCausalLM": "modeling_mimo_v2.MiMoV2ForCausalLM"},
    });

    Family::new("MiMo", "XiaomiMiMo/MiMo-V2.6-Flash-RL", &config)
        .byte_level(QWEN)
        .template_file()
        .shards(8, 173_000 * MB)
}

/// The markers of Hy4 have suffixes, which the node does not know.
fn hy_4() -> Family {
    const TEMPLATE: &str = "{{ tools | tojson }}{% for m in messages %}{{ m.role }}: {% if m.reasoning_content %}<think:a1>\
        {{ m.reasoning_content }}</think:a1>{% endif %}{{ m.content }}{% for c in m.tool_calls %}<tool_call:a1>{{ c.function.name }}\
        </tool_call:a1>{% endfor %}{{ eos_token }}{% endfor %}assistant: ";

    let kind = |layer: usize| {
        if layer < 2 || layer % 4 == 1 { "deepseek_sparse_attention" } else { "sliding_attention" }
    };
    let text = json!({
        "model_type": "hy_v4_flash", "num_hidden_layers": 42, "hidden_size": 3072, "num_attention_heads": 32, "kv_lora_rank": 512,
        "qk_nope_head_dim": 192, "qk_rope_head_dim": 64, "v_head_dim": 256, "index_head_dim": 128, "sliding_window": 512,
        "layer_types": (0..42).map(kind).collect::<Vec<_>>(), "max_position_embeddings": 1_048_576, "n_routed_experts": 512,
    });

    Family::new(
        "Hy4",
        "tencent/Hy4-flash",
        &with_vision("HYV4FlashForConditionalGeneration", "hy_v4_flash", &text),
    )
    .byte_level(TOKENIZER)
    .file("chat_template.jinja", TEMPLATE)
    .shards(8, 313_000 * MB)
    .table("model.layers.1.engram_layer.multi_head_embedding.embedding.weight", 127_000 * MB)
}
