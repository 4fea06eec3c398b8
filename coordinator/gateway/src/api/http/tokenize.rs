//! `POST /tokenize` and `POST /detokenize`, as vLLM defines them.

use axum::Json;
use axum::extract::{Request, State};
use helixflow_proto::v1::{ChatInput, ShardTokenizeRequest, TokenIds, TokenizeResponse};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::chat::{ChatTurn, read_input};
use super::completions::Prompts;
use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::tools::Tool;
use super::{HttpApi, parameters, unsupported};
use crate::admission::ticket::Ticket;
use crate::dispatch::model_name::ModelName;
use crate::request::chat;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// A text or a chat to convert to tokens.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct TokenizeRequest {
    /// The id or an alias of a served model.
    model: String,
    /// A text. The name of a control token in it becomes that token.
    prompt: Option<String>,
    /// Adds the tokens that the model expects around `prompt`. True by default.
    add_special_tokens: Option<bool>,
    /// In place of `prompt`: a conversation, which the chat template renders.
    messages: Option<Vec<ChatTurn>>,
    tools: Option<Vec<Tool>>,
    /// Adds `token_strs` to the response.
    return_token_strs: Option<bool>,
}

/// The tokens of a text or a chat.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct TokenList {
    count: usize,
    /// The model's context length.
    max_model_len: u32,
    tokens: Vec<u32>,
    /// The text of each token, with U+FFFD for a part of a character.
    #[serde(skip_serializing_if = "Option::is_none")]
    token_strs: Option<Vec<String>>,
}

/// Tokens to convert to text.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct DetokenizeRequest {
    /// The id or an alias of a served model.
    model: String,
    tokens: Vec<u32>,
}

/// The text of tokens, with the names of control tokens.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct TokenText {
    prompt: String,
}

/// Returns the request for the tokens of the prompt that a chat would have.
pub(super) fn chat_request(
    mut input: ChatInput,
    ignored: &IgnoredFields,
) -> Result<ShardTokenizeRequest, RequestError> {
    let has_answer_schema = chat::prepare(&mut input, ignored)?.is_for_answer();
    Ok(ShardTokenizeRequest { chat_input: Some(input), has_answer_schema, ..Default::default() })
}

pub(super) async fn run(
    api: &HttpApi,
    model: String,
    request: ShardTokenizeRequest,
    ticket: &Ticket,
) -> Result<TokenizeResponse, RequestError> {
    api.inference.run_tokenize(&ModelName::any_version(model), request, ticket).await
}

pub(super) async fn encode(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<TokenList>, ApiError> {
    let Admitted { ticket, ignored, body, .. } = api.admit(request, BodyKind::Chat).await?;
    let (request, _, template) =
        parameters::read_chat::<TokenizeRequest>(body, unsupported::FOR_TOKENIZE, &ignored)?;
    let mut message = match (request.prompt, request.messages) {
        (None, Some(messages)) => {
            chat_request(read_input(messages, request.tools, template, &ignored)?, &ignored)?
        }
        (Some(text), None) => {
            let add_special = request.add_special_tokens.unwrap_or(true);
            ShardTokenizeRequest { text, add_special, parse_special: true, ..Default::default() }
        }
        _ => return Err(RequestError::invalid("prompt", "give either prompt or messages").into()),
    };

    let with_pieces = request.return_token_strs.unwrap_or_default();
    message.with_pieces = with_pieces;

    let TokenizeResponse { ids, context, pieces, .. } = run(&api, request.model, message, &ticket).await?;
    let texts = || pieces.iter().map(|piece| String::from_utf8_lossy(piece).into_owned()).collect();
    Ok(Json(TokenList {
        count: ids.len(),
        max_model_len: context,
        tokens: ids,
        token_strs: with_pieces.then(texts),
    }))
}

pub(super) async fn decode(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<TokenText>, ApiError> {
    let Admitted { ticket, ignored, body, token_ids } = api.admit(request, BodyKind::Tokens).await?;
    let DetokenizeRequest { model, tokens } = parameters::read_own(body, &ignored)?;
    let tokens = match token_ids {
        None => tokens,
        Some(Prompts::Tokens(ids)) => ids,
        Some(_) => return Err(RequestError::invalid("tokens", "tokens: give one list of token ids").into()),
    };
    Ok(Json(TokenText { prompt: text_of(&api, model, TokenIds { ids: tokens }, &ticket).await? }))
}

/// Returns the text of tokens, with the names of control tokens.
pub(super) async fn text_of(
    api: &HttpApi,
    model: String,
    tokens: TokenIds,
    ticket: &Ticket,
) -> Result<String, RequestError> {
    let message = ShardTokenizeRequest { tokens: Some(tokens), with_pieces: true, ..Default::default() };
    Ok(String::from_utf8_lossy(&run(api, model, message, ticket).await?.pieces.concat()).into_owned())
}
