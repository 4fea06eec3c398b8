//! Reads the traits of a model that decide whether an attached engine can load it. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use helixflow_engine::safetensors::SafetensorsFile;
use helixflow_model::ModelTraits;
use helixflow_text::TemplateSupport;
use serde_json::Value;

use super::shape::read_json;
use crate::shard::ModelInput;
use crate::weights::SmallFiles;

/// The most classes and kinds of tensors that are kept. A table in host memory is among the largest tensors.
const MAX_ENTRIES: usize = 64;
/// The most characters of a name.
const MAX_NAME: usize = 200;

pub(super) fn read(small: &SmallFiles, headers: &[SafetensorsFile], input: &ModelInput) -> ModelTraits {
    let [config, tokenizer] = ["config.json", "tokenizer_config.json"]
        .map(|file| read_json(small, file).ok().flatten().unwrap_or_default());
    let classes = config["architectures"].as_array().into_iter().flatten().filter_map(Value::as_str);

    // A tokenizer has a slow and a fast class, of which either may be null.
    let class = |value: &Value| {
        Some(short(value.as_str().or_else(|| value.as_array()?.iter().find_map(Value::as_str))?))
    };
    let mapped = [&config, &tokenizer].into_iter().filter_map(|file| file["auto_map"].as_object()).flatten();
    let support = input.support();

    let bounded =
        |names: Vec<String>| names.iter().take(MAX_ENTRIES).map(|name| short(name)).collect::<Vec<_>>();
    let [pooling, embedding_modules] = super::pooling::read(small).unwrap_or_default().map(bounded);
    ModelTraits {
        classes: classes.take(MAX_ENTRIES).map(short).collect(),
        auto_map: mapped
            .filter_map(|(key, value)| Some((short(key), class(value)?)))
            .take(MAX_ENTRIES)
            .collect(),
        has_tokenizer_file: small.contains_key("tokenizer.json"),
        node_renders: support != TemplateSupport::None,
        node_parses_reasoning: matches!(support, TemplateSupport::WithoutTools | TemplateSupport::Full),
        node_parses_calls: support == TemplateSupport::Full,
        takes_images: input.takes_images,
        has_response_template: input.has_response_template,
        tensor_bytes: tensor_bytes(headers),
        pooling,
        embedding_modules,
    }
}

fn short(name: &str) -> String {
    name.chars().filter(|character| !character.is_control()).take(MAX_NAME).collect()
}

fn tensor_bytes(headers: &[SafetensorsFile]) -> BTreeMap<String, u64> {
    let mut kinds = BTreeMap::<String, u64>::new();
    for (name, bytes) in headers.iter().flat_map(SafetensorsFile::tensor_sizes) {
        let sum = kinds.entry(short(&without_indexes(name))).or_default();
        *sum = sum.saturating_add(bytes);
    }

    let mut kinds = Vec::from_iter(kinds);
    kinds.sort_by_key(|(_, bytes)| Reverse(*bytes));
    kinds.into_iter().take(MAX_ENTRIES).collect()
}

/// Turns `layers.3.table.shard_12.w2` into `layers.N.table.shard_N.w2`.
fn without_indexes(name: &str) -> String {
    let part = |part: &str| match part.trim_end_matches(|character: char| character.is_ascii_digit()) {
        stem if stem != part && (stem.is_empty() || stem.ends_with('_')) => format!("{stem}N"),
        _ => part.to_owned(),
    };
    name.split('.').map(part).collect::<Vec<_>>().join(".")
}
