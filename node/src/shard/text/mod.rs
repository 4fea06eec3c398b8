//! The tokenizer and the chat template of a model, read from its GGUF file or its Hugging Face folder.

mod default_sampling;
pub(super) mod model_input;
pub(super) mod template_process;

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_engine::gguf::{GgufError, Metadata};
use helixflow_model::{LaunchOptions, TokenId};
use helixflow_text::{
    ChatTemplate, HuggingFaceError, ParserOverrides, TokenCache, TokenType, Tokenizer, UnknownTokenType,
    Vocabulary, VocabularyError, chat_template,
};

use crate::shard::schema::SchemaCompiler;
use default_sampling::DefaultSampling;

/// Size of the token cache. Half of it holds eight million tokens with their text: more than the KV cache of eight GPUs.
const TOKEN_CACHE_BYTES: usize = 128 << 20;

/// The tokenizer and the chat template of one model.
pub(crate) struct ModelText {
    pub(crate) tokenizer: Arc<Tokenizer>,
    /// Or why the model serves plain prompts only.
    pub(crate) template: Result<ChatTemplate, String>,
    /// For the sampling parameters that a request leaves unset.
    pub(crate) sampling: DefaultSampling,
    pub(super) schemas: Arc<SchemaCompiler>,
    pub(super) token_cache: TokenCache,
}

/// The tokenizer of a model is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TextError {
    #[error(transparent)]
    File(#[from] GgufError),
    #[error("token {0} is not UTF-8; convert the model again with a current converter")]
    NotUtf8(usize),
    #[error(transparent)]
    TokenType(#[from] UnknownTokenType),
    #[error("the vocabulary cannot be used")]
    Vocabulary(#[from] VocabularyError),
    #[error(transparent)]
    HuggingFace(#[from] HuggingFaceError),
}

impl TextError {
    /// Returns whether the tokenizer has a format that only an engine may know, as opposed to being damaged.
    pub(super) const fn is_unknown_tokenizer(&self) -> bool {
        match self {
            Self::HuggingFace(error) => error.is_unknown_tokenizer(),
            Self::Vocabulary(VocabularyError::UnsupportedModel(_) | VocabularyError::UnsupportedPre(_)) => {
                true
            }
            _ => false,
        }
    }
}

impl ModelText {
    /// Reads the vocabulary, the chat template and the default sampling of a GGUF file.
    pub(crate) fn read(metadata: Metadata<'_>, options: &LaunchOptions) -> Result<Self, TextError> {
        let vocabulary = vocabulary(metadata)?;
        let tokenizer = Tokenizer::new(&vocabulary)?;
        Ok(Self::new(
            tokenizer,
            vocabulary.chat_template.as_deref(),
            DefaultSampling::from_gguf(metadata),
            options,
        ))
    }

    /// Reads the tokenizer and the chat template from the small files of a Hugging Face folder.
    pub(crate) fn from_folder(
        files: &BTreeMap<String, Vec<u8>>,
        options: &LaunchOptions,
    ) -> Result<Self, TextError> {
        let tokenizer = Tokenizer::from_hugging_face(files)?;
        Ok(Self::new(
            tokenizer,
            chat_template(files).as_deref(),
            DefaultSampling::from_folder(files),
            options,
        ))
    }

    /// Logs what is wrong with the tokenizer or the template but does not prevent the model's use.
    fn new(
        tokenizer: Tokenizer,
        template: Option<&str>,
        sampling: DefaultSampling,
        options: &LaunchOptions,
    ) -> Self {
        for warning in tokenizer.warnings() {
            tracing::warn!(warning, "the model's vocabulary has a non-fatal problem");
        }

        let source = template.filter(|source| !source.trim().is_empty());
        let parsers = ParserOverrides {
            tool_calls: options.tool_call_parser.as_deref(),
            reasoning: options.reasoning_parser.as_deref(),
        };
        let parse = |source| ChatTemplate::with_runner(source, &tokenizer, parsers, template_process::runner);
        let template = match source.map(parse) {
            None => Err("this model has no chat template; call Generate with a text prompt".to_owned()),
            Some(template) => template.map_err(|error| {
                tracing::warn!(%error, "chat is unavailable for this model");
                error.to_string()
            }),
        };

        let tokenizer = Arc::new(tokenizer);
        let schemas = Arc::new(SchemaCompiler::new(Arc::clone(&tokenizer)));
        Self { template, tokenizer, sampling, schemas, token_cache: TokenCache::new(TOKEN_CACHE_BYTES) }
    }
}

fn vocabulary(metadata: Metadata<'_>) -> Result<Vocabulary, TextError> {
    // An id that is no number of a token becomes the highest one, which no vocabulary has: the tokenizer ignores it.
    let id = |key| match metadata.unsigned(key) {
        Err(GgufError::MissingKey { .. }) => None,
        id => Some(TokenId(id.ok().and_then(|id| u32::try_from(id).ok()).unwrap_or(u32::MAX))),
    };

    let token_types = optional(metadata.signed_integers("tokenizer.ggml.token_type"))?;
    let token_types = token_types.into_iter().flatten().map(|kind| TokenType::from_gguf(i64::from(kind)));
    Ok(Vocabulary {
        model: metadata.string("tokenizer.ggml.model")?.to_owned(),
        pre: optional(metadata.string("tokenizer.ggml.pre"))?.unwrap_or_default().to_owned(),
        tokens: strings(metadata.strings("tokenizer.ggml.tokens")?)?,
        token_types: token_types.collect::<Result<_, _>>()?,
        scores: optional(metadata.floats("tokenizer.ggml.scores"))?.into_iter().flatten().collect(),
        merges: optional(metadata.strings("tokenizer.ggml.merges"))?.map_or(Ok(Vec::new()), strings)?,
        bos: id("tokenizer.ggml.bos_token_id"),
        eos: id("tokenizer.ggml.eos_token_id"),
        unk: id("tokenizer.ggml.unknown_token_id"),
        eot: id("tokenizer.ggml.eot_token_id"),
        add_bos: optional(metadata.boolean("tokenizer.ggml.add_bos_token"))?,
        add_eos: optional(metadata.boolean("tokenizer.ggml.add_eos_token"))?,
        add_space_prefix: optional(metadata.boolean("tokenizer.ggml.add_space_prefix"))?,
        lowercase: optional(metadata.boolean("tokenizer.ggml.normalizer.lowercase"))?,
        strip_accents: optional(metadata.boolean("tokenizer.ggml.normalizer.strip_accents"))?,
        chat_template: optional(metadata.string("tokenizer.chat_template"))?.map(str::to_owned),
    })
}

fn strings<'a>(strings: impl Iterator<Item = &'a [u8]>) -> Result<Vec<String>, TextError> {
    let text = |(index, bytes): (usize, &[u8])| {
        std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| TextError::NotUtf8(index))
    };
    strings.enumerate().map(text).collect()
}

/// Returns `None` for a missing key. A value of the wrong type is still an error.
fn optional<T>(value: Result<T, GgufError>) -> Result<Option<T>, GgufError> {
    match value {
        Ok(value) => Ok(Some(value)),
        Err(GgufError::MissingKey { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deployment_can_name_exactly_the_parsers_that_exist() {
        let calls = std::collections::BTreeSet::from_iter(ParserOverrides::tool_call_parsers());
        assert_eq!(calls, LaunchOptions::TOOL_CALL_PARSERS.into());
        let reasoning = std::collections::BTreeSet::from_iter(ParserOverrides::reasoning_parsers());
        assert_eq!(reasoning, LaunchOptions::REASONING_PARSERS.into());
    }
}
