//! `GET /v1/codex/models`: the served models as Codex reads them from a provider's `model_catalog_url`.
//!
//! Codex gives a model that is in no catalog neither its editing tool nor tool search, and does not know its context.

use axum::extract::{RawQuery, State};
use axum::{Extension, Json};
use helixflow_model::ModelTask;
use helixflow_proto::context::CallContext;
use serde_json::{Value, json};

use super::HttpApi;
use crate::inference::CatalogEntry;

/// The system prompt, which Codex takes from the catalog.
const INSTRUCTIONS: &str = include_str!("codex_instructions.txt");
/// Codex truncates the output of a tool to this many tokens, and to an eighth of a small context.
const MAX_OUTPUT_TOKENS: u32 = 10_000;
/// Each level of reasoning effort, with its description in Codex's menu.
const EFFORTS: [(&str, &str); 6] = [
    ("minimal", "The briefest reasoning"),
    ("low", "Brief reasoning"),
    ("medium", "Ordinary reasoning"),
    ("high", "Long reasoning"),
    ("xhigh", "Very long reasoning"),
    ("max", "The longest reasoning"),
];
/// The levels that are offered while those of a model are not known. Its node replaces one that it lacks.
const USUAL_EFFORTS: [&str; 3] = ["low", "medium", "high"];

pub(super) async fn list(
    State(api): State<HttpApi>,
    Extension(context): Extension<CallContext>,
    RawQuery(query): RawQuery,
) -> Json<Value> {
    let can_search = !query.unwrap_or_default().split('&').any(|pair| pair == "tool_search=false");
    let mut entries = Vec::new();
    for model in api.inference.catalog(&context.tenant, None).into_values() {
        let Some(tokens) = model.context.filter(|_| model.task == Some(ModelTask::Generate)) else {
            continue;
        };

        let levels = levels(&model);
        entries.push(entry(model.id.as_str(), tokens, &levels, "list", can_search));
        entries.extend(model.aliases.iter().map(|alias| entry(alias, tokens, &levels, "hide", can_search)));
    }

    Json(json!({ "models": entries }))
}

fn levels(model: &CatalogEntry) -> Value {
    let is_offered = |level: &str| match &model.efforts {
        Some(efforts) => efforts.iter().any(|effort| effort == level),
        None => USUAL_EFFORTS.contains(&level),
    };

    let offered = EFFORTS.into_iter().filter(|(level, _)| is_offered(level));
    offered.map(|(level, text)| json!({ "effort": level, "description": text })).collect()
}

/// Without a default effort, the chat template decides how a model reasons. Only a node knows whether a model takes images, so it refuses them.
fn entry(name: &str, context: u32, levels: &Value, visibility: &str, can_search: bool) -> Value {
    json!({
        "slug": name,
        "display_name": name,
        "description": "Served by HelixFlow",
        "visibility": visibility,
        "priority": 0,
        "supported_in_api": true,
        "context_window": context,
        "max_context_window": context,
        "truncation_policy": { "mode": "tokens", "limit": MAX_OUTPUT_TOKENS.min(context / 8) },
        "supported_reasoning_levels": levels,
        "input_modalities": ["text", "image"],
        "shell_type": "unified_exec",
        "apply_patch_tool_type": "freeform",
        "supports_search_tool": can_search,
        "multi_agent_version": "v2",
        "support_verbosity": false,
        "experimental_supported_tools": [],
        "base_instructions": INSTRUCTIONS,
    })
}
