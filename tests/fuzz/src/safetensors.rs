//! Fuzzes the readers of safetensors files and their configuration.
//!
//! An input is the JSON header of a file, followed by the texts of `SMALL_FILES`, each after a zero byte. Tensors without
//! `data_offsets` get consecutive ones: otherwise nearly every mutation of a shape would stop at the check of its size.

use std::collections::BTreeMap;
use std::io::Write;

use helixflow_base::{LayerRange, Quantization};
use helixflow_engine::safetensors::{SafetensorsFile, SafetensorsModel};
use serde_json::{Map, Value, json};

use crate::model::{DATA_BYTES, HUGE_FILE, compute, describe};
use crate::tiny_models::{ARCHITECTURES, EXPERTS, HEADS, WIDTH, tensors};

const SMALL_FILES: [&str; 4] =
    ["config.json", "modules.json", "1_Pooling/config.json", "sentence_bert_config.json"];
const NAME: &str = "model.safetensors";

/// Reads an input in every way; `None` if it is not a model that computes.
pub fn exercise(input: &[u8]) -> Option<()> {
    _ = SafetensorsFile::from_header(NAME, input, HUGE_FILE);
    let mut parts = input.split(|byte| *byte == 0);
    let json = parts.next()?;
    let json = with_offsets(json).unwrap_or_else(|| json.to_vec());
    let header = [&(json.len() as u64).to_le_bytes()[..], &json].concat();
    let small: BTreeMap<_, _> =
        SMALL_FILES.map(str::to_owned).into_iter().zip(parts.map(<[u8]>::to_vec)).collect();
    let quantization = [Quantization::None, Quantization::Q8_0, Quantization::Q4K][input.len() % 3];

    let file = SafetensorsFile::from_header(NAME, &header, HUGE_FILE).ok()?;
    let model = SafetensorsModel::new(&small, vec![file], quantization).ok()?;
    _ = (
        model.weight_bytes(),
        model.outside_layers_bytes(),
        model.byte_ranges(LayerRange { first: 0, end: 1 }),
    );
    describe(&model);

    let mut stored = tempfile::NamedTempFile::new().ok()?;
    stored.write_all(&header).ok()?;
    stored.as_file().set_len((header.len() + DATA_BYTES) as u64).ok()?;
    let file = SafetensorsFile::open(NAME, stored.path()).ok()?;
    compute(&SafetensorsModel::new(&small, vec![file], quantization).ok()?)
}

/// Returns the header with offsets for its tensors; `None` if it has some, or is invalid.
fn with_offsets(json: &[u8]) -> Option<Vec<u8>> {
    let mut header: Map<String, Value> = serde_json::from_slice(json).ok()?;
    let mut end: u64 = 0;
    for tensor in header.values_mut() {
        let tensor = tensor.as_object_mut().filter(|tensor| !tensor.contains_key("data_offsets"))?;
        let element: u64 = if tensor.get("dtype")? == "F32" { 4 } else { 2 };
        let mut shape = tensor.get("shape")?.as_array()?.iter();
        let start = end;
        let bytes = shape.try_fold(element, |bytes, size| bytes.checked_mul(size.as_u64()?))?;
        end = start.checked_add(bytes)?;
        tensor.insert("data_offsets".to_owned(), json!([start, end]));
    }

    serde_json::to_vec(&header).ok()
}

/// Returns a model of each architecture, and the first one also with its offsets.
pub fn seeds() -> Vec<Vec<u8>> {
    let dtypes = ["BF16", "F16", "F32"].into_iter().cycle();
    let seed = |((architecture, model_type), dtype): ((&str, &str), &str)| {
        let entry = |(name, shape)| (name, json!({ "dtype": dtype, "shape": shape }));
        let header: Map<String, Value> = tensors(architecture, false).into_iter().map(entry).collect();
        let mut parts = vec![header.into(), config(architecture, model_type)];
        if architecture == "bert" {
            let module = |path, class| json!({ "path": path, "type": format!("sentence_transformers.models.{class}") });
            parts.push(json!([module("", "Transformer"), module("1_Pooling", "Pooling")]));
            parts.extend([json!({ "pooling_mode_mean_tokens": true }), json!({ "max_seq_length": 8 })]);
        }

        parts.iter().map(|part| part.to_string().into_bytes()).collect::<Vec<_>>()
    };
    let mut seeds: Vec<_> = ARCHITECTURES.into_iter().zip(dtypes).map(seed).collect();
    seeds.push(vec![with_offsets(&seeds[0][0]).unwrap_or_default(), seeds[0][1].clone()]);
    seeds.iter().map(|parts| parts.join(&0)).collect()
}

fn config(architecture: &str, model_type: &str) -> Value {
    let mut config = json!({
        "model_type": model_type, "num_hidden_layers": 1, "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_attention_heads": HEADS,
        "num_key_value_heads": HEADS, "head_dim": WIDTH / HEADS, "max_position_embeddings": WIDTH, "tie_word_embeddings": true,
        "rope_theta": 1e4, "rms_norm_eps": 1e-5,
    });

    let factors = [1; WIDTH / HEADS / 2];
    let more = match architecture {
        "llama" => json!({ "rope_scaling": {
            "rope_type": "llama3", "factor": 8, "low_freq_factor": 1, "high_freq_factor": 4, "original_max_position_embeddings": 8,
        }}),
        "qwen3moe" => {
            json!({ "num_experts": EXPERTS, "num_experts_per_tok": 1, "moe_intermediate_size": WIDTH, "norm_topk_prob": true })
        }
        "gemma3" => {
            json!({ "sliding_window": 8, "query_pre_attn_scalar": 16, "layer_types": ["sliding_attention"] })
        }
        "granite" => {
            json!({ "embedding_multiplier": 2, "attention_multiplier": 1, "residual_multiplier": 1, "logits_scaling": 2 })
        }
        "granitemoe" => json!({ "num_local_experts": EXPERTS, "num_experts_per_tok": 1 }),
        "smollm3" => json!({ "no_rope_layers": [0] }),
        "phi3" => json!({
            "partial_rotary_factor": 1, "original_max_position_embeddings": 8,
            "rope_scaling": { "type": "longrope", "short_factor": factors, "long_factor": factors },
        }),
        _ => json!({}),
    };
    more.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_is_a_model_that_computes() {
        let refused = seeds().into_iter().filter(|seed| exercise(seed).is_none());
        assert_eq!(Vec::from_iter(refused.map(|seed| String::from_utf8_lossy(&seed).into_owned())), [""; 0]);
    }
}
