//! Converts the content blocks of the Messages API into messages.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::chat_tools::ChatTools;
use super::message_tools;
use super::turns::{Document, Turn};
use crate::request::error::RequestError;
use crate::request::images::decode_text;

const DOCUMENT: &str = "document";
const SEARCH_RESULT: &str = "search_result";

/// A text, or the blocks of a message.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected a string or a list of blocks such as {\"type\": \"text\", \"text\": \"…\"}"
)]
pub(super) enum Blocks {
    Text(String),
    List(Vec<Block>),
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum Block {
    Text {
        text: String,
    },
    /// A call that the model made.
    ToolUse {
        id: String,
        name: String,
        #[serde(default)]
        #[schemars(!default)]
        input: Value,
    },
    /// The result of a tool call.
    ToolResult {
        tool_use_id: String,
        #[serde(default)]
        content: Option<ResultContent>,
    },
    /// The assistant's reasoning, for templates that write it.
    Thinking {
        thinking: String,
    },
    Image {
        source: ImageSource,
    },
    /// A document of plain text.
    Document {
        #[serde(flatten)]
        document: DocumentFields,
    },
    SearchResult {
        #[serde(flatten)]
        document: DocumentFields,
    },
    /// Offers a tool from this message on.
    ToolAddition {
        tool: Value,
    },
    /// Tells the model that a tool is gone.
    ToolRemoval {
        tool: Value,
    },
    /// A block of a hosted tool.
    #[serde(untagged)]
    #[schemars(skip)]
    Other {
        #[serde(rename = "type")]
        kind: String,
    },
}

/// The file of an image or a document, or its URL.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct ImageSource {
    /// `base64` or `url`, and for a document also `text` or `content`.
    #[serde(default, rename = "type")]
    kind: Option<String>,
    /// The file of an image decides its type itself.
    #[serde(default)]
    media_type: Option<String>,
    /// The file in base64, or the text.
    #[serde(default)]
    data: Option<String>,
    #[serde(default)]
    url: Option<String>,
    /// The text or the blocks of a document.
    #[serde(default)]
    content: Option<Value>,
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct DocumentFields {
    /// The file of an image or a document, or the URL of a search result.
    #[serde(default)]
    #[schemars(!default)]
    source: Value,
    #[serde(default)]
    title: Option<String>,
    #[serde(default)]
    context: Option<String>,
    /// The blocks of a search result.
    #[serde(default)]
    #[schemars(!default)]
    content: Value,
}

impl ImageSource {
    fn into_url(self) -> Option<String> {
        self.data.map(|data| format!("data:;base64,{data}")).or(self.url)
    }

    /// Returns the text or the blocks of a document.
    fn into_content(self) -> Option<Value> {
        match self.kind?.as_str() {
            "text" => self.data.map(Value::String),
            "base64" => {
                decode_text(&format!("data:{};base64,{}", self.media_type?, self.data?)).map(Value::String)
            }
            _ => self.content,
        }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string or a list of text and image blocks")]
pub(super) enum ResultContent {
    Text(String),
    List(Vec<TextBlock>),
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct TextBlock {
    /// `text`, `image`, `document`, `search_result` or `tool_reference`. A block of another type is left out.
    #[serde(default, rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    #[schemars(!default)]
    text: String,
    /// The tool that a `tool_reference` names.
    #[serde(default)]
    tool_name: Option<String>,
    #[serde(flatten)]
    document: DocumentFields,
}

impl DocumentFields {
    /// Appends a document or a search result. One that is not text, such as a PDF, becomes a note.
    fn append_to(self, tag: &'static str, turn: &mut Turn) {
        let Self { source, title, context, content } = self;
        let (source, content) = match source {
            Value::String(url) => (Some(url), content),
            other => (
                None,
                serde_json::from_value(other).ok().and_then(ImageSource::into_content).unwrap_or_default(),
            ),
        };
        let Ok(content) = ResultContent::deserialize(content) else { return turn.push_media(tag) };
        turn.push_document(&Document { tag, title, source, context }, |turn| {
            content.append_to(turn, None);
        });
    }
}

impl ResultContent {
    /// The content of a document has no `tools`. It can neither refer to one, nor hold further documents.
    fn append_to(self, turn: &mut Turn, mut tools: Option<&mut ChatTools>) {
        let blocks = match self {
            Self::Text(text) => return turn.push_text(&text),
            Self::List(blocks) => blocks,
        };

        let is_result = tools.is_some();
        for TextBlock { kind, text, tool_name, document } in blocks {
            match (kind.as_deref().unwrap_or("text"), tool_name.zip(tools.as_mut())) {
                (_, Some((name, tools))) => turn.push_text(&tools.refer(&name)),
                ("text", _) => turn.push_text(&text),
                ("image", _) => {
                    turn.push_image(
                        "image",
                        serde_json::from_value(document.source).ok().and_then(ImageSource::into_url),
                    );
                }
                (DOCUMENT, _) if is_result => document.append_to(DOCUMENT, turn),
                (SEARCH_RESULT, _) if is_result => document.append_to(SEARCH_RESULT, turn),
                (kind, _) => turn.push_media(kind),
            }
        }
    }
}

/// Returns the messages as templates know them: each tool result is a message of its own.
pub(super) fn turns(role: &str, content: Blocks, tools: &mut ChatTools) -> Result<Vec<Turn>, RequestError> {
    let blocks = match content {
        Blocks::Text(text) => vec![Block::Text { text }],
        Blocks::List(blocks) => blocks,
    };

    let mut turn = Turn::new(role);
    let mut turns = Vec::new();
    turn.lacks_content = blocks.is_empty();
    for block in blocks {
        match block {
            Block::Text { text } => turn.push_text(&text),
            Block::Image { source } => turn.push_image("image", source.into_url()),
            Block::Document { document } => document.append_to(DOCUMENT, &mut turn),
            Block::SearchResult { document } => document.append_to(SEARCH_RESULT, &mut turn),
            Block::Thinking { thinking } => turn.push_reasoning(&thinking),
            Block::ToolUse { id, name, input } => turn.push_call(id, name, input),
            Block::ToolResult { tool_use_id, content } => {
                let mut result = Turn::tool_result(tool_use_id);
                content.into_iter().for_each(|content| content.append_to(&mut result, Some(tools)));
                turns.push(result);
            }
            Block::ToolAddition { tool } => turn.push_text(&message_tools::addition(tool, tools)),
            Block::ToolRemoval { tool } => {
                let name = tool["name"].as_str().unwrap_or_default();
                turn.push_text(&format!("The tool {name} is no longer available."));
            }
            Block::Other { kind } if ["text", "tool_use", "tool_result"].contains(&kind.as_str()) => {
                let text =
                    format!("a {kind} block lacks a field or has one of the wrong type: see /openapi.json");
                return Err(RequestError::invalid("messages", text));
            }
            Block::Other { kind } => turn.push_media(&kind),
        }
    }

    if turns.is_empty() || !turn.is_empty() {
        turns.push(turn);
    }

    Ok(turns)
}
