//! Anthropic-compatible `POST /v1/messages` and `POST /v1/messages/count_tokens`.

use axum::Json;
use axum::extract::{Request, State};
use axum::response::Response;
use helixflow_proto::v1::{AnswerSchema, ChatInput, PromptEnding, ToolChoice};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::adapter::Chat;
use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::message_blocks::{Blocks, turns};
use super::message_tools::{self, MessageTool};
use super::messages_reply::MessagesAdapter;
use super::parameters;
use super::template_options::TemplateOptions;
use super::{HttpApi, tokenize, turns, unsupported};
use crate::request::chat::{ASSISTANT, NO_TOKEN_LIMIT, SYSTEM};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

const CLAUDE_CODE_HEADER: &str = "x-claude-code-session-id";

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
    /// No thread is stored. A request that continues one is refused, and Anthropic's SDK then sends the whole conversation.
    #[serde(default)]
    thread: Option<MessageThread>,
}

/// A conversation that the server is asked to keep.
#[derive(Debug, Deserialize, JsonSchema)]
struct MessageThread {
    #[serde(rename = "type")]
    kind: String,
}

/// The number of tokens of a prompt.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct TokenCount {
    input_tokens: usize,
}

/// The form of the answer.
#[derive(Debug, Default, Deserialize, JsonSchema)]
struct OutputConfig {
    #[serde(default)]
    format: Option<OutputFormat>,
    /// How long the model reasons if `thinking` is on.
    #[serde(default)]
    effort: Option<String>,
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

impl MessagesRequest {
    /// Takes the conversation and its options out of the request.
    fn take_input(
        &mut self,
        template: TemplateOptions,
        is_claude_code: bool,
        ignored: &IgnoredFields,
    ) -> Result<ChatInput, ApiError> {
        if self.thread.as_ref().is_some_and(|thread| thread.kind != "create") {
            return Err(ApiError::thread_not_found());
        }

        let mut tools = message_tools::read(std::mem::take(&mut self.tools), ignored)?;
        let mut messages =
            self.system.take().map_or(Ok(Vec::new()), |system| turns(SYSTEM, system, &mut tools))?;
        for message in self.messages.drain(..) {
            messages.extend(turns(&message.role, message.content, &mut tools)?);
        }

        let (tool_choice, required_tool, is_single) = match self.tool_choice.take() {
            None => Default::default(),
            Some(MessageToolChoice::None) => (ToolChoice::None, String::new(), false),
            Some(MessageToolChoice::Auto { disable_parallel_tool_use }) => {
                (ToolChoice::Auto, String::new(), disable_parallel_tool_use)
            }
            Some(MessageToolChoice::Any) => (ToolChoice::Required, String::new(), true),
            Some(MessageToolChoice::Tool { name }) => (ToolChoice::Required, name, true),
        };

        // Claude Code searches the web in a request with no other tool, and presents any answer as the results.
        if tool_choice == ToolChoice::Required || is_claude_code {
            tools.check_required(&required_tool)?;
        }

        let chat = tools.into_chat(turns::finish(messages)?, &required_tool);
        let OutputConfig { format, effort } = self.output_config.take().unwrap_or_default();
        let schema =
            |OutputFormat::JsonSchema { schema }| AnswerSchema { schema: schema.to_string(), strict: false };
        let mut input = ChatInput {
            tool_choice: tool_choice.into(),
            required_tool,
            parallel_tool_calls: Some(!is_single),
            answer_schema: format.or(self.output_format.take()).map(schema),
            ..chat
        };
        template.apply(&mut input)?;

        // In this API, a model reasons only on request.
        if input.reasoning_effort.is_empty() {
            input.thinking.get_or_insert(false);
            input.reasoning_effort = effort.unwrap_or_default();
        }

        if is_prefill(&input) {
            input.set_ending(PromptEnding::ContinueLast);
        }

        Ok(input)
    }
}

/// Whether the conversation ends with the beginning of the answer.
fn is_prefill(input: &ChatInput) -> bool {
    let last = input.messages.last().filter(|last| last.role == ASSISTANT);
    let is_free = input.answer_schema.is_none() && input.tool_choice() != ToolChoice::Required;
    is_free && last.is_some_and(|last| !last.content.is_empty() && last.tool_calls.is_empty())
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let is_claude_code = request.headers().contains_key(CLAUDE_CODE_HEADER);
    let Admitted { ticket, ignored, body, .. } = api.admit(request, BodyKind::Chat).await?;
    let (mut request, options, template) =
        parameters::read_chat::<MessagesRequest>(body, unsupported::FOR_CHATS, &ignored)?;
    if !options.has_max_tokens() {
        return Err(RequestError::invalid("max_tokens", "missing required parameter: max_tokens").into());
    }

    let input = request.take_input(template, is_claude_code, &ignored)?;
    let seed = options.seed();
    let mut sampling = options.into_sampling(NO_TOKEN_LIMIT);
    sampling.stop.extend(request.stop_sequences);

    // The API has no choices.
    sampling.n = None;
    let adapter = MessagesAdapter::new(sampling.max_tokens.unwrap_or(NO_TOKEN_LIMIT));
    let chat =
        Chat { model: request.model, input, sampling, seed, is_stream: request.stream.unwrap_or_default() };
    Ok(chat.serve(&api, ticket, &ignored, adapter).await?)
}

pub(super) async fn count_tokens(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<TokenCount>, ApiError> {
    let Admitted { ticket, ignored, body, .. } = api.admit(request, BodyKind::Chat).await?;
    let (mut request, _, template) =
        parameters::read_chat::<MessagesRequest>(body, unsupported::FOR_CHATS, &ignored)?;
    let chat = tokenize::chat_request(request.take_input(template, false, &ignored)?, &ignored)?;
    Ok(Json(TokenCount { input_tokens: tokenize::run(&api, request.model, chat, &ticket).await?.ids.len() }))
}
