//! Anthropic-compatible `POST /v1/messages` and `POST /v1/messages/count_tokens`.

use axum::Json;
use axum::extract::{Request, State};
use axum::response::Response;
use helixflow_proto::v1::{AnswerSchema, ChatInput, PromptEnding, ToolChoice};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::adapter::Chat;
use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::messages_reply::MessagesAdapter;
use super::parameters;
use super::template_options::TemplateOptions;
use super::tools::{self, Tool, ToolFunction};
use super::turns::{self, Turn};
use super::{HttpApi, tokenize, unsupported};
use crate::request::chat::{ASSISTANT, NO_TOKEN_LIMIT, SYSTEM};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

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
    Image {
        source: ImageSource,
    },
    /// A document or a block of a hosted tool.
    #[serde(untagged)]
    #[schemars(skip)]
    Other {
        #[serde(rename = "type")]
        kind: String,
    },
}

/// The file of an image, or its URL.
#[derive(Debug, Deserialize, JsonSchema)]
struct ImageSource {
    /// `base64` or `url`.
    #[serde(default, rename = "type")]
    _kind: Option<String>,
    /// The file itself decides its type.
    #[serde(default, rename = "media_type")]
    _media_type: Option<String>,
    /// The file in base64.
    #[serde(default)]
    data: Option<String>,
    #[serde(default)]
    url: Option<String>,
}

impl ImageSource {
    fn into_url(self) -> Option<String> {
        self.data.map(|data| format!("data:;base64,{data}")).or(self.url)
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string or a list of text and image blocks")]
enum ResultContent {
    Text(String),
    List(Vec<TextBlock>),
}

#[derive(Debug, Deserialize, JsonSchema)]
struct TextBlock {
    /// A block of another type than `text` or `image` is left out.
    #[serde(default, rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    #[schemars(!default)]
    text: String,
    /// The tool that a `tool_reference` names. The model sees all tools from the start, the deferred ones too.
    #[serde(default)]
    tool_name: Option<String>,
    /// The image of a block of the type `image`. Other blocks have other things here.
    #[serde(default)]
    #[schemars(with = "Option<ImageSource>")]
    source: Value,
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
    /// Enforces the schema also when the model itself decides to call the tool.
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
        Some(ResultContent::Text(text)) => {
            vec![TextBlock { kind: None, text, tool_name: None, source: Value::Null }]
        }
        Some(ResultContent::List(blocks)) => blocks,
        None => Vec::new(),
    };
    for block in blocks {
        match (block.kind.filter(|kind| kind != "text"), block.tool_name) {
            (_, Some(tool)) => turn.push_text(&format!("The tool {tool} is available.")),
            (Some(kind), None) if kind == "image" => {
                turn.push_image(
                    &kind,
                    serde_json::from_value(block.source).ok().and_then(ImageSource::into_url),
                );
            }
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
            Block::Image { source } => turn.push_image("image", source.into_url()),
            Block::Thinking { thinking } => turn.push_reasoning(&thinking),
            Block::ToolUse { id, name, input } => turn.push_call(id, name, input),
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
    /// Takes the conversation and its options out of the request.
    fn take_input(
        &mut self,
        template: TemplateOptions,
        ignored: &IgnoredFields,
    ) -> Result<ChatInput, ApiError> {
        if self.thread.as_ref().is_some_and(|thread| thread.kind != "create") {
            return Err(ApiError::thread_not_found());
        }
        let mut messages = self.system.take().map_or(Ok(Vec::new()), |system| turns(SYSTEM, system))?;
        for message in self.messages.drain(..) {
            messages.extend(turns(&message.role, message.content)?);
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
        let OutputConfig { format, effort } = self.output_config.take().unwrap_or_default();
        let schema =
            |OutputFormat::JsonSchema { schema }| AnswerSchema { schema: schema.to_string(), strict: false };
        let mut input = ChatInput {
            messages: turns::finish(messages)?,
            tools: tools::definitions(self.tools.drain(..).map(Tool::from), ignored)?,
            tool_choice: tool_choice.into(),
            required_tool,
            parallel_tool_calls: Some(!is_single),
            answer_schema: format.or(self.output_format.take()).map(schema),
            ..ChatInput::default()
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
    let Admitted { ticket, ignored, body, .. } = api.admit(request, BodyKind::Chat).await?;
    let (mut request, options, template) =
        parameters::read_chat::<MessagesRequest>(body, unsupported::FOR_CHATS, &ignored)?;
    if !options.has_max_tokens() {
        return Err(RequestError::invalid("max_tokens", "missing required parameter: max_tokens").into());
    }
    let (input, seed) = (request.take_input(template, &ignored)?, options.seed());
    let mut sampling = options.into_sampling(NO_TOKEN_LIMIT);
    sampling.stop.extend(request.stop_sequences);
    // The API has no choices.
    sampling.n = None;
    let chat =
        Chat { model: request.model, input, sampling, seed, is_stream: request.stream.unwrap_or_default() };
    Ok(chat.serve(&api.inference, ticket, &ignored, MessagesAdapter::default()).await?)
}

pub(super) async fn count_tokens(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<TokenCount>, ApiError> {
    let Admitted { ticket, ignored, body, .. } = api.admit(request, BodyKind::Chat).await?;
    let (mut request, _, template) =
        parameters::read_chat::<MessagesRequest>(body, unsupported::FOR_CHATS, &ignored)?;
    let chat = tokenize::chat_request(request.take_input(template, &ignored)?, &ignored)?;
    Ok(Json(TokenCount { input_tokens: tokenize::run(&api, request.model, chat, &ticket).await?.ids.len() }))
}
