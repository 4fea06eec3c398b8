//! `GET /v1/models`: the models that this coordinator routes to.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use helixflow_model::ModelId;
use helixflow_policy::state::ModelKey;
use helixflow_proto::error::Reason;
use schemars::JsonSchema;
use serde::Serialize;

use super::HttpApi;
use super::error::ApiError;
use crate::request_error::RequestError;
use crate::snapshot::Snapshot;

/// A served model.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ModelObject {
    id: String,
    object: &'static str,
    /// Always 0: clusters do not record when a model was added, and clients expect a number.
    created: u64,
    owned_by: &'static str,
    /// The context length in tokens, as vLLM names it.
    max_model_len: Option<u32>,
    /// As GGUF files name it; `bert` computes embeddings and generates nothing.
    architecture: Option<&'static str>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ModelList {
    object: &'static str,
    data: Vec<ModelObject>,
}

pub(super) async fn list(State(api): State<HttpApi>) -> Json<ModelList> {
    let data = models(&api.current.load()).into_values().collect();
    Json(ModelList { object: "list", data })
}

pub(super) async fn find(
    State(api): State<HttpApi>,
    Path(id): Path<String>,
) -> Result<Json<ModelObject>, ApiError> {
    let unknown = || {
        let text = format!("model {id:?} is not served: GET /v1/models lists the models");
        ApiError::from(RequestError::new(Reason::UnknownModel, text))
    };
    let model = ModelId::new(id.clone()).map_err(|_| unknown())?;
    models(&api.current.load()).remove(&model).map(Json).ok_or_else(unknown)
}

/// Returns each model with the context length of its newest version.
fn models(snapshot: &Snapshot) -> BTreeMap<ModelId, ModelObject> {
    let mut models = BTreeMap::new();
    for served in snapshot.table.served() {
        let id = served.model;
        let key = ModelKey { id: id.clone(), version: served.version.to_owned() };
        let spec = snapshot.state.models().get(&key);
        let (object, owned_by) = ("model", "helixflow");
        models.entry(id.clone()).or_insert(ModelObject {
            id: id.to_string(),
            object,
            created: 0,
            owned_by,
            max_model_len: spec.map(|spec| spec.context),
            architecture: spec.map(|spec| spec.architecture.as_str()),
        });
    }
    models
}
