//! `GET /v1/models`: the models that this coordinator routes to.

use axum::extract::{Path, State};
use axum::{Extension, Json};
use helixflow_model::ModelTask;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use schemars::JsonSchema;
use serde::Serialize;

use super::HttpApi;
use super::error::ApiError;
use crate::dispatch::model_name::ModelName;
use crate::inference::CatalogEntry;
use crate::request::error::RequestError;

/// A served model, with the fields that both OpenAI's and Anthropic's clients expect.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(super) struct ModelObject {
    id: String,
    object: &'static str,
    /// Always 0: clusters do not record when a model was added, and clients expect a number.
    created: u64,
    owned_by: &'static str,
    /// The context length in tokens, as vLLM names it.
    max_model_len: Option<u32>,
    /// Present and true while that length may turn out shorter, because no replica has run yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    context_is_estimate: Option<bool>,
    /// As the model's files name it.
    architecture: Option<String>,
    /// `generate`, `embed` or `rerank`.
    #[schemars(with = "Option<String>")]
    task: Option<ModelTask>,
    /// Other names by which it can be requested.
    aliases: Vec<String>,
    /// The base model of a LoRA adapter, if the tenant may use it.
    parent: Option<String>,
    #[serde(rename = "type")]
    kind: &'static str,
    /// The same as `id`.
    display_name: String,
    /// The same as `created`.
    created_at: &'static str,
    /// Always `active`.
    lifecycle: &'static str,
    /// The same as `max_model_len`.
    max_input_tokens: Option<u32>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ModelList {
    object: &'static str,
    data: Vec<ModelObject>,
    /// Always false: the list has one page.
    has_more: bool,
}

pub(super) async fn list(
    State(api): State<HttpApi>,
    Extension(context): Extension<CallContext>,
) -> Json<ModelList> {
    let data = api.inference.catalog(&context.tenant, None).into_values().map(Into::into).collect();
    Json(ModelList { object: "list", data, has_more: false })
}

pub(super) async fn find(
    State(api): State<HttpApi>,
    Extension(context): Extension<CallContext>,
    Path(id): Path<String>,
) -> Result<Json<ModelObject>, ApiError> {
    let unknown = || {
        let text = format!("model {id:?} is not served: GET /v1/models lists the models");
        ApiError::from(RequestError::new(Reason::UnknownModel, text))
    };

    let target = match api.inference.find_model(&ModelName::any_version(id.clone()), &context).await {
        Err(error) if error.reason == Reason::NoReplica => return Err(error.into()),
        target => target.map_err(|_| unknown())?,
    };
    let entry = api.inference.catalog(&context.tenant, target.version.as_deref()).remove(target.name());
    Ok(Json(entry.ok_or_else(unknown)?.into()))
}

impl From<CatalogEntry> for ModelObject {
    fn from(entry: CatalogEntry) -> Self {
        Self {
            id: entry.id.to_string(),
            object: "model",
            created: 0,
            owned_by: "helixflow",
            max_model_len: entry.context,
            context_is_estimate: entry.context_is_estimate.then_some(true),
            architecture: entry.architecture,
            task: entry.task,
            aliases: entry.aliases,
            parent: entry.parent,
            kind: "model",
            display_name: entry.id.to_string(),
            created_at: "1970-01-01T00:00:00Z",
            lifecycle: "active",
            max_input_tokens: entry.context,
        }
    }
}
