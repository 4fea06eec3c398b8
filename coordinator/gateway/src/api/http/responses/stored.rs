//! Stored responses in the Responses API: `previous_response_id`, item references, `store`, and the routes that read and delete.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use helixflow_proto::error::Reason;
use helixflow_proto::json::count_values;
use helixflow_proto::v1::StoredResponse;
use helixflow_proto::v1::find_response_request::Purpose;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::admission::ticket::Ticket;
use crate::api::http::error::ApiError;
use crate::api::http::json_body::has_bounded_text;
use crate::api::http::stored_responses::{PendingResponse, ResponseFinder};
use crate::api::http::{HttpApi, intake};
use crate::request::error::RequestError;
use crate::request::limits::{MAX_MEDIA_REQUEST, max_values, parsed_bytes};

const PREVIOUS: &str = "previous_response_id";
/// The memory of the items that one request refers to, plus the size of the responses that are read for them.
const MAX_REFERENCED_BYTES: usize = 128 << 20;
/// What reading a response counts for at least, which bounds the number of calls.
const MIN_CALL_BYTES: usize = 32 << 10;
pub(super) const GONE: &str =
    "it has expired, was evicted or deleted, was not stored, or its coordinator has restarted";

/// A response that was deleted.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::api::http) struct DeletedResponse {
    id: String,
    object: &'static str,
    deleted: bool,
}

/// Returns the JSON of a stored response's output. The rest, which repeats the request's tools, is never parsed.
fn output_json(response: &StoredResponse) -> &[u8] {
    #[derive(Deserialize)]
    struct Output<'a> {
        #[serde(borrow)]
        output: &'a RawValue,
    }

    serde_json::from_slice(&response.object).map_or(&[], |Output { output }| output.get().as_bytes())
}

/// Returns the items of an output, without calls that were cut off.
fn output_items(json: &[u8]) -> Vec<Value> {
    let mut output: Vec<Value> = serde_json::from_slice(json).unwrap_or_default();
    output.retain(|item| item["status"] != "incomplete" || item.get("call_id").is_none());
    output
}

/// Charges stored JSON that is about to be parsed, and returns its memory.
fn charge(ticket: &Ticket, json: &[u8]) -> Result<usize, RequestError> {
    let bytes = parsed_bytes(json.len(), count_values(json));
    ticket.charge_body(bytes).map(|()| bytes)
}

/// Replaces the request's input by the whole conversation, and stores that unless the request says otherwise.
pub(super) async fn expand(
    finder: &ResponseFinder,
    request: &mut Map<String, Value>,
    ticket: &Ticket,
) -> Result<Option<PendingResponse>, ApiError> {
    let previous = request.get(PREVIOUS).and_then(Value::as_str).filter(|id| !id.is_empty());
    let mut items = Vec::new();
    if let Some(id) = previous {
        let found = finder.find(id, Purpose::Continue, &ticket.context).await?;
        let text =
            format!("the previous response was not found: {GONE}; send the whole conversation as input");
        let found = found.ok_or_else(|| {
            ApiError::from(RequestError::invalid(PREVIOUS, text)).named("previous_response_not_found")
        })?;
        charge(ticket, &found.input)?;

        let output = output_json(&found);
        charge(ticket, output)?;
        items = serde_json::from_slice(&found.input).unwrap_or_default();
        items.extend(output_items(output));
    }

    match request.get_mut("input").map(Value::take).unwrap_or_default() {
        Value::Null if !items.is_empty() => {}
        Value::String(text) => items.push(json!({ "role": "user", "content": text })),
        Value::Array(mut new) => {
            resolve_references(finder, &mut new, ticket).await?;
            items.append(&mut new);
        }
        // Reading the request tells what is wrong with it.
        other => {
            request.insert("input".to_owned(), other);
            return Ok(None);
        }
    }

    let input = (request.get("store") != Some(&Value::Bool(false)))
        .then(|| serde_json::to_vec(&items).ok())
        .flatten();
    request.insert("input".to_owned(), items.into());

    // A conversation that no request could carry is not continued by reference either.
    let input = input.filter(|input| {
        input.len() <= MAX_MEDIA_REQUEST
            && has_bounded_text(input)
            && count_values(input) <= max_values(input.len())
    });
    Ok(input.and_then(|input| finder.begin(&ticket.context.tenant, input)))
}

/// Replaces each reference to an output item by the item, if its response is still stored.
async fn resolve_references(
    finder: &ResponseFinder,
    items: &mut [Value],
    ticket: &Ticket,
) -> Result<(), RequestError> {
    let is_reference = |item: &&mut Value| {
        item["type"] == "item_reference" || (item["type"].is_null() && item["role"].is_null())
    };

    let mut outputs = BTreeMap::<String, Vec<Value>>::new();
    let mut bytes = 0;
    for item in items.iter_mut().filter(is_reference) {
        let Some(id) = item["id"].as_str().and_then(response_id) else { continue };
        if !outputs.contains_key(&id) {
            let found = finder.find(&id, Purpose::Read, &ticket.context).await?.unwrap_or_default();
            let output = output_json(&found);
            bytes += charge(ticket, output)? + found.object.len().max(MIN_CALL_BYTES);
            outputs.insert(id.clone(), output_items(output));
        }

        if let Some(found) = outputs.get(&id).into_iter().flatten().find(|found| found["id"] == item["id"]) {
            bytes += charge(ticket, found.to_string().as_bytes())?;
            item.clone_from(found);
        }

        if bytes > MAX_REFERENCED_BYTES {
            return Err(RequestError::invalid(
                "input",
                "the input refers to too many items: use previous_response_id",
            ));
        }
    }

    Ok(())
}

/// Returns `resp_ID` for an item's id of the form `KIND_ID_INDEX`.
fn response_id(item: &str) -> Option<String> {
    Some(format!("resp_{}", item.split_once('_')?.1.rsplit_once('_')?.0))
}

async fn find(
    api: &HttpApi,
    id: &str,
    purpose: Purpose,
    ticket: &Ticket,
) -> Result<StoredResponse, ApiError> {
    api.inference.admit(ticket, None).await?;
    let gone = || RequestError::new(Reason::UnknownRequest, format!("the response was not found: {GONE}"));
    api.responses
        .find(id, purpose, &ticket.context)
        .await?
        .ok_or_else(|| ApiError::with_code(StatusCode::NOT_FOUND, gone()))
}

pub(in crate::api::http) async fn retrieve(
    State(api): State<HttpApi>,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let ticket = intake::ticket(&request)?;
    let found = find(&api, &id, Purpose::Read, &ticket).await?;
    Ok(([(CONTENT_TYPE, "application/json")], found.object).into_response())
}

pub(in crate::api::http) async fn delete(
    State(api): State<HttpApi>,
    Path(id): Path<String>,
    request: Request,
) -> Result<Json<DeletedResponse>, ApiError> {
    let ticket = intake::ticket(&request)?;
    find(&api, &id, Purpose::Delete, &ticket).await?;
    Ok(Json(DeletedResponse { id, object: "response", deleted: true }))
}
