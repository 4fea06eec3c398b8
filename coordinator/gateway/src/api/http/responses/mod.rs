//! OpenAI-compatible `POST /v1/responses`.

mod input;
mod object;
pub(super) mod stored;
mod stream;
mod tools;

use axum::extract::{Request, State};
use axum::response::Response;
use helixflow_proto::v1::AnswerSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::adapter::Chat;
use super::chat::ResponseFormat;
use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::parameters::{self, SamplingOptions};
use super::template_options::TemplateOptions;
use super::{HttpApi, turns, unsupported};
use crate::admission::ticket::Ticket;
use crate::api::http::stored_responses::PendingResponse;
use crate::request::chat::NO_TOKEN_LIMIT;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;
use input::ResponseInput;
pub(super) use object::ResponseObject;
use object::ResponseSettings;
use stream::ResponsesAdapter;
use tools::{ResponseTool, ResponseToolChoice};

/// The entry of `include` that asks for log-probabilities.
const LOGPROBS: &str = "message.output_text.logprobs";
/// OpenAI's limits of `metadata`: its pairs, and the characters of a key and of a value.
const MAX_METADATA_PAIRS: usize = 16;
const MAX_METADATA_KEY: usize = 64;
const MAX_METADATA_VALUE: usize = 512;
/// The fields that errors name in the terms of Chat Completions, and their names here.
const FIELD_NAMES: [(&str, &str); 4] = [
    ("messages", "input"),
    ("prompt", "input"),
    ("max_tokens", "max_output_tokens"),
    ("response_format", "text.format"),
];

/// A request for a model response.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct ResponsesRequest {
    /// The id or an alias of a served model.
    model: String,
    input: ResponseInput,
    /// A stored response whose input and output precede this input. Its instructions and tools do not apply.
    #[serde(default)]
    previous_response_id: Option<String>,
    /// `false` keeps the coordinator from storing the response.
    #[serde(default, rename = "store")]
    _store: Option<bool>,
    /// A system message before the input.
    #[serde(default)]
    instructions: Option<String>,
    /// The maximum number of generated tokens. By default, the model's context is the only limit.
    #[serde(default)]
    max_output_tokens: Option<u32>,
    /// Streams the response as server-sent events.
    #[serde(default)]
    stream: Option<bool>,
    #[serde(default)]
    text: Option<TextOptions>,
    /// The tools that the model may call.
    #[serde(default)]
    tools: Vec<ResponseTool>,
    #[serde(default)]
    tool_choice: Option<ResponseToolChoice>,
    /// `false` allows one call at most.
    #[serde(default)]
    parallel_tool_calls: Option<bool>,
    /// `message.output_text.logprobs` adds the log-probability of each token. Other entries have no effect.
    #[serde(default)]
    include: Vec<String>,
    /// The number of alternatives for each token.
    #[serde(default)]
    top_logprobs: Option<u32>,
    /// Repeated in the response.
    #[serde(default)]
    metadata: Map<String, Value>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct TextOptions {
    #[serde(default)]
    format: Option<TextFormat>,
}

/// The format of the output text.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
enum TextFormat {
    /// Any text.
    Text,
    /// Any JSON object.
    JsonObject,
    /// JSON that matches a schema.
    JsonSchema {
        #[serde(default)]
        name: String,
        #[serde(default)]
        description: Option<String>,
        schema: Value,
        /// Rejects the request if a keyword of the schema cannot be enforced.
        #[serde(default)]
        strict: bool,
    },
}

impl TextFormat {
    fn into_schema(self) -> Option<AnswerSchema> {
        match self {
            Self::Text => None,
            Self::JsonObject => ResponseFormat::JsonObject.into_schema(),
            Self::JsonSchema { schema, strict, .. } => {
                Some(AnswerSchema { schema: schema.to_string(), strict })
            }
        }
    }
}

