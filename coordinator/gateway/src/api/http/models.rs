//! `GET /v1/models`: the models that this coordinator routes to.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::{Extension, Json};
use helixflow_model::{ModelId, ModelSpec, ModelTask, TenantId};
use helixflow_policy::state::ModelKey;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use schemars::JsonSchema;
use serde::Serialize;

use super::HttpApi;
use super::error::ApiError;
use crate::dispatch::model_name::ModelName;
use crate::nodes::snapshot::Snapshot;
use crate::request::error::RequestError;

/// A served model, with the fields that both OpenAI's and Anthropic's clients expect.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(super) struct ModelObject {
    pub(super) id: String,
    object: &'static str,
    /// Always 0: clusters do not record when a model was added, and clients expect a number.
    created: u64,
    owned_by: &'static str,
    /// The context length in tokens, as vLLM names it.
    pub(super) max_model_len: Option<u32>,
    /// As the model's files name it.
    architecture: Option<String>,
    /// `generate`, `embed` or `rerank`.
    #[schemars(with = "Option<String>")]
    pub(super) task: Option<ModelTask>,
    /// Other names by which it can be requested.
    pub(super) aliases: Vec<String>,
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
    let data = models(&api.current.load(), &context.tenant, None).into_values().collect();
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
    models(&api.current.load(), &context.tenant, target.version.as_deref())
        .remove(target.name())
        .map(Json)
        .ok_or_else(unknown)
}

/// Describes each model that a tenant may use by this version, or else by its newest one.
pub(super) fn models(
    snapshot: &Snapshot,
    tenant: &TenantId,
    version: Option<&str>,
) -> BTreeMap<ModelId, ModelObject> {
    let mut models = BTreeMap::new();
    for served in snapshot.table.served().filter(|served| version.is_none_or(|name| served.version == name)) {
        let id = served.model;
        let key = ModelKey { id: id.clone(), version: served.version.to_owned() };
        let spec = snapshot.state.models().get(&key);
        let model = models.entry(id.clone()).or_insert_with(|| ModelObject {
            id: id.to_string(),
            object: "model",
            created: 0,
            owned_by: "helixflow",
            max_model_len: spec.map(|spec| spec.context),
            architecture: spec.map(|spec| spec.architecture.to_string()),
            task: spec.map(ModelSpec::task),
            aliases: Vec::new(),
            parent: None,
            kind: "model",
            display_name: id.to_string(),
            created_at: "1970-01-01T00:00:00Z",
            lifecycle: "active",
            max_input_tokens: spec.map(|spec| spec.context),
        });

        // Those of older versions work as long as these are served.
        let of_deployment =
            snapshot.state.deployments().get(id).into_iter().flat_map(|deployment| &deployment.spec.aliases);
        for alias in of_deployment.chain(spec.iter().flat_map(|spec| &spec.aliases)) {
            if !model.aliases.contains(alias) {
                model.aliases.push(alias.clone());
            }
        }
    }

    for (id, adapter) in snapshot.state.adapters() {
        let Some(base) = models.get(&adapter.base).cloned() else { continue };
        let parent = snapshot.state.may_use(tenant, &adapter.base).then(|| adapter.base.to_string());
        let aliases = adapter.aliases.iter().cloned().collect();
        models.insert(
            id.clone(),
            ModelObject { id: id.to_string(), display_name: id.to_string(), parent, aliases, ..base },
        );
    }

    models.retain(|id, _| snapshot.state.may_use(tenant, id));
    models
}
