//! The layout of a decoder: the tensor-parallel sizes that vLLM and SGLang accept, and the data type of its weights.
//!
//! A refused size cannot be used at all, so only rules that always hold are checked. Experts are left out, because engines pad them.

use std::num::Saturating;

use helixflow_model::{AdapterLayout, CacheSplit, ModelLayout, NodeInventory};
use serde_json::Value;

use super::config::{Config, HEADS, HIDDEN_SIZE, size};
use super::kv::{self, CacheFormat, KV_HEADS};
use super::{HALF, ShapeError, Size};

/// Names of the number of experts.
const EXPERTS: &[&str] = &["num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts"];
const EXPERT_WIDTH: &str = "moe_intermediate_size";
/// Names of the numbers of heads in recurrent layers.
const RECURRENT_HEADS: [&str; 3] = ["linear_num_key_heads", "linear_num_value_heads", "mamba_num_heads"];

pub(super) fn read(config: &Config, layers: u32) -> Result<ModelLayout, ShapeError> {
    let split = |gpus: u32| {
        let cache = |value| {
            kv::profile(config, layers, CacheFormat { gpus: Saturating(gpus.into()), value }, &mut Vec::new())
        };
        Ok(CacheSplit { gpus, kv: cache(HALF)?, kv_8bit: cache(Saturating(1))? })
    };

    let sizes =
        (1..=NodeInventory::MAX_GPUS as u32).filter(|gpus| *gpus == 1 || divides(config, (*gpus).into()));
    let is_tied = config.anywhere("tie_word_embeddings").is_some_and(|tied| tied == true);
    let embedding =
        config.size(&["vocab_size"]).unwrap_or_default() * config.size(HIDDEN_SIZE).unwrap_or_default();
    Ok(ModelLayout {
        splits: sizes.map(split).collect::<Result<_, ShapeError>>()?,
        value_bytes: value_bytes(config),
        adapter: adapter(config, Saturating(layers.into())),
        embedding_values: if is_tied { embedding } else { embedding + embedding }.0,
    })
}

/// Each linear layer gets a vector as long as its input, and one as long as its output. Tensor parallelism divides the side that is not
/// the hidden state. Latent and recurrent layers count as ordinary attention, and experts dwarf the difference.
fn adapter(config: &Config, layers: Size) -> AdapterLayout {
    let [one, two, three, four] = [1, 2, 3, 4].map(Saturating);
    let size = |names| config.size(names);
    let hidden = size(HIDDEN_SIZE).unwrap_or_default();
    let heads = size(HEADS).unwrap_or(one).max(one);
    let attention =
        two * (heads + size(KV_HEADS).unwrap_or(heads)) * size(&["head_dim"]).unwrap_or(hidden / heads);
    let width = size(&["intermediate_size"]).unwrap_or(four * hidden);

    let experts = size(EXPERTS).unwrap_or_default();
    let sparse = layers - size(&["first_k_dense_replace"]).unwrap_or_default();
    let in_experts = sparse * experts * three;
    AdapterLayout {
        divided: (layers * (attention + three * width) + in_experts * size(&[EXPERT_WIDTH]).unwrap_or(width))
            .0,
        replicated: (layers * (four + three) * hidden).0,
        replicated_in_experts: (in_experts * hidden).0,
    }
}

fn divides(config: &Config, gpus: u64) -> bool {
    let is_even = |count: Option<Size>| count.is_none_or(|count| count.0.is_multiple_of(gpus));
    let kv_heads = config.size(KV_HEADS).filter(|_| !config.has_any(&["kv_lora_rank"]));

    // Each GPU gets whole blocks of an FP8 checkpoint.
    let block =
        config.anywhere("quantization_config").and_then(|keys| size(keys.pointer("/weight_block_size/0")?));

    let width = config
        .size(&["intermediate_size"])
        .filter(|_| !config.has_any(EXPERTS) && !config.has_any(&[EXPERT_WIDTH]));
    let blocks = width.map(|width| Saturating(width.0.div_ceil(block.map_or(1, |block| block.0))));
    is_even(config.size(HEADS))
        && (is_even(kv_heads) || kv_heads.is_some_and(|heads| gpus.is_multiple_of(heads.0)))
        && RECURRENT_HEADS.iter().all(|key| is_even(config.size(&[key])))
        && is_even(blocks)
}

fn value_bytes(config: &Config) -> u32 {
    let dtype =
        ["dtype", "torch_dtype"].into_iter().find_map(|key| config.anywhere(key).and_then(Value::as_str));
    match dtype {
        _ if ["quantization_config", "quantization"]
            .into_iter()
            .any(|key| config.anywhere(key).is_some()) =>
        {
            0
        }
        Some("float32") => 4,
        _ => 2,
    }
}
