//! The content of a message in OpenAI's APIs: a text, or a list of parts.

use helixflow_proto::convert::omission_note;
use schemars::JsonSchema;
use serde::Deserialize;

use super::turns::{Document, Turn};
use crate::request::images::decode_text;

/// The start of the tokens in which OpenAI encrypts messages between agents. Other servers get such messages as plain text.
const CIPHERTEXT: &str = "gAAAAA";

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
    /// The file of a part of the type `file`.
    #[serde(default)]
    file: Option<InlineFile>,
    /// The file of a part of the type `input_file`.
    #[serde(flatten)]
    input_file: InlineFile,
    /// The message of another agent.
    #[serde(default)]
    encrypted_content: Option<String>,
}

/// A text file. Other files are not supported.
#[derive(Debug, Deserialize, JsonSchema)]
struct InlineFile {
    #[serde(default)]
    filename: Option<String>,
    /// A data URL.
    #[serde(default)]
    file_data: Option<String>,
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
    /// Gives a message its content, which clients may have left out.
    pub(super) fn fill(content: Option<Self>, turn: &mut Turn) {
        turn.lacks_content =
            content.as_ref().is_none_or(|given| matches!(given, Self::Parts(parts) if parts.is_empty()));
        content.into_iter().for_each(|content| content.append_to(turn));
    }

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
            kind @ "encrypted_content" => {
                match self.encrypted_content.filter(|text| !text.starts_with(CIPHERTEXT)) {
                    Some(text) => turn.push_text(&text),
                    None => turn.push_text(&omission_note(kind, "only OpenAI can decrypt it")),
                }
            }
            kind @ ("file" | "input_file") => {
                let InlineFile { filename, file_data } = self.file.unwrap_or(self.input_file);
                match file_data.as_deref().and_then(decode_text) {
                    Some(text) => {
                        let document =
                            Document { tag: "document", title: filename, source: None, context: None };
                        turn.push_document(&document, |turn| turn.push_text(&text));
                    }
                    None => turn.push_media(kind),
                }
            }
            kind => turn.push_image(kind, self.image_url.and_then(ImageUrl::into_url)),
        }
    }
}
