//! The OpenAI- and Anthropic-compatible HTTP API. Its requests take the same path as gRPC requests.
//!
//! ```text
//! completions                   continues a text
//! chat, messages, responses     the three chat APIs
//! adapter, deltas               run a chat for any of them, as one stream of text, reasoning and tool calls
//! embeddings, rerank            vectors of texts, and documents by their relevance
//! transcriptions                speech to text
//! batches                       files of requests that run on spare capacity
//! truncation                    what these two do with a text that is too long
//! models, codex_catalog         what is served
//! health, status                this process for proxies, and the cluster for operators
//! intake                        admits a request, and records its refusal
//! body, json_body, surrogates   read and parse it within bounds
//! parameters                    reads its fields, and defines the sampling parameters
//! known_fields, ignored         find and report unknown fields
//! unsupported                   the parameters that are rejected
//! turns, content, tools         the messages and tools of a chat
//! message_blocks, message_tools the same in the Messages API
//! chat_tools                    deferred and hosted tools
//! template_options              the fields that switch reasoning or continue a message
//! tokenize                      texts and chats to tokens, and back
//! openapi                       describes all of it
//! stored_responses              the responses that `previous_response_id` refers to
//! connection                    tells a call where it comes from
//! cors                          the web pages that may call it
//! unread_body                   reads the rest of a request that is refused early
//! events                        server-sent events
//! error                         errors, in a form that both kinds of client read
//! wording                       the words of those on which agents act
//! ```

mod adapter;
pub(crate) mod batches;
mod body;
mod chat;
mod chat_reply;
mod chat_tools;
mod codex_catalog;
mod completions;
mod completions_reply;
pub(crate) mod connection;
mod content;
pub(crate) mod cors;
mod custom_tools;
mod deltas;
mod echo;
mod embeddings;
mod error;
mod events;
mod health;
mod ignored;
mod intake;
mod json_body;
mod known_fields;
mod message_blocks;
mod message_tools;
mod messages;
mod messages_reply;
mod models;
mod openapi;
mod parameters;
mod reply;
mod rerank;
mod responses;
mod status;
pub(crate) mod stored_responses;
mod surrogates;
mod template_options;
mod tokenize;
mod tools;
mod transcriptions;
mod truncation;
mod turns;
pub(crate) mod unread_body;
mod unsupported;
mod wording;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, Response as HttpResponse};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use tokio::sync::watch;
use tonic::Status;
use tonic::service::Routes;

use self::cors::CorsConfig;
use self::stored_responses::ResponseFinder;
use crate::api::grpc::health::Statuses;
use crate::batches::Batches;
use crate::inference::Inference;
use crate::request::error::RequestError;
use error::ApiError;

/// The header by which a client names its request, and learns its name.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The shared state of the handlers.
#[derive(Clone)]
pub(crate) struct HttpApi {
    inference: Inference,
    batches: Arc<Batches>,
    responses: Arc<ResponseFinder>,
    cluster: ClusterServiceClient<Routes>,
    health: watch::Receiver<Statuses>,
    has_openai_codes: bool,
}

impl HttpApi {
    pub(crate) fn new(
        inference: Inference,
        responses: Arc<ResponseFinder>,
        batches: Arc<Batches>,
        cluster: ClusterServiceClient<Routes>,
        health: watch::Receiver<Statuses>,
        has_openai_codes: bool,
    ) -> Self {
        Self { inference, batches, responses, cluster, health, has_openai_codes }
    }

