//! What a node knows about the input of a model. For an attached engine, even the tokenizer is optional.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_actors::with_causes;
use helixflow_engine::gguf::Metadata;
use helixflow_model::LaunchOptions;
use helixflow_proto::error::invalid_argument;
use helixflow_text::{ChatConventions, ChatTemplate, TemplateSupport, chat_template};
use tonic::Status;

use super::default_sampling::DefaultSampling;
use super::{ModelText, TextError, template_process};
use crate::attached::InputTraits;

/// The files and keys that show that a model takes images.
const VISION_KEYS: [(&str, &str); 7] = [
    ("config.json", "vision_config"),
    ("config.json", "image_token_id"),
    ("config.json", "image_token_index"),
    ("config.json", "mm_vision_tower"),
    ("params.json", "vision_encoder"),
    ("preprocessor_config.json", "image_processor_type"),
    ("processor_config.json", "image_processor_type"),
];

/// The input of one model.
pub(crate) struct ModelInput {
    /// Or why the node cannot tokenize.
    text: Result<Arc<ModelText>, String>,
    /// For the sampling parameters that a request leaves unset.
    pub(crate) sampling: DefaultSampling,
    /// How the model reads a chat, as far as its template shows that.
    pub(crate) conventions: ChatConventions,
    pub(crate) takes_images: bool,
    /// Whether `tokenizer_config.json` describes the format of answers, so that an engine needs no parser for the family.
    pub(crate) has_response_template: bool,
    /// True unless `config.json` shows that the model does not use LongRoPE.
    has_long_rope: bool,
}

impl From<ModelText> for ModelInput {
    fn from(text: ModelText) -> Self {
        let sampling = text.sampling.clone();
        let conventions = text.template.as_ref().map(ChatTemplate::conventions).cloned().unwrap_or_default();

        Self {
            text: Ok(Arc::new(text)),
            sampling,
            conventions,
            takes_images: false,
            has_response_template: false,
            has_long_rope: true,
        }
    }
}

impl ModelInput {
    /// Reads the small files of a Hugging Face folder, by their paths.
    pub(crate) fn from_folder(
        files: &BTreeMap<String, Vec<u8>>,
        options: &LaunchOptions,
    ) -> Result<Self, TextError> {
        // The files are searched as text, because Python writes numbers that JSON does not have.
        let has_key = |(file, key): (&str, &str)| {
            let text = String::from_utf8_lossy(files.get(file).map_or(&[][..], Vec::as_slice));
            let key = format!("{key:?}:");
            text.split(&key).skip(1).any(|value| !value.trim_start().starts_with("null"))
        };

        Ok(Self {
            takes_images: VISION_KEYS.into_iter().any(has_key),
            has_response_template: has_key(("tokenizer_config.json", "response_template")),
            has_long_rope: has_key(("config.json", "long_factor")),
            ..Self::new(
                ModelText::from_folder(files, options),
                || DefaultSampling::from_folder(files),
                || chat_template(files),
            )?
        })
    }

    /// Reads the metadata of a GGUF file, whose vision encoder would be in another file.
    pub(crate) fn from_gguf(metadata: Metadata<'_>, options: &LaunchOptions) -> Result<Self, TextError> {
        let template = || metadata.string("tokenizer.chat_template").ok().map(str::to_owned);
        Self::new(ModelText::read(metadata, options), || DefaultSampling::from_gguf(metadata), template)
    }

    /// The two functions read what a model has without its tokenizer.
    fn new(
        text: Result<ModelText, TextError>,
        sampling: impl FnOnce() -> DefaultSampling,
        template: impl FnOnce() -> Option<String>,
    ) -> Result<Self, TextError> {
        match text {
            Err(error) if error.is_unknown_tokenizer() => Ok(Self {
                text: Err(with_causes(&error)),
                sampling: sampling(),
                conventions: template().map(|source| conventions_of(&source)).unwrap_or_default(),
                takes_images: false,
                has_response_template: false,
                has_long_rope: true,
            }),
            text => text.map(Self::from),
        }
    }

    /// Returns why the node cannot tokenize for the model.
    pub(crate) fn tokenizer_problem(&self) -> Option<&str> {
        self.text.as_ref().err().map(String::as_str)
    }

    /// Returns the tokenizer and the chat template, or the error of a request that needs them.
    pub(crate) fn text(&self) -> Result<&Arc<ModelText>, Status> {
        self.text.as_ref().map_err(|problem| {
            invalid_argument(
                "model",
                format!("the model only answers chats, which its engine tokenizes: {problem}"),
            )
        })
    }

    /// Returns the part of it that the start of an attached engine needs.
    pub(crate) fn traits(&self) -> InputTraits {
        InputTraits {
            tokenizer: self.text.as_ref().ok().map(|text| Arc::clone(&text.tokenizer)),
            support: self.support(),
            takes_images: self.takes_images,
            has_response_template: self.has_response_template,
            has_long_rope: self.has_long_rope,
        }
    }

    /// Returns which chats the node can render and parse.
    pub(crate) fn support(&self) -> TemplateSupport {
        let template = self.text.as_ref().ok().and_then(|text| text.template.as_ref().ok());
        template.map_or(TemplateSupport::None, ChatTemplate::support)
    }
}

/// Tests a template that only the engine renders. The engine may well run one that the node cannot.
fn conventions_of(template: &str) -> ChatConventions {
    ChatConventions::without_tokenizer(template, template_process::runner).unwrap_or_else(|error| {
        tracing::debug!(%error, "the chat template cannot be tested");
        ChatConventions::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_without_a_tokenizer_still_shows_whether_the_model_takes_images() {
        for (config, takes_images) in [
            (r#"{"rope": NaN, "vision_config": {}}"#, true),
            (r#"{"vision_config": null, "name": "image_token_id"}"#, false),
        ] {
            let files = [("config.json".to_owned(), config.as_bytes().to_vec())].into();
            let input = ModelInput::from_folder(&files, &LaunchOptions::default()).unwrap();
            assert_eq!((input.takes_images, input.support()), (takes_images, TemplateSupport::None));
        }

        let damaged = [("tokenizer.json".to_owned(), b"{".to_vec())].into();
        assert!(ModelInput::from_folder(&damaged, &LaunchOptions::default()).is_err());
    }
}
