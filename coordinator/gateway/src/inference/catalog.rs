//! The models that a tenant may use, for the lists of every API. Pure.

use std::collections::BTreeMap;

use helixflow_model::{ModelId, ModelSpec, ModelTask, RecipeChat, TenantId};
use helixflow_policy::measurement::Measurements;
use helixflow_policy::routing::Candidate;
use helixflow_policy::state::ModelKey;
use helixflow_proto::v1::AvailableModel;

use crate::nodes::snapshot::Snapshot;

/// A model or a LoRA adapter, as a client sees it.
#[derive(Clone, Debug)]
pub(crate) struct CatalogEntry {
    pub(crate) id: ModelId,
    pub(crate) aliases: Vec<String>,
    /// The base model of an adapter, if the tenant may use it.
    pub(crate) parent: Option<String>,
    pub(crate) context: Option<u32>,
    /// Whether the context may turn out shorter, because no replica has run yet.
    pub(crate) context_is_estimate: bool,
    pub(crate) architecture: Option<String>,
    pub(crate) task: Option<ModelTask>,
    /// The levels of reasoning effort, the lowest first; `None` if neither an added recipe nor a ready replica names them.
    pub(crate) efforts: Option<Vec<String>>,
}

impl From<CatalogEntry> for AvailableModel {
    fn from(entry: CatalogEntry) -> Self {
        let task = serde_json::json!(entry.task);

        Self {
            id: entry.id.to_string(),
            aliases: entry.aliases,
            task: task.as_str().unwrap_or_default().to_owned(),
            context: entry.context.unwrap_or_default(),
            context_is_estimate: entry.context_is_estimate,
            parent: entry.parent.unwrap_or_default(),
            reasoning_efforts: entry.efforts.unwrap_or_default(),
        }
    }
}

/// Describes each model that a tenant may use by this version, or else by its newest one.
pub(super) fn list(
    snapshot: &Snapshot,
    tenant: &TenantId,
    version: Option<&str>,
) -> BTreeMap<ModelId, CatalogEntry> {
    let reported_efforts = reported_efforts(snapshot);
    let measurements =
        Measurements::new(&snapshot.state, snapshot.table.candidates().filter_map(Candidate::shard));

    let mut models = BTreeMap::new();
    for served in snapshot.table.served().filter(|served| version.is_none_or(|name| served.version == name)) {
        let id = served.model;
        let key = ModelKey { id: id.clone(), version: served.version.to_owned() };
        let spec = snapshot.state.models().get(&key);

        let model = models.entry(id.clone()).or_insert_with(|| {
            let of_recipe = spec.and_then(|spec| efforts_of_recipes(snapshot, spec));
            let reported = reported_efforts.get(&(id, served.version)).copied().cloned();

            CatalogEntry {
                id: id.clone(),
                aliases: Vec::new(),
                parent: None,
                context: measurements
                    .of(&key)
                    .map(|measured| measured.context)
                    .or(spec.map(|spec| spec.context)),
                context_is_estimate: measurements.is_estimate(&key),
                architecture: spec.map(|spec| spec.architecture.to_string()),
                task: spec.map(ModelSpec::task),
                efforts: of_recipe.or(reported),
            }
        });

        // During a rollout, a request may also reach an older version.
        model.context = model.context.into_iter().chain(measurements.live_context(&key)).min();

        // The aliases of older versions work as long as these are served.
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
        models.insert(id.clone(), CatalogEntry { id: id.clone(), parent, aliases, ..base });
    }

    models.retain(|id, _| snapshot.state.may_use(tenant, id));
    models
}

/// Returns the levels that the ready replicas report, by their model and version.
fn reported_efforts(snapshot: &Snapshot) -> BTreeMap<(&ModelId, &str), &Vec<String>> {
    let shards = snapshot.table.candidates().filter_map(Candidate::shard);
    shards
        .filter_map(|shard| Some(((&shard.model, shard.version.as_str()), shard.reasoning_efforts.as_ref()?)))
        .collect()
}

fn efforts_of_recipes(snapshot: &Snapshot, spec: &ModelSpec) -> Option<Vec<String>> {
    let lists = snapshot.state.chat_settings(spec).map(|section| &section.reasoning_efforts);
    lists.filter(|words| !words.is_empty()).last().map(|words| RecipeChat::known_efforts(words))
}