    /// `page` serves the console's files. They share the API's request ids and its errors for a wrong method.
    pub(crate) fn router(self, cors: &CorsConfig, page: Router) -> Router {
        let forms = from_fn_with_state(cors.clone(), refuse_foreign_forms);
        let stored = get(responses::stored::retrieve).delete(responses::stored::delete);
        let has_openai_codes = self.has_openai_codes;
        Router::new()
            .route("/v1/chat/completions", post(chat::create))
            .route("/v1/completions", post(completions::create))
            .route("/v1/messages", post(messages::create))
            .route("/v1/messages/count_tokens", post(messages::count_tokens))
            .route("/tokenize", post(tokenize::encode))
            .route("/detokenize", post(tokenize::decode))
            .route("/v1/responses", post(responses::create))
            .route("/v1/responses/{id}", stored)
            .route("/v1/files", post(batches::files::create).layer(forms.clone()).get(batches::files::list))
            .route("/v1/files/{id}", get(batches::files::retrieve).delete(batches::files::delete))
            .route("/v1/files/{id}/content", get(batches::files::content))
            .route("/v1/batches", post(batches::create).get(batches::list))
            .route("/v1/batches/{id}", get(batches::retrieve))
            .route("/v1/batches/{id}/cancel", post(batches::cancel).layer(forms.clone()))
            .route("/v1/embeddings", post(embeddings::create))
            .route("/v1/audio/transcriptions", post(transcriptions::create).layer(forms))
            .route("/v1/rerank", post(rerank::create))
            .route("/v2/rerank", post(rerank::create))
            .route("/rerank", post(rerank::create))
            .route("/v1/models", get(models::list))
            .route("/v1/codex/models", get(codex_catalog::list))
            .route("/openapi.json", get(async || Json(openapi::document())))
            .route("/v1/models/{*id}", get(models::find))
            .route("/health", get(health::check))
            .route("/v1/health", get(health::check))
            .route("/v1/status", get(status::show))
            .merge(page.with_state(()))
            .fallback(async |request: Request| unknown_path(request.uri().path()))
            .method_not_allowed_fallback(async |request: Request| {
                not_served(&format!(
                    "{} does not support the method {}",
                    request.uri().path(),
                    request.method()
                ))
            })
            .layer(from_fn_with_state(self.inference.clone(), intake::track))
            .layer(map_response(move |response| {
                std::future::ready(error::with_codes(response, has_openai_codes))
            }))
            .layer(from_fn(ignored::report))
            .layer(from_fn(name_answer))
            .with_state(self)
    }
}

fn unknown_path(path: &str) -> ApiError {
    if !path.starts_with("/v1/v1/") {
        return not_served(&format!("unknown path {path}"));
    }
    let text = format!("unknown path {path}: remove /v1 from the base URL, because this client adds it");
    RequestError::new(Reason::NotServed, text).into()
}

fn not_served(what: &str) -> ApiError {
    RequestError::new(Reason::NotServed, format!("{what}: docs/reference/api.md lists the endpoints")).into()
}

/// Keeps web pages from posting a form to a server that needs no key on this machine.
async fn refuse_foreign_forms(State(cors): State<CorsConfig>, request: Request, next: Next) -> Response {
    if cors.is_foreign(&request) {
        let text =
            "pages of this origin may not call the API: ask an admin to add it to cors.allowed_origins";
        return ApiError::from(RequestError::new(Reason::NotAllowed, text)).into_response();
    }
    next.run(request).await
}

/// Returns the context of a call.
fn context(request: &Request) -> Result<CallContext, RequestError> {
    let missing =
        || RequestError::new(Reason::Internal, "the server lacks its context layer: please report this bug");
    request.extensions().get().cloned().ok_or_else(missing)
}

/// Adds the id by which `helixflow explain` knows the request to its answer.
async fn name_answer(request: Request, next: Next) -> Response {
    let id =
        context(&request).ok().and_then(|context| HeaderValue::from_str(context.request_id.as_str()).ok());
    let mut reply = next.run(request).await;
    if let Some(id) = id {
        reply.headers_mut().insert(REQUEST_ID, id);
    }

    reply
}

/// Translates the refusal of a call by the layers that all ports share: they answer as gRPC does.
pub(crate) fn translate_refusal<B>(reply: HttpResponse<B>) -> HttpResponse<Body>
where
    B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    match Status::from_header_map(reply.headers()) {
        Some(status) => ApiError::from(RequestError::from(status)).into_response(),
        None => reply.map(Body::new),
    }
}
