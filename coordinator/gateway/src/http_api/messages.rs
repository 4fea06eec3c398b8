//! Anthropic-compatible `POST /v1/messages`, with tool calling and structured output.

use axum::extract::{Request, State};
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::adapter::Chat;
use super::chat::DEFAULT_MAX_TOKENS;
use super::conversation::{Conversation, Tool, ToolFunction, ToolUse};
use super::error::ApiError;
use super::history::{PastCall, SYSTEM, Turn};
use super::ignored::IgnoredFields;
use super::messages_reply::MessagesAdapter;
use super::parameters::{self, SamplingOptions};
use super::schema::ClientSchema;
use super::{HttpApi, context, unsupported};
use crate::request_error::RequestError;

/// A request for the next message of a conversation.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MessagesRequest {
    /// The id or an alias of a served model.
    model: String,
    messages: Vec<Message>,
    /// What the model is told before the conversation.
    #[serde(default)]
    system: Option<Blocks>,
    /// Texts that end the answer; they are not part of it.
    #[serde(default)]
    stop_sequences: Vec<String>,
    /// Sends the answer in pieces, as server-sent events.
    #[serde(default)]
    stream: Option<bool>,
    /// The tools that the model may call.
    #[serde(default)]
    tools: Vec<MessageTool>,
    #[serde(default)]
    tool_choice: Option<MessageToolChoice>,
    #[serde(default)]
    output_config: Option<OutputConfig>,
    /// The earlier name of `output_config.format`.
    #[serde(default)]
    output_format: Option<OutputFormat>,
}

/// The form of the answer.
#[derive(Debug, Deserialize, JsonSchema)]
struct OutputConfig {
    #[serde(default)]
    format: Option<OutputFormat>,
}

