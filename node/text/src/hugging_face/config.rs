//! Reads what the files beside `tokenizer.json` say about text: special tokens, end tokens and the chat template.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::HuggingFaceError;
use super::added_tokens::AddedToken;

/// The small files of a model by their paths.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

const TOKENIZER_CONFIG: &str = "tokenizer_config.json";
/// The tokens that transformers knows by name, in the order in which it gives ids to those that the vocabulary lacks.
const STANDARD_NAMES: [&str; 7] =
    ["bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token"];

/// The tokens that `tokenizer_config.json` and `special_tokens_map.json` declare.
pub(super) struct TokenizerConfig {
    /// The texts of `bos_token`, `image_token` and the like.
    pub(super) named: BTreeMap<String, String>,
    /// The named tokens, and the special ones without a name.
    pub(super) special: Vec<AddedToken>,
    /// The tokens of `added_tokens_decoder`, by rising id.
    pub(super) added: Vec<AddedToken>,
}

impl TokenizerConfig {
    pub(super) fn read(files: &Files) -> Result<Self, HuggingFaceError> {
        let mut config = object(files, TOKENIZER_CONFIG)?;
        let listed = config.remove("added_tokens_decoder");
        if listed.is_none() {
            // The older layout, in which this file takes precedence.
            config.extend(object(files, "special_tokens_map.json")?);
        }

        let listed = listed.iter().filter_map(Value::as_object).flatten();
        let added: BTreeMap<u32, AddedToken> =
            listed.filter_map(|(id, value)| Some((id.parse().ok()?, token(value, false)?))).collect();
        let extra = ["extra_special_tokens", "additional_special_tokens"].map(|key| config.get(key));
        let extra = || extra.iter().flatten();
        let named = config.iter().filter(|(name, _)| name.ends_with("_token"));
        let named = named.chain(extra().filter_map(|tokens| tokens.as_object()).flatten());
        let mut named: Vec<_> = named.filter_map(|(name, value)| Some((name, token(value, true)?))).collect();
        named.sort_by_key(|(name, _)| STANDARD_NAMES.iter().take_while(|standard| standard != name).count());

        let unnamed =
            extra().filter_map(|tokens| tokens.as_array()).flatten().filter_map(|value| token(value, true));
        Ok(Self {
            named: named.iter().map(|(name, token)| ((*name).clone(), token.content.clone())).collect(),
            special: named.into_iter().map(|(_, token)| token).chain(unnamed).collect(),
            added: added.into_values().collect(),
        })
    }
}

/// Reads a token that is given as its text, or as an object with `content` and optional flags.
fn token(value: &Value, is_special: bool) -> Option<AddedToken> {
    let flag = |name| value.get(name).and_then(Value::as_bool);
    let special = is_special || flag("special") == Some(true);
    Some(AddedToken {
        content: value.get("content").unwrap_or(value).as_str()?.to_owned(),
        single_word: flag("single_word").unwrap_or(false),
        lstrip: flag("lstrip").unwrap_or(false),
        rstrip: flag("rstrip").unwrap_or(false),
        normalized: flag("normalized").unwrap_or(!special),
        special,
    })
}

/// Returns `eos_token_id` of `generation_config.json`, or else of `config.json`.
pub(super) fn end_token_ids(files: &Files) -> Result<Vec<u32>, HuggingFaceError> {
    for file in ["generation_config.json", "config.json"] {
        let config = Value::Object(object(files, file)?);
        let values = ["/eos_token_id", "/text_config/eos_token_id"].into_iter();
        let Some(value) = values.filter_map(|path| config.pointer(path)).find(|value| !value.is_null())
        else {
            continue;
        };

        let ids = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        return Ok(ids.iter().filter_map(|id| u32::try_from(id.as_u64()?).ok()).collect());
    }

    Ok(Vec::new())
}

/// Returns the chat template among the small files of a model: `chat_template.jinja`, or else that of
/// `tokenizer_config.json`, or else that of `chat_template.json`. Of several templates, it is the one named `default`.
pub fn chat_template(files: &BTreeMap<String, Vec<u8>>) -> Option<String> {
    let in_json = |file| match object(files, file).ok()?.remove("chat_template")? {
        Value::String(template) => Some(template),
        Value::Array(templates) => {
            let default = templates
                .iter()
                .find(|template| template.get("name").is_some_and(|name| name == "default"))?;
            Some(default.get("template")?.as_str()?.to_owned())
        }
        _ => None,
    };

    let own_file =
        content(files, "chat_template.jinja").map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    let templates =
        own_file.into_iter().chain([TOKENIZER_CONFIG, "chat_template.json"].into_iter().filter_map(in_json));

    // Jinja2 reads every line break of a template as a line feed.
    templates.map(|template| template.replace("\r\n", "\n")).find(|template| !template.trim().is_empty())
}

/// Returns a file without its byte order mark.
pub(super) fn content<'a>(files: &'a Files, file: &str) -> Option<&'a [u8]> {
    files.get(file).map(|bytes| bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes))
}

/// Returns the members of a JSON file; none if the file is missing.
fn object(files: &Files, file: &'static str) -> Result<Map<String, Value>, HuggingFaceError> {
    let Some(bytes) = content(files, file) else { return Ok(Map::new()) };
    serde_json::from_slice(bytes).or_else(|source| {
        // Python writes numbers that JSON lacks, as in the configurations of Mamba layers. None of them is read here.
        let finite = String::from_utf8_lossy(bytes).replace("Infinity", "0").replace("NaN", "0");
        serde_json::from_str(&finite).map_err(|_| HuggingFaceError::Json { file, source })
    })
}
