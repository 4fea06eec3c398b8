//! Anthropic-compatible `POST /v1/messages`, with tool calling and structured output.

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::chat::DEFAULT_MAX_TOKENS;
use super::conversation::{Conversation, PastCall, Tool, ToolFunction, ToolUse, Turn};
use super::error::ApiError;
use super::ignored::IgnoredFields;
use super::messages_reply::{MessageEvents, MessageObject};
use super::parameters::{self, SamplingOptions};
use super::{HttpApi, context, events, unsupported};
use crate::answer::Answer;
use crate::inference::ClientPrompt;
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
#[serde(untagged, expecting = "expected a string or a list of blocks of type text, tool_use and tool_result")]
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
        input: Value,
    },
    /// What a tool answered.
    ToolResult {
        tool_use_id: String,
        #[serde(default)]
        content: Option<ResultContent>,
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
    text: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct MessageTool {
    name: String,
    #[serde(default)]
    description: Option<String>,
    /// The JSON schema of the arguments.
    input_schema: Map<String, Value>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
enum MessageToolChoice {
    None,
    Auto,
    Any,
    Tool { name: String },
}

impl From<MessageToolChoice> for ToolUse {
    fn from(choice: MessageToolChoice) -> Self {
        match choice {
            MessageToolChoice::None => Self::None,
            MessageToolChoice::Auto => Self::Allowed,
            MessageToolChoice::Any => Self::Required,
            MessageToolChoice::Tool { name } => Self::Named(name),
        }
    }
}

impl From<MessageTool> for Tool {
    fn from(MessageTool { name, description, input_schema }: MessageTool) -> Self {
        let function = ToolFunction { name, description, parameters: input_schema };
        Self { kind: "function".to_owned(), function }
    }
}

impl ResultContent {
    fn into_text(self) -> String {
        match self {
            Self::Text(text) => text,
            Self::List(blocks) => blocks.into_iter().map(|block| block.text).collect(),
        }
    }
}

/// Returns the messages as templates know them: each answer of a tool is one of its own.
fn turns(role: &str, content: Blocks) -> Vec<Turn> {
    let blocks = match content {
        Blocks::Text(text) => vec![Block::Text { text }],
        Blocks::List(blocks) => blocks,
    };
    let mut turn = Turn { role: role.to_owned(), ..Turn::default() };
    let mut turns = Vec::new();
    for block in blocks {
        match block {
            Block::Text { text } => turn.content.push_str(&text),
            Block::ToolUse { id, name, input } => turn.tool_calls.push(PastCall::new(id, name, input)),
            Block::ToolResult { tool_use_id, content } => turns.push(Turn {
                role: "tool".to_owned(),
                content: content.map(ResultContent::into_text).unwrap_or_default(),
                tool_call_id: Some(tool_use_id),
                ..Turn::default()
            }),
        }
    }
    let has_more = turns.is_empty() || !turn.content.is_empty() || !turn.tool_calls.is_empty();
    turns.extend(has_more.then_some(turn));
    turns
}

impl MessagesRequest {
    /// Returns the prompt, and the names of the tools that the answer may call.
    fn into_prompt(self, options: SamplingOptions) -> Result<(ClientPrompt, Vec<String>), RequestError> {
        if !options.has_max_tokens() {
            return Err(RequestError::invalid("max_tokens", "missing required parameter: max_tokens"));
        }
        let system = self.system.into_iter().flat_map(|system| turns("system", system));
        let messages = self.messages.into_iter().flat_map(|message| turns(&message.role, message.content));
        let tools = self.tools.into_iter().map(Tool::from).collect();
        let conversation = Conversation { tools, messages: system.chain(messages).collect() };
        let seed = options.seed();
        let mut sampling = options.into_sampling(DEFAULT_MAX_TOKENS);
        sampling.stop.extend(self.stop_sequences);
        // The interface has no choices.
        sampling.n = None;
        let tool_use = self.tool_choice.map_or(ToolUse::Allowed, ToolUse::from);
        let form = self.output_config.and_then(|config| config.format);
        let form = form.map(|OutputFormat::JsonSchema { schema }| schema);
        conversation.into_request(self.model, sampling, seed, &tool_use, form)
    }
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let (context, ignored) = (context(&request)?, IgnoredFields::of(&request));
    let body = api.bodies.read(request).await?;
    let (request, options) = parameters::read::<MessagesRequest>(body, unsupported::FOR_CHATS, &ignored)?;
    let is_stream = request.stream.unwrap_or_default();
    let (prompt, tools) = request.into_prompt(options)?;
    let relay = api.inference.run(prompt, &context).await?;
    let quota_headers = relay.quota_headers().into_headers();
    let reply = if is_stream {
        events::respond(relay, MessageEvents::new(tools))
    } else {
        Json(MessageObject::new(Answer::read(relay).await?, &tools)).into_response()
    };
    Ok((quota_headers, reply).into_response())
}
