//! Reads `tokenizer.json`, and takes it apart into the steps that the library runs and those that this crate does.

use ahash::AHashMap;
use helixflow_base::TokenId;
use serde::Deserialize;
use serde_json::{Value, json};
use tokenizers::ConvertError;

use super::added_tokens::AddedToken;
use super::{HuggingFaceError, TOKENIZER_FILE, invalid};
use crate::framing::Framing;

/// The most steps of a normalizer, pre-tokenizer or decoder; published ones have fewer than ten.
const MAX_STEPS: usize = 64;
/// WordPiece needs cubic time in the length of a word. Published models give up at 100 to 512 characters.
const MAX_WORD_PIECE_CHARACTERS: u64 = 1024;

/// The file as it is published.
#[derive(Deserialize)]
struct PublishedFile {
    #[serde(default)]
    added_tokens: Vec<AddedToken>,
    model: Value,
    version: Option<String>,
    normalizer: Option<Value>,
    piece_normalizer: Option<Value>,
    pre_tokenizer: Option<Value>,
    post_processor: Option<Value>,
    decoder: Option<Value>,
}

/// The parts of the file, in the library's canonical form.
pub(super) struct TokenizerFile {
    pub(super) added_tokens: Vec<AddedToken>,
    /// A tokenizer that only normalizes.
    pub(super) normalizing: Value,
    /// A tokenizer for normalized text without added tokens.
    pub(super) encoding: Value,
    /// The character that is prepended to a text, but not to its pieces after an added token. The library would prepend it to each.
    pub(super) first_prefix: Option<char>,
    pub(super) decoders: Vec<Value>,
    post_processor: Value,
}

impl TokenizerFile {
    pub(super) fn read(bytes: &[u8]) -> Result<Self, HuggingFaceError> {
        let file: PublishedFile = serde_json::from_slice(bytes)
            .map_err(|source| HuggingFaceError::Json { file: TOKENIZER_FILE, source })?;
        let mut encoding = json!({
            "version": file.version.as_deref().unwrap_or("1.0"),
            "normalizer": sequence("normalizers", file.normalizer)?,
            "pre_tokenizer": sequence("pretokenizers", file.pre_tokenizer)?,
            "post_processor": file.post_processor,
        });
        encoding["model"] = file.model;

        if let Some(step) = file.piece_normalizer {
            encoding["piece_normalizer"] = step;
        }

        tokenizers::canonicalize_value(&mut encoding).map_err(|error| classify(&error))?;
        check_steps(&encoding)?;

        // Dropout is for training, and would give each node other ids.
        encoding["model"]["dropout"].take();

        let mut first_prefix = None;
        if let Some(spaces) = encoding.get_mut("piece_normalizer").filter(|step| step["prepend"] == "first") {
            spaces["prepend"] = "never".into();
            first_prefix = spaces["replacement"].as_str().and_then(|text| text.chars().next());
        }

        Ok(Self {
            added_tokens: file.added_tokens,
            normalizing: json!({
                "version": encoding["version"].clone(),
                "normalizer": encoding["normalizer"].take(),
                "model": { "type": "WordLevel", "vocab": { "?": 0 }, "unk_token": "?" },
            }),
            first_prefix,
            decoders: steps("decoders", file.decoder)?,
            post_processor: encoding["post_processor"].take(),
            encoding,
        })
    }

    pub(super) fn model(&self) -> &Value {
        &self.encoding["model"]
    }

    /// Returns the ids of the model's own tokens.
    pub(super) fn vocabulary(&self) -> Result<AHashMap<&str, u32>, HuggingFaceError> {
        let id = |id: &Value| u32::try_from(id.as_u64()?).ok();
        let ids = match &self.model()["vocab"] {
            Value::Object(ids) => ids.iter().map(|(text, value)| Some((text.as_str(), id(value)?))).collect(),
            Value::Array(scored) => {
                scored.iter().zip(0..).map(|(entry, id)| Some((entry[0].as_str()?, id))).collect()
            }
            _ => None,
        };
        ids.ok_or_else(|| invalid("its model has no valid vocabulary"))
    }