impl ResponsesRequest {
    fn into_chat(
        self,
        options: SamplingOptions,
        template: TemplateOptions,
        pending: Option<PendingResponse>,
        ticket: &Ticket,
        ignored: &IgnoredFields,
    ) -> Result<(Chat, ResponsesAdapter), RequestError> {
        check_metadata(&self.metadata)?;
        let (messages, mut tools) =
            input::read(self.instructions.as_deref(), self.input, self.tools, ignored)?;
        let mut input = tools.take_chat(turns::finish(messages)?, self.tool_choice.as_ref())?;
        template.apply(&mut input)?;

        let seed = options.seed();
        let mut sampling = options.into_sampling(NO_TOKEN_LIMIT);
        sampling.max_tokens = self.max_output_tokens.or(sampling.max_tokens);
        sampling.logprobs =
            self.include.iter().any(|entry| entry == LOGPROBS).then(|| self.top_logprobs.unwrap_or(0));

        // The API has no choices.
        if sampling.n.take().is_some_and(|choices| choices != 1) {
            return Err(RequestError::invalid("n", "unsupported parameter: n; use /v1/chat/completions"));
        }

        let format = self.text.and_then(|text| text.format).unwrap_or(TextFormat::Text);
        let parallel_calls = self.parallel_tool_calls.unwrap_or(true);
        let settings = ResponseSettings {
            instructions: self.instructions,
            metadata: self.metadata,
            parallel_tool_calls: parallel_calls,
            previous_response_id: self.previous_response_id,
            store: pending.is_some(),
            text: json!({ "format": format }),
            tool_choice: self.tool_choice.map_or_else(|| json!("auto"), |choice| json!(choice)),
            tools: tools.take_definitions(),
            ..ResponseSettings::new(&sampling)
        };

        input.answer_schema = format.into_schema();
        input.parallel_tool_calls = Some(parallel_calls);

        let stream_id = ticket.context.request_id.to_string();
        let model = self.model.clone();
        let chat =
            Chat { model: self.model, input, sampling, seed, is_stream: self.stream.unwrap_or_default() };
        let memory = ticket.reserve(settings.kept_bytes())?;
        Ok((chat, ResponsesAdapter::new(settings, tools, pending, memory, stream_id, model)))
    }
}

fn check_metadata(metadata: &Map<String, Value>) -> Result<(), RequestError> {
    let is_short = |(key, value): (&String, &Value)| {
        let length = value.as_str().map_or_else(|| value.to_string().len(), |text| text.chars().count());
        key.chars().count() <= MAX_METADATA_KEY && length <= MAX_METADATA_VALUE
    };
    if metadata.len() <= MAX_METADATA_PAIRS && metadata.iter().all(is_short) {
        return Ok(());
    }

    let text = format!(
        "metadata is too large: use at most {MAX_METADATA_PAIRS} pairs, with keys of {MAX_METADATA_KEY} and values of {MAX_METADATA_VALUE} characters"
    );
    Err(RequestError::invalid("metadata", text))
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let Admitted { ticket, ignored, mut body, .. } =
        api.admit(request, BodyKind::Chat).await.map_err(ApiError::for_responses)?;
    if api.inference.is_batch_line() {
        // A batch would evict the conversations of its tenant.
        body.insert("store".to_owned(), false.into());
    }

    let pending = stored::expand(&api.responses, &mut body, &ticket).await?;
    let (request, options, template) =
        parameters::read_chat::<ResponsesRequest>(body, unsupported::FOR_RESPONSES, &ignored)?;
    let (chat, adapter) =
        request.into_chat(options, template, pending, &ticket, &ignored).map_err(translate)?;
    chat.serve(&api, ticket, &ignored, adapter).await.map_err(translate)
}

fn translate(mut error: RequestError) -> ApiError {
    if let Some((_, name)) = FIELD_NAMES.iter().find(|(other, _)| error.field.as_deref() == Some(other)) {
        error.field = Some((*name).to_owned());
    }
    ApiError::from(error).for_responses()
}
