//! OpenAI-compatible `POST /v1/chat/completions`, with tool calling and structured output (`response_format`).

use axum::extract::{Request, State};
use axum::response::Response;
use helixflow_proto::v1::{self, AnswerSchema, ChatInput, StreamStart};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::adapter::Chat;
use super::chat_reply::{ChatAdapter, CustomCall};
use super::chat_tools::ChatTools;
use super::content::Content;
use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::parameters::{self, SamplingOptions};
use super::template_options::TemplateOptions;
use super::tools::{Tool, ToolMode};
use super::turns::{self, Turn};
use super::{HttpApi, custom_tools, unsupported};
use crate::request::chat::{NO_TOKEN_LIMIT, allow_only};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// Chat templates would pass over a message with another role, or write it as plain text.
const ROLES: [&str; 6] = ["system", "developer", "user", "assistant", "tool", "function"];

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
    /// The most tokens of each choice, reasoning included. By default, the context is the limit.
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
    /// `none`, `auto`, `required`, the tool that the model must call, or the tools that it may call.
    #[serde(default)]
    tool_choice: Option<ToolChoice>,
    /// `false` allows one call at most.
    #[serde(default)]
    parallel_tool_calls: Option<bool>,
    /// Web search is not available, and the model is told so.
    #[serde(default)]
    web_search_options: Option<Map<String, Value>>,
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
pub(super) struct ChatTurn {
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
    /// `function` or `custom`.
    #[serde(default, rename = "type")]
    _kind: Option<String>,
    #[serde(default)]
    #[schemars(with = "ChatFunction", !default)]
    function: Option<ChatFunction>,
    #[serde(default)]
    custom: Option<CustomCall>,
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
    pub(super) fn into_schema(self) -> Option<AnswerSchema> {
        match self {
            Self::Text => None,
            Self::JsonObject => {
                Some(AnswerSchema { schema: r#"{"type":"object"}"#.to_owned(), strict: false })
            }
            Self::JsonSchema { json_schema: NamedSchema { schema, strict } } => {
                Some(AnswerSchema { schema: schema.to_string(), strict: strict.unwrap_or_default() })
            }
        }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected \"none\", \"auto\", \"required\", a named tool or allowed_tools")]
enum ToolChoice {
    Mode(ToolMode),
    Named { function: FunctionName },
    Custom { custom: FunctionName },
    Allowed { allowed_tools: AllowedTools },
}

/// The tools that the model may call. The prompt still lists the others, so it stays cached.
#[derive(Debug, Deserialize, JsonSchema)]
struct AllowedTools {
    /// `auto` or `required`.
    #[serde(default)]
    mode: Option<ToolMode>,
    tools: Vec<AllowedTool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct AllowedTool {
    #[serde(default)]
    function: Option<FunctionName>,
    #[serde(default)]
    custom: Option<FunctionName>,
}

impl ToolChoice {
    fn apply(self, input: &mut ChatInput) -> Result<(), RequestError> {
        match self {
            Self::Mode(mode) => input.set_tool_choice(mode.into()),
            Self::Named { function: tool } | Self::Custom { custom: tool } => {
                input.set_tool_choice(v1::ToolChoice::Required);
                input.required_tool = tool.name;
            }
            Self::Allowed { allowed_tools: AllowedTools { mode, tools } } => {
                input.set_tool_choice(mode.unwrap_or(ToolMode::Auto).into());
                let names = tools.into_iter().filter_map(|tool| Some(tool.function.or(tool.custom)?.name));
                allow_only(input, names.collect())?;
            }
        }

        Ok(())
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
struct FunctionName {
    name: String,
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

        let mut turn = Self::new(&role);
        turn.tool_call_id = tool_call_id;
        turn.name = name;

        for ChatCall { id, function, custom, .. } in tool_calls.into_iter().flatten() {
            match (custom, function) {
                (Some(custom), _) => turn.push_call(id, custom.name, custom_tools::arguments(custom.input)),
                (None, Some(function)) => turn.push_call(id, function.name, function.arguments),
                (None, None) => {
                    let text = "a tool call has no `function` or `custom`: see /openapi.json";
                    return Err(RequestError::invalid("messages", text));
                }
            }
        }

        turn.push_reasoning(
            reasoning_content.as_deref().or(reasoning.as_ref().and_then(Value::as_str)).unwrap_or_default(),
        );
        Content::fill(content, &mut turn);
        Ok(turn)
    }
}

/// Returns a chat that has only these messages and tools.
pub(super) fn read_input(
    messages: Vec<ChatTurn>,
    tools: Option<Vec<Tool>>,
    template: TemplateOptions,
    ignored: &IgnoredFields,
) -> Result<ChatInput, RequestError> {
    let messages = turns::finish(messages.into_iter().map(Turn::try_from).collect::<Result<_, _>>()?)?;
    let mut chat_tools = ChatTools::default();
    tools.into_iter().flatten().try_for_each(|tool| tool.add_to(&mut chat_tools, false, ignored))?;
    let mut input = chat_tools.into_chat(messages, "");
    template.apply(&mut input)?;
    Ok(input)
}

impl ChatRequest {
    fn into_chat(
        mut self,
        options: SamplingOptions,
        template: TemplateOptions,
        ignored: &IgnoredFields,
    ) -> Result<Chat, RequestError> {
        if self.web_search_options.is_some() {
            ignored.add("web_search_options");
            self.tools.get_or_insert_default().push(Tool::hosted("web_search"));
        }

        let mut input = ChatInput {
            parallel_tool_calls: self.parallel_tool_calls,
            answer_schema: self.response_format.and_then(ResponseFormat::into_schema),
            ..read_input(self.messages, self.tools, template, ignored)?
        };
        if let Some(choice) = self.tool_choice {
            choice.apply(&mut input)?;
        }

        let seed = options.seed();
        let mut sampling = options.into_sampling(NO_TOKEN_LIMIT);
        sampling.max_tokens = self.max_completion_tokens.or(sampling.max_tokens);
        sampling.logprobs = self.logprobs.unwrap_or_default().then(|| self.top_logprobs.unwrap_or(0));
        Ok(Chat { model: self.model, input, sampling, seed, is_stream: self.stream.unwrap_or_default() })
    }
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let Admitted { ticket, ignored, body, .. } = api.admit(request, BodyKind::Chat).await?;
    let (request, options, template) =
        parameters::read_chat::<ChatRequest>(body, unsupported::FOR_CHATS, &ignored)?;

    let custom_tools =
        request.tools.iter().flatten().filter_map(Tool::custom_name).map(str::to_owned).collect();
    let include_usage = request.stream_options.unwrap_or_default().include_usage;
    let early_start = StreamStart {
        stream_id: ticket.context.request_id.to_string(),
        model: request.model.clone(),
        ..StreamStart::default()
    };
    let adapter = ChatAdapter::new(include_usage, custom_tools, &early_start);

    let chat = request.into_chat(options, template, &ignored)?;
    Ok(chat.serve(&api, ticket, &ignored, adapter).await?)
}
