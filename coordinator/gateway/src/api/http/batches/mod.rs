//! OpenAI's `/v1/batches` and `/v1/files`.

pub(super) mod files;
pub(crate) mod line;
pub(super) mod objects;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, Request, State};
use axum::http::Uri;
use helixflow_policy::state::BATCH_RETENTION_MS;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use self::objects::{BatchObject, Page};
use super::HttpApi;
use super::error::ApiError;
use super::intake::{self, Admitted};
use super::json_body::BodyKind;
use crate::admission::ticket::Ticket;
use crate::batches::catalog::{DEFAULT_WINDOW, NewBatch};
use crate::request::error::RequestError;

/// The labels of all batches are in the state of every coordinator.
const MAX_METADATA_BYTES: usize = 9 << 10;

/// A request for a batch.
#[derive(Deserialize, JsonSchema)]
pub(super) struct CreateBatchRequest {
    /// An uploaded JSONL file.
    input_file_id: String,
    /// The path that all its lines call.
    endpoint: String,
    /// The time until the deadline, from `1h` to `168h`. The default is `24h`.
    completion_window: Option<String>,
    /// Up to 16 labels.
    metadata: Option<BTreeMap<String, String>>,
    output_expires_after: Option<ExpiresAfter>,
}

/// The lifetime of a file.
#[derive(Deserialize, JsonSchema)]
struct ExpiresAfter {
    /// From one hour to 30 days, which is the default.
    seconds: u64,
}

/// The parameters of a list.
#[derive(Deserialize)]
struct ListQuery {
    after: Option<String>,
    limit: Option<usize>,
    order: Option<String>,
    purpose: Option<String>,
}

impl ListQuery {
    fn of(uri: &Uri) -> Result<Self, RequestError> {
        Query::try_from_uri(uri)
            .map(|query| query.0)
            .map_err(|error| RequestError::invalid("limit", error.body_text()))
    }

    /// Returns a page of items that are sorted by id. The cursor need not exist any more, so a client can delete as it lists.
    fn page<'a, T: 'a, O: From<&'a T>>(
        &self,
        items: impl Iterator<Item = (&'a String, &'a T)>,
        default: usize,
        most: usize,
    ) -> Page<O> {
        let rises = self.order.as_deref() == Some("asc");
        let limit = self.limit.unwrap_or(default).clamp(1, most);
        let mut items: Vec<_> = items
            .filter(|(id, _)| {
                self.after
                    .as_ref()
                    .filter(|after| !after.is_empty())
                    .is_none_or(|after| if rises { *id > after } else { *id < after })
            })
            .collect();

        if !rises {
            items.reverse();
        }

        let has_more = items.len() > limit;
        items.truncate(limit);
        let [first_id, last_id] = [items.first(), items.last()].map(|item| item.map(|(id, _)| (*id).clone()));
        Page {
            object: "list",
            data: items.into_iter().map(|(_, item)| item.into()).collect(),
            first_id,
            last_id,
            has_more,
        }
    }
}

fn lifetime_ms(field: &str, seconds: Option<u64>) -> Result<u64, RequestError> {
    let millis = seconds.map_or(BATCH_RETENTION_MS, |seconds| seconds.saturating_mul(1000));
    let invalid = || RequestError::invalid(field, format!("{field} needs 3600 to 2592000 seconds"));
    (3_600_000..=BATCH_RETENTION_MS).contains(&millis).then_some(millis).ok_or_else(invalid)
}

impl CreateBatchRequest {
    fn check(self) -> Result<NewBatch, RequestError> {
        let hours = |text: String| {
            text.strip_suffix('h')?
                .parse()
                .ok()
                .filter(|hours| (1..=168).contains(hours))
                .map(Duration::from_hours)
        };
        let window = self.completion_window.map_or(Some(DEFAULT_WINDOW), hours);
        let window = window.ok_or_else(|| {
            RequestError::invalid("completion_window", "give a completion_window from 1h to 168h")
        })?;

        let metadata = self.metadata.unwrap_or_default();
        let is_too_long =
            |(key, value): (&String, &String)| key.chars().count() > 64 || value.chars().count() > 512;
        let bytes: usize = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        if metadata.len() > 16 || metadata.iter().any(is_too_long) || bytes > MAX_METADATA_BYTES {
            let text =
                "give at most 16 keys of 64 characters, with values of 512 characters, and 9 KiB in all";
            return Err(RequestError::invalid("metadata", text));
        }

        let result_life_ms =
            lifetime_ms("output_expires_after", self.output_expires_after.map(|after| after.seconds))?;
        Ok(NewBatch {
            input_id: self.input_file_id,
            endpoint: self.endpoint,
            window,
            metadata,
            result_life_ms,
        })
    }
}

/// Admits a request that reads, cancels or deletes. Returns its ticket, and the id in its path.
async fn admit(api: &HttpApi, request: Request) -> Result<(Ticket, String), RequestError> {
    let ticket = intake::ticket(&request)?;
    let id = request.uri().path().split('/').nth(3).unwrap_or_default().to_owned();
    api.inference.admit_management(&ticket).await.map(|()| (ticket, id))
}

pub(super) async fn create(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<BatchObject>, ApiError> {
    let Admitted { ticket, body, .. } = api.admit(request, BodyKind::Text).await?;
    let request: CreateBatchRequest =
        serde_path_to_error::deserialize(Value::Object(body)).map_err(|error| {
            RequestError::invalid(error.path().to_string().trim_matches('.'), error.to_string())
        })?;
    Ok(Json((&api.batches.add_batch(&ticket.context, request.check()?).await?).into()))
}

pub(super) async fn list(
    State(api): State<HttpApi>,
    uri: Uri,
    request: Request,
) -> Result<Json<Page<BatchObject>>, ApiError> {
    let (ticket, _) = admit(&api, request).await?;
    let state = api.batches.confirmed().await?;
    let own = state.batches().batches.iter().filter(|(_, batch)| batch.tenant == ticket.context.tenant);
    Ok(Json(ListQuery::of(&uri)?.page(own, 20, 100)))
}

pub(super) async fn retrieve(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<BatchObject>, ApiError> {
    let (ticket, id) = admit(&api, request).await?;
    Ok(Json((&api.batches.batch(&ticket.context.tenant, &id).await?).into()))
}

pub(super) async fn cancel(
    State(api): State<HttpApi>,
    request: Request,
) -> Result<Json<BatchObject>, ApiError> {
    let (ticket, id) = admit(&api, request).await?;
    Ok(Json((&api.batches.cancel(Some(&ticket.context.tenant), &id).await?).into()))
}