    /// Returns the special tokens that the post-processor adds, in a vocabulary of `count` tokens.
    pub(super) fn framing(&self, count: usize) -> Result<Framing, HuggingFaceError> {
        if self.post_processor.is_null() {
            return Ok(Framing::default());
        }

        let id = |id: &Value| {
            let known = id.as_u64().filter(|id| *id < count as u64).and_then(|id| u32::try_from(id).ok());
            let unknown =
                || invalid(format!("its post-processor adds token {id}, which the vocabulary lacks"));
            known.map(TokenId).ok_or_else(unknown)
        };

        let around = |template: &str| -> Result<Vec<Vec<TokenId>>, HuggingFaceError> {
            let pieces = self.post_processor[template].as_array().map_or(&[][..], Vec::as_slice);
            let runs = pieces.split(|piece| piece.get("seq").is_some());
            runs.map(|run| run.iter().filter_map(|piece| piece["ids"].as_array()).flatten().map(id).collect())
                .collect()
        };

        let [before, after] = around("single")?
            .try_into()
            .map_err(|_| invalid("its post-processor drops or repeats the text"))?;
        let mut framing = Framing::around_each(before, after);

        // The template for pairs is often an afterthought in a model that generates text.
        if let Ok(pair) = around("pair")?.try_into() {
            framing.pair = pair;
        }

        Ok(framing)
    }
}

fn classify(error: &ConvertError) -> HuggingFaceError {
    match error {
        ConvertError::ByteLevelAddPrefixSpace
        | ConvertError::ByteLevelNotLast { .. }
        | ConvertError::ByteLevelOnNonBpeModel { .. }
        | ConvertError::MetaspaceDropWhitespaceNoSplit
        | ConvertError::MetaspaceDropWhitespaceScheme { .. }
        | ConvertError::PostProcessorSequenceAmbiguous
        | ConvertError::UnknownVersion { .. } => HuggingFaceError::Unsupported(error.to_string()),
        _ => invalid(error),
    }
}

fn check_steps(encoding: &Value) -> Result<(), HuggingFaceError> {
    let pre_tokenizer = &encoding["pre_tokenizer"];
    let mut steps = pre_tokenizer["pretokenizers"].as_array().into_iter().flatten().chain([pre_tokenizer]);
    if steps.clone().any(|step| step["type"] == "FixedLength" && step["length"] == 0) {
        return Err(invalid("its pre-tokenizer cuts the text into pieces of length 0"));
    }

    if steps.any(|step| step["type"] == "Metaspace") {
        return Err(HuggingFaceError::Unsupported(
            "its Metaspace step follows another pre-tokenizer".to_owned(),
        ));
    }

    let longest = encoding["model"]["max_input_chars_per_word"].as_u64();
    if encoding["model"]["type"] == "WordPiece"
        && longest.is_none_or(|count| count > MAX_WORD_PIECE_CHARACTERS)
    {
        return Err(invalid(format!("max_input_chars_per_word is more than {MAX_WORD_PIECE_CHARACTERS}")));
    }

    Ok(())
}

/// Returns a component without nested sequences, which the library refuses. `key` names the members of a sequence.
fn sequence(key: &str, component: Option<Value>) -> Result<Value, HuggingFaceError> {
    let mut steps = steps(key, component)?;
    for step in steps.iter_mut().filter(|step| step["type"] == "BertNormalizer") {
        // Indexing adds the member. The library no longer takes a missing one for `null`.
        step["strip_accents"] = step["strip_accents"].take();
    }

    Ok(if steps.len() > 1 {
        json!({ "type": "Sequence", key: steps })
    } else {
        steps.pop().unwrap_or_default()
    })
}

/// Returns the steps of a component in their order.
fn steps(key: &str, component: Option<Value>) -> Result<Vec<Value>, HuggingFaceError> {
    let mut steps = Vec::new();
    let mut pending = Vec::from_iter(component);
    while let Some(mut next) = pending.pop() {
        match next.get_mut(key).and_then(Value::as_array_mut) {
            Some(members) => pending.extend(members.drain(..).rev()),
            None => steps.push(next),
        }
    }

    if steps.len() > MAX_STEPS {
        return Err(invalid(format!("it has a sequence of more than {MAX_STEPS} steps")));
    }

    Ok(steps)
}
