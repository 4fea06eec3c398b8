//! The longest context of a model. vLLM refuses to start with a longer one than it derives itself, so this follows its rules.

use std::collections::BTreeMap;

use helixflow_model::ModelTask;
use serde_json::Value;

use super::config::{Config, read_json, size};
use super::{ShapeError, tokens};

/// The names of the limit. The smallest value counts.
const LIMITS: [&str; 7] = [
    "max_position_embeddings",
    "n_positions",
    "max_seq_len",
    "seq_length",
    "max_sequence_length",
    "max_seq_length",
    "seq_len",
];
/// The context that vLLM assumes if the model states none.
const DEFAULT_CONTEXT: u64 = 2048;
/// The types of RoPE scaling whose factor is already part of `max_position_embeddings`.
const ALREADY_SCALED: [&str; 6] =
    ["su", "longrope", "llama3", "yarn", "deepseek_yarn", "deepseek_llama_scaling"];

/// Returns the longest context in tokens.
pub(super) fn longest(
    config: &Config,
    files: &BTreeMap<String, Vec<u8>>,
    task: ModelTask,
    is_encoder: bool,
    notes: &mut Vec<String>,
) -> Result<u32, ShapeError> {
    let limit =
        |file, key| Ok(read_json(files, file)?.and_then(|keys| size(keys.get(key)?)).map(|size| size.0));
    let mut trained = None;
    if task == ModelTask::Embed {
        trained = limit("sentence_bert_config.json", "max_seq_length")?;
    }

    if is_encoder && trained.is_none() {
        trained = limit("tokenizer_config.json", "model_max_length")?;
    }

    let context = positions(config).into_iter().chain(trained).min().unwrap_or_else(|| {
        notes.push(format!("the model states no context length, so {DEFAULT_CONTEXT} tokens are assumed"));
        DEFAULT_CONTEXT
    });
    Ok(tokens(context).max(1))
}

/// Returns the number of positions that the architecture allows.
fn positions(config: &Config) -> Option<u64> {
    let smallest = || LIMITS.into_iter().filter_map(|key| config.size(&[key])).min();
    let stated = config.size(&["model_max_length"]).or_else(smallest)?.0;
    let model_type = config.model_type();
    if ["roberta", "camembert", "mpnet"].iter().any(|name| model_type.contains(name)) {
        // Their positions start after the id of the padding token.
        let padding = config.get("pad_token_id").and_then(Value::as_u64).unwrap_or(1);
        return Some(stated.saturating_sub(padding).saturating_sub(1));
    }

    // Gemma 3 states the scaled length, although its scaling is linear.
    let factor = rope_factor(config).filter(|_| !model_type.contains("gemma3"));
    Some(factor.map_or(stated, |factor| (stated as f64 * factor) as u64))
}

fn rope_factor(config: &Config) -> Option<f64> {
    let rope = config.get("rope_scaling").or_else(|| config.get("rope_parameters"))?;
    let factor = |rope: &Value| {
        let kind = rope.get("rope_type").or_else(|| rope.get("type"))?.as_str()?;
        rope.get("factor")?.as_f64().filter(|factor| *factor > 0.0 && !ALREADY_SCALED.contains(&kind))
    };

    // The parameters may be given for each type of layer.
    factor(rope).or_else(|| rope.as_object()?.values().find_map(factor))
}
