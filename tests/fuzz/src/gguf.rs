//! Fuzzes the GGUF reader. An input is the start of a file, which zeros follow.

use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::GgufWriter;

use crate::model::{DATA_BYTES, HUGE_FILE, compute, describe};
use crate::tiny_models::{ARCHITECTURES, EXPERTS, HEADS, WIDTH, tensors};

/// Reads an input in every way; `None` if it is not a model that computes.
pub fn exercise(input: &[u8]) -> Option<()> {
    let header = || GgufFile::from_header(input.to_vec(), HUGE_FILE).ok();
    if let Some(file) = header() {
        let metadata = file.metadata();
        for key in ["tokenizer.ggml.tokens", "tokenizer.ggml.scores", "tokenizer.ggml.token_type"] {
            _ = (metadata.strings(key).map(Iterator::count), metadata.floats(key).map(Iterator::count));
            _ = (metadata.signed_integers(key).map(Iterator::count), metadata.integers(key));
        }

        describe(&file);
        _ = file.cuts();
        _ = GgufFile::join([file].into_iter().chain(header()).collect());
        _ = header().map(|part| GgufFile::join(vec![part]).map(|joined| joined.cuts()));
    }

    compute(&GgufFile::from_bytes([input, &vec![0; DATA_BYTES]].concat()).ok()?)
}

/// Returns the header of a model of each architecture.
pub fn seeds() -> Vec<Vec<u8>> {
    let kinds = [TensorType::Q4_0, TensorType::Q8_0, TensorType::F16].into_iter().cycle();
    ARCHITECTURES.into_iter().zip(kinds).map(|((architecture, _), kind)| seed(architecture, kind)).collect()
}

fn seed(architecture: &str, kind: TensorType) -> Vec<u8> {
    let mut writer = GgufWriter::new();
    let key = |name: &str| format!("{architecture}.{name}");
    writer.string("general.architecture", architecture).u32("general.alignment", 32);
    writer.strings("tokenizer.ggml.tokens", &["a", "b"]).floats("tokenizer.ggml.scores", &[0.0, 1.0]);
    writer.signed_integers("tokenizer.ggml.token_type", &[1, 3]).string(&key("rope.scaling.type"), "none");

    let widths = ["embedding_length", "feed_forward_length", "expert_feed_forward_length", "context_length"];
    let heads = ["attention.head_count", "attention.head_count_kv"];
    let head_sizes = ["attention.key_length", "attention.value_length", "rope.dimension_count"];
    let mut sizes =
        vec![(&widths[..], WIDTH), (&heads, HEADS), (&head_sizes, WIDTH / HEADS), (&["block_count"], 1)];

    match architecture {
        "qwen3moe" | "granitemoe" => sizes.push((&["expert_count", "expert_used_count"], EXPERTS)),
        "gemma3" => sizes.push((&["attention.sliding_window"], 8)),
        "phi3" => sizes.push((&["rope.scaling.original_context_length"], 8)),
        "bert" => sizes.push((&["pooling_type"], 1)),
        _ => {}
    }

    for (names, size) in sizes {
        names.iter().for_each(|name| _ = writer.u32(&key(name), size as u32));
    }

    let mut factors = vec!["attention.layer_norm_rms_epsilon", "attention.layer_norm_epsilon"];
    if architecture.starts_with("granite") {
        factors.extend(["embedding_scale", "attention.scale", "residual_scale", "logit_scale"]);
    }

    factors.iter().for_each(|name| _ = writer.f32(&key(name), 0.001));
    writer.f32(&key("rope.freq_base"), 1e4);
    for (name, shape) in tensors(architecture, true) {
        let kind = if shape.len() == 1 { TensorType::F32 } else { kind };
        let bytes = vec![0; kind.row_bytes(shape.iter().product()).unwrap_or(0)];
        writer.tensor(&name, kind as u32, &Vec::from_iter(shape.iter().rev().copied()), &bytes);
    }

    let mut file = writer.to_bytes();

    // Cuts off the data, but not the zeros of the last tensor's offset.
    file.truncate(file.iter().rposition(|byte| *byte != 0).unwrap_or(0) + size_of::<u64>());
    file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_is_a_model_that_computes() {
        let refused = ARCHITECTURES.iter().zip(seeds()).filter(|(_, seed)| exercise(seed).is_none());
        assert_eq!(Vec::from_iter(refused.map(|((name, _), _)| *name)), [""; 0]);
    }
}
