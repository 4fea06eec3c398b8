//! The content of a message in OpenAI's APIs: a text, or a list of parts.

use schemars::JsonSchema;
use serde::Deserialize;

use super::turns::Turn;

/// A text, or its parts.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected a string or a list of parts such as {\"type\": \"text\", \"text\": \"…\"}"
)]
pub(super) enum Content {
    Text(String),
    Parts(Vec<ContentPart>),
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct ContentPart {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    text: Option<String>,
    /// The text of a part of the type `refusal`.
    #[serde(default)]
    refusal: Option<String>,
    /// The image of a part of the type `image_url` or `input_image`.
    #[serde(default)]
    image_url: Option<ImageUrl>,
}

/// A data URL, or a URL on a host that the configuration allows.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged)]
enum ImageUrl {
    Plain(String),
    Object {
        #[serde(default)]
        url: Option<String>,
    },
}

impl ImageUrl {
    fn into_url(self) -> Option<String> {
        match self {
            Self::Plain(url) => Some(url),
            Self::Object { url } => url,
        }
    }
}

impl Content {
    pub(super) fn append_to(self, turn: &mut Turn) {
        match self {
            Self::Text(text) => turn.push_text(&text),
            Self::Parts(parts) => parts.into_iter().for_each(|part| part.append_to(turn)),
        }
    }
}

impl ContentPart {
    fn append_to(self, turn: &mut Turn) {
        let text = self.text.or(self.refusal).unwrap_or_default();
        match self.kind.as_str() {
            "reasoning" | "reasoning_text" | "summary_text" => turn.push_reasoning(&text),
            kind if kind.ends_with("text") || kind == "refusal" => turn.push_text(&text),
            kind => turn.push_image(kind, self.image_url.and_then(ImageUrl::into_url)),
        }
    }
}