/// JSON that matches a schema.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
enum OutputFormat {
    JsonSchema { schema: Value },
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Message {
    /// `user` or `assistant`.
    role: String,
    content: Blocks,
}

/// A text, or the blocks of a message.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected a string or a list of blocks such as {\"type\": \"text\", \"text\": \"…\"}"
)]
enum Blocks {
    Text(String),
    List(Vec<Block>),
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Block {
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
    /// What a tool answered.
    ToolResult {
        tool_use_id: String,
        #[serde(default)]
        content: Option<ResultContent>,
    },
    /// The assistant's reasoning, for templates that write it.
    Thinking {
        thinking: String,
    },
    /// An image, a document or a block of a hosted tool.
    #[serde(untagged)]
    #[schemars(skip)]
    Other {
        #[serde(rename = "type")]
        kind: String,
    },
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string or a list of text blocks")]
enum ResultContent {
    Text(String),
    List(Vec<TextBlock>),
}

#[derive(Debug, Deserialize, JsonSchema)]
struct TextBlock {
    /// A block of another type than `text` is left out.
    #[serde(default, rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    #[schemars(!default)]
    text: String,
    /// The tool that a `tool_reference` names. The model sees all tools from the start, the deferred ones too.
    #[serde(default)]
    tool_name: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct MessageTool {
    /// Absent or `custom`. Tools that Anthropic defines, such as `web_search_20250305`, are skipped.
    #[serde(default, rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    #[schemars(!default)]
    name: String,
    #[serde(default)]
    description: Option<String>,
    /// The JSON schema of the arguments.
    #[serde(default)]
    #[schemars(!default)]
    input_schema: Map<String, Value>,
    /// Rejects a forced call if a keyword of the schema cannot be enforced.
    #[serde(default)]
    strict: Option<bool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
enum MessageToolChoice {
    None,
    Auto {
        /// `true` allows one call at most.
        #[serde(default)]
        disable_parallel_tool_use: bool,
    },
    Any,
    Tool {
        name: String,
    },
}

impl From<MessageToolChoice> for ToolUse {
    fn from(choice: MessageToolChoice) -> Self {
        match choice {
            MessageToolChoice::None => Self::None,
            MessageToolChoice::Auto { .. } => Self::Allowed,
            MessageToolChoice::Any => Self::Required,
            MessageToolChoice::Tool { name } => Self::Named(name),
        }
    }
}

impl From<MessageTool> for Tool {
    fn from(MessageTool { kind, name, description, input_schema, strict }: MessageTool) -> Self {
        match kind.filter(|kind| kind != "custom" && input_schema.is_empty()) {
            Some(kind) => Self { kind, function: ToolFunction::default() },
            None => ToolFunction { name, description, parameters: input_schema, strict }.into(),
        }
    }
}

fn tool_result(call_id: String, content: Option<ResultContent>) -> Turn {
    let mut turn = Turn::tool_result(call_id);
    let blocks = match content {
        Some(ResultContent::Text(text)) => vec![TextBlock { kind: None, text, tool_name: None }],
        Some(ResultContent::List(blocks)) => blocks,
        None => Vec::new(),
    };
    for block in blocks {
        match (block.kind.filter(|kind| kind != "text"), block.tool_name) {
            (_, Some(tool)) => turn.push_text(&format!("The tool {tool} is available.")),
            (Some(kind), None) => turn.push_media(&kind),
            (None, None) => turn.push_text(&block.text),
        }
    }
    turn
}

/// Returns the messages as templates know them: each tool result is a message of its own.
fn turns(role: &str, content: Blocks) -> Result<Vec<Turn>, RequestError> {
    let blocks = match content {
        Blocks::Text(text) => vec![Block::Text { text }],
        Blocks::List(blocks) => blocks,
    };
    let (mut turn, mut turns) = (Turn::new(role), Vec::new());
    for block in blocks {
        match block {
            Block::Text { text } => turn.push_text(&text),
            Block::Thinking { thinking } => turn.push_reasoning(&thinking),
            Block::ToolUse { id, name, input } => turn.tool_calls.push(PastCall::new(id, name, input)),
            Block::ToolResult { tool_use_id, content } => turns.push(tool_result(tool_use_id, content)),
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

impl MessagesRequest {
    fn into_chat(self, options: SamplingOptions, ignored: &IgnoredFields) -> Result<Chat, RequestError> {
        if !options.has_max_tokens() {
            return Err(RequestError::invalid("max_tokens", "missing required parameter: max_tokens"));
        }
        let mut messages = self.system.map_or(Ok(Vec::new()), |system| turns(SYSTEM, system))?;
        for message in self.messages {
            messages.extend(turns(&message.role, message.content)?);
        }
        let mut conversation = Conversation { tools: Vec::new(), messages };
        self.tools.into_iter().try_for_each(|tool| conversation.add_tool(tool.into(), ignored))?;
        let seed = options.seed();
        let mut sampling = options.into_sampling(DEFAULT_MAX_TOKENS);
        sampling.stop.extend(self.stop_sequences);
        // The API has no choices.
        sampling.n = None;
        let format = self.output_config.and_then(|config| config.format).or(self.output_format);
        Ok(Chat {
            model: self.model,
            conversation,
            sampling,
            seed,
            parallel_calls: !matches!(
                self.tool_choice,
                Some(MessageToolChoice::Auto { disable_parallel_tool_use: true })
            ),
            tool_use: self.tool_choice.map_or(ToolUse::Allowed, ToolUse::from),
            format: format.map(|OutputFormat::JsonSchema { schema }| ClientSchema::new(schema, None)),
            is_stream: self.stream.unwrap_or_default(),
        })
    }
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let (context, ignored) = (context(&request)?, IgnoredFields::of(&request));
    let body = api.bodies.read(request).await?;
    let (request, options) = parameters::read::<MessagesRequest>(body, unsupported::FOR_CHATS, &ignored)?;
    let chat = request.into_chat(options, &ignored)?;
    Ok(chat.serve(&api.inference, &context, &ignored, MessagesAdapter::default()).await?)
}
