//! OpenAI-compatible `POST /v1/chat/completions`, with tool calling and structured output (`response_format`).

use axum::extract::{Request, State};
use axum::response::Response;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::adapter::Chat;
use super::chat_reply::ChatAdapter;
use super::content::Content;
use super::conversation::{Conversation, Tool, ToolUse};
use super::error::ApiError;
use super::history::{PastCall, Turn};
use super::ignored::IgnoredFields;
use super::parameters::{self, SamplingOptions};
use super::schema::ClientSchema;
use super::{HttpApi, context, unsupported};
use crate::request_error::RequestError;

/// Chat templates would pass over a message with another role, or write it as plain text.
const ROLES: [&str; 6] = ["system", "developer", "user", "assistant", "tool", "function"];

/// The longest answer unless the request says otherwise. The interface knows no limit, but nodes reserve memory for it.
pub(super) const DEFAULT_MAX_TOKENS: u32 = 2048;

/// A request for the next message of a conversation.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct ChatRequest {
    /// The id or an alias of a served model.
    model: String,
    messages: Vec<ChatTurn>,
    /// Sends the answer in pieces, as server-sent events.
    #[serde(default)]
    stream: Option<bool>,
    #[serde(default)]
    stream_options: Option<StreamOptions>,
    /// The most tokens of each choice.
    #[serde(default)]
    max_completion_tokens: Option<u32>,
    /// Tells the log-probability of each token.
    #[serde(default)]
    logprobs: Option<bool>,
    /// Tells this many alternatives for each token.
    #[serde(default)]
    top_logprobs: Option<u32>,
    #[serde(default)]
    response_format: Option<ResponseFormat>,
    /// The tools that the model may call.
    #[serde(default)]
    tools: Option<Vec<Tool>>,
    /// `none`, `auto`, `required`, or the tool that the model must call.
    #[serde(default)]
    tool_choice: Option<ToolChoice>,
    /// `false` allows one call at most.
    #[serde(default)]
    parallel_tool_calls: Option<bool>,
}

/// How an answer is streamed.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
pub(super) struct StreamOptions {
    /// Sends the number of tokens at the end.
    #[serde(default)]
    pub(super) include_usage: bool,
}

/// A message of the conversation.
#[derive(Debug, Deserialize, JsonSchema)]
struct ChatTurn {
    /// `system`, `user`, `assistant` or `tool`.
    role: String,
    #[serde(default)]
    content: Option<Content>,
    /// The assistant's reasoning, for templates that write it.
    #[serde(default)]
    reasoning_content: Option<String>,
    /// The same under its newer name.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    reasoning: Option<Value>,
    /// The calls that the model made.
    #[serde(default)]
    tool_calls: Option<Vec<ChatCall>>,
    /// The call that the message answers.
    #[serde(default)]
    tool_call_id: Option<String>,
    #[serde(default)]
    name: Option<String>,
}

/// A call that the model made.
#[derive(Debug, Deserialize, JsonSchema)]
struct ChatCall {
    #[serde(default)]
    #[schemars(!default)]
    id: String,
    /// Always `function`.
    #[serde(default, rename = "type")]
    _kind: Option<String>,
    function: ChatFunction,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct ChatFunction {
    name: String,
    /// A JSON object as text.
    #[serde(default)]
    #[schemars(with = "String", !default)]
    arguments: Value,
}

/// The form of the answer.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum ResponseFormat {
    /// Any text.
    Text,
    /// Any JSON object.
    JsonObject,
    /// JSON that matches a schema.
    JsonSchema { json_schema: NamedSchema },
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct NamedSchema {
    schema: Value,
    /// Rejects the request if a keyword of the schema cannot be enforced.
    #[serde(default)]
    strict: Option<bool>,
}

impl ResponseFormat {
    /// Returns the schema of the answer; `None` for any text.
    pub(super) fn into_schema(self) -> Option<ClientSchema> {
        match self {
            Self::Text => None,
            Self::JsonObject => Some(ClientSchema::any_object()),
            Self::JsonSchema { json_schema } => {
                Some(ClientSchema::new(json_schema.schema, json_schema.strict))
            }
        }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected \"none\", \"auto\", \"required\" or a named function")]
enum ToolChoice {
    Mode(ToolMode),
    Named { function: FunctionName },
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ToolMode {
    None,
    Auto,
    Required,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct FunctionName {
    name: String,
}

impl From<ToolMode> for ToolUse {
    fn from(mode: ToolMode) -> Self {
        match mode {
            ToolMode::None => Self::None,
            ToolMode::Auto => Self::Allowed,
            ToolMode::Required => Self::Required,
        }
    }
}

impl From<ToolChoice> for ToolUse {
    fn from(choice: ToolChoice) -> Self {
        match choice {
            ToolChoice::Mode(mode) => mode.into(),
            ToolChoice::Named { function } => Self::Named(function.name),
        }
    }
}

impl TryFrom<ChatTurn> for Turn {
    type Error = RequestError;

    fn try_from(message: ChatTurn) -> Result<Self, RequestError> {
        let ChatTurn { role, content, reasoning_content, reasoning, tool_calls, tool_call_id, name } =
            message;
        if !ROLES.contains(&role.as_str()) {
            let text = format!("unknown role {role:?}: use one of {}", ROLES.join(", "));
            return Err(RequestError::invalid("messages", text));
        }
        let call =
            |ChatCall { id, function, .. }: ChatCall| PastCall::new(id, function.name, function.arguments);
        let tool_calls = tool_calls.into_iter().flatten().map(call).collect();
        let mut turn = Self { tool_calls, tool_call_id, name, ..Self::new(&role) };
        turn.push_reasoning(
            reasoning_content.as_deref().or(reasoning.as_ref().and_then(Value::as_str)).unwrap_or_default(),
        );
        if let Some(content) = content {
            content.append_to(&mut turn);
        }
        Ok(turn)
    }
}

impl ChatRequest {
    fn into_chat(self, options: SamplingOptions, ignored: &IgnoredFields) -> Result<Chat, RequestError> {
        let messages = self.messages.into_iter().map(Turn::try_from).collect::<Result<_, _>>()?;
        let mut conversation = Conversation { tools: Vec::new(), messages };
        self.tools.into_iter().flatten().try_for_each(|tool| conversation.add_tool(tool, ignored))?;
        let seed = options.seed();
        let mut sampling = options.into_sampling(DEFAULT_MAX_TOKENS);
        sampling.max_tokens = self.max_completion_tokens.or(sampling.max_tokens);
        sampling.logprobs = self.logprobs.unwrap_or_default().then(|| self.top_logprobs.unwrap_or(0));
        Ok(Chat {
            model: self.model,
            conversation,
            sampling,
            seed,
            tool_use: self.tool_choice.map_or(ToolUse::Allowed, ToolUse::from),
            parallel_calls: self.parallel_tool_calls.unwrap_or(true),
            format: self.response_format.and_then(ResponseFormat::into_schema),
            is_stream: self.stream.unwrap_or_default(),
        })
    }
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let (context, ignored) = (context(&request)?, IgnoredFields::of(&request));
    let body = api.bodies.read(request).await?;
    let (request, options) = parameters::read::<ChatRequest>(body, unsupported::FOR_CHATS, &ignored)?;
    let adapter = ChatAdapter::new(request.stream_options.unwrap_or_default().include_usage);
    Ok(request.into_chat(options, &ignored)?.serve(&api.inference, &context, &ignored, adapter).await?)
}
