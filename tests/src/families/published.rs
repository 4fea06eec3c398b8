//! Runs of vLLM on H200s whose KV cache has been published. `docs/reference/measurements.md` names the sources.

use serde_json::json;

use super::coding::{deepseek_v41, glm_5, glm_5_3, minimax_m3};
use super::latent::{glm_5_2_config, like_v3};
use super::{Family, MB};

/// A model as somebody has run it.
#[derive(Clone, Debug)]
pub struct PublishedRun {
    /// The repository.
    pub model: Family,
    /// The tensor-parallel size.
    pub gpus: u32,
    /// The value of `--gpu-memory-utilization`. No source states it, so this is the default of the run's time.
    pub fraction: f64,
    /// The KV cache on each GPU, in GiB.
    pub cache_gib: f64,
}

/// Returns the runs of vLLM whose KV cache has been published.
#[must_use]
pub fn published_runs() -> Vec<PublishedRun> {
    vec![
        PublishedRun { model: glm_5_1(), gpus: 8, fraction: 0.92, cache_gib: 34.86 },
        PublishedRun { model: kimi_k2_thinking(), gpus: 8, fraction: 0.9, cache_gib: 46.8 },
        PublishedRun { model: deepseek_v41(), gpus: 4, fraction: 0.92, cache_gib: 38.5 },
        PublishedRun { model: glm_5_3(), gpus: 8, fraction: 0.92, cache_gib: 23.0 },
        PublishedRun { model: minimax_m3(), gpus: 8, fraction: 0.92, cache_gib: 3.5 },
    ]
}

/// Returns GLM-5.1, which has the dimensions of GLM-5.2, but an indexer in every layer.
fn glm_5_1() -> Family {
    let mut config = glm_5_2_config();
    config["indexer_types"] = json!(vec!["full"; 78]);
    config["max_position_embeddings"] = json!(202_752);

    glm_5("zai-org/GLM-5.1-FP8", &config, 756_000 * MB, 78)
}

/// Returns Kimi-K2-Thinking, whose experts have 4 bits and whose other weights have 16.
fn kimi_k2_thinking() -> Family {
    let config = like_v3(json!({
        "model_type": "kimi_k2", "num_attention_heads": 64, "num_key_value_heads": 64, "max_position_embeddings": 262_144,
        "n_routed_experts": 384, "num_nextn_predict_layers": 0, "vocab_size": 163_840,
        "quantization_config": {"quant_method": "compressed-tensors"},
    }));

    Family::new("Kimi", "moonshotai/Kimi-K2-Thinking", &config)
        .tiktoken()
        .template_file()
        .shards(8, 594_000 * MB)
        .containing("self_attn.q_a_proj", 61 * 7168 * 1536 * 2)
        .containing("self_attn.kv_a_proj_with_mqa", 61 * 7168 * 576 * 2)
        .containing("mlp.gate", 60 * 7168 * 384 * 2)
}
