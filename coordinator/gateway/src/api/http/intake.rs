//! The way into every route that does work: gives the request its ticket, reads and admits it, and records its refusal.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use helixflow_proto::error::Reason;
use serde_json::{Map, Value};

use super::body;
use super::completions::Prompts;
use super::error::ApiError;
use super::json_body::{self, BodyKind, JsonBody};
use super::{HttpApi, context};
use crate::admission::ticket::Ticket;
use crate::api::operations::operation;
use crate::dispatch::model_name::ModelName;
use crate::inference::Inference;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// The part of `prompt_cache_key` that tells conversations apart. OpenAI allows 64 characters.
const MAX_CACHE_KEY_BYTES: usize = 256;

/// A JSON request that has been admitted.
pub(super) struct Admitted {
    pub(super) ticket: Ticket,
    pub(super) ignored: IgnoredFields,
    pub(super) body: Map<String, Value>,
    /// As in [`JsonBody`].
    pub(super) token_ids: Option<Prompts>,
}

/// Middleware that gives a request for work its ticket, and records its refusal.
pub(super) async fn track(State(inference): State<Inference>, mut request: Request, next: Next) -> Response {
    let Some(operation) = operation(request.uri().path()) else { return next.run(request).await };
    let ticket = match context(&request) {
        Ok(context) => inference.ticket(operation, context),
        Err(error) => return ApiError::from(error).into_response(),
    };
    request.extensions_mut().insert(ticket.clone());

    let response = next.run(request).await;
    if let Some(reason) = response.extensions().get().copied() {
        inference.record_refusal(&ticket, reason).await;
    }

    response
}

/// Returns the ticket that [`track`] has given a request.
pub(super) fn ticket(request: &Request) -> Result<Ticket, RequestError> {
    let missing =
        || RequestError::new(Reason::Internal, "the route has no admission: please report this bug");
    request.extensions().get().cloned().ok_or_else(missing)
}

impl HttpApi {
    /// Reads a request, and admits it by its `model` before anything else is done with it.
    pub(super) async fn admit(&self, request: Request, kind: BodyKind) -> Result<Admitted, ApiError> {
        let mut ticket = ticket(&request)?;
        let ignored = IgnoredFields::of(&request);
        json_body::check_type(request.headers())?;

        let bytes = body::read(request, kind.limit(), &ticket, self.inference.decompressor()).await;
        let parsed = bytes.and_then(|bytes| json_body::parse(bytes, kind, &ticket));
        let JsonBody { members, token_ids } =
            parsed.map_err(|error| if kind == BodyKind::Chat { error.for_chat() } else { error })?;

        if let Some(key) =
            members.get("prompt_cache_key").and_then(Value::as_str).filter(|key| !key.is_empty())
        {
            // The context is copied several times.
            ticket.context.affinity_key =
                Some(key[..key.floor_char_boundary(MAX_CACHE_KEY_BYTES)].to_owned());
        }

        // Reading the parameters tells what is wrong with a request without a model.
        let model =
            members.get("model").and_then(Value::as_str).map(str::to_owned).map(ModelName::any_version);
        self.inference.admit(&ticket, model.as_ref()).await?;
        Ok(Admitted { ticket, ignored, body: members, token_ids })
    }
}
