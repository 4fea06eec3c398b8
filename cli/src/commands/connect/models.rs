//! Asks the HTTP API for a model, with the address, key and CAs that the agent will use. A wrong one thus fails here, with its next step.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use helixflow_env::net::{HttpClient, read_body};
use helixflow_model::ModelId;
use http::header::AUTHORIZATION;
use http::{Request, StatusCode};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::context::credentials::API_KEY;
use crate::context::endpoint::runtime;
use crate::context::http_api::HttpAccess;
use crate::output::terminal;
use crate::output::terminal::escape;

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_LIST_BYTES: usize = 16 << 20;

#[derive(Deserialize)]
struct ListedModel {
    id: ModelId,
    task: Option<String>,
    max_model_len: Option<u32>,
    #[serde(default)]
    context_is_estimate: bool,
    #[serde(default)]
    aliases: Vec<String>,
    /// The base model of an adapter.
    parent: Option<String>,
}

/// Returns the name and the context of the model with this name, or of the only one that generates text.
pub(super) fn find(
    access: &HttpAccess,
    trusted: Option<&str>,
    name: Option<&str>,
) -> anyhow::Result<(String, u32)> {
    let url = &access.url;
    let listed = runtime()?.block_on(async { timeout(TIMEOUT, list(access, trusted)).await });
    choose(listed.map_err(|_| anyhow!("{url} does not answer: check --url"))??, name)
}

/// Returns a model's name and context for `helixflow model test`, whose errors name other options.
pub(crate) fn find_for_test(
    access: &HttpAccess,
    trusted: Option<&str>,
    name: &str,
) -> anyhow::Result<(String, u32)> {
    find(access, trusted, Some(name)).map_err(|error| {
        let text = format!("{error:#}").replace(" with --model", "");
        anyhow!(
            text.replace(
                "`helixflow key create TENANT`",
                "`helixflow key create TENANT`, or name a --tenant"
            )
        )
    })
}

async fn list(
    HttpAccess { url, key, .. }: &HttpAccess,
    trusted: Option<&str>,
) -> anyhow::Result<Vec<ListedModel>> {
    let client = HttpClient::with_authorities(TIMEOUT, trusted, HttpClient::environment_proxy().as_deref())?;
    let request = key.iter().fold(Request::get(format!("{url}/v1/models")), |request, key| {
        request.header(AUTHORIZATION, format!("Bearer {key}"))
    });
    let request = request
        .body(Vec::new().into())
        .context("the API key has characters that no key has: copy it again")?;

    let response = client.send(request).await.map_err(|error| {
        let cause = anyhow!(error).root_cause().to_string();
        let step = if cause.contains("UnknownIssuer") || cause.contains("BadSignature") {
            "name the cluster's CA certificates with --authorities"
        } else {
            "check --url"
        };
        anyhow!("{url} cannot be reached ({cause}): {step}")
    })?;

    let status = response.status();
    let body = read_body(response.into_body(), MAX_LIST_BYTES).await.unwrap_or_default();
    let mut body: Value = serde_json::from_slice(&body).unwrap_or_default();
    if let Some(message) = body["error"]["message"].as_str().map(escape) {
        ensure!(
            status != StatusCode::UNAUTHORIZED,
            "{message}. Set {API_KEY} to a key from `helixflow key create TENANT`"
        );
        bail!("{url} answers {status}: {message}");
    }

    let models = body.get_mut("data").and_then(|data| serde_json::from_value(data.take()).ok());
    models.with_context(|| format!("{url} answers {status} without a list of models: check --url"))
}

fn choose(mut models: Vec<ListedModel>, name: Option<&str>) -> anyhow::Result<(String, u32)> {
    models.retain(|model| model.task.as_deref() == Some("generate"));
    ensure!(
        !models.is_empty(),
        "the cluster serves you no model that generates text: an admin adds one with `helixflow model add`"
    );

    let is_wanted = |model: &&ListedModel| match name {
        Some(name) => model.id.as_str() == name || model.aliases.iter().any(|alias| alias == name),
        None => model.parent.is_none(),
    };
    match models.iter().filter(is_wanted).collect::<Vec<_>>()[..] {
        [ListedModel { id, max_model_len: Some(context), context_is_estimate, .. }] => {
            if *context_is_estimate {
                let next = "run this command again once a replica is ready";
                terminal::message(format_args!(
                    "warning: the context of {id} is estimated at {context} tokens: {next}"
                ));
            }

            Ok((name.unwrap_or(id.as_str()).to_owned(), *context))
        }
        _ => bail!(
            "{}choose one of these with --model: {}",
            name.map(|name| format!("the model {name} is not served: ")).unwrap_or_default(),
            models.iter().map(|model| model.id.as_str()).collect::<Vec<_>>().join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_default_is_the_only_base_model_that_generates_text() {
        let model = |id, task, parent: Option<&str>| json!({"id": id, "task": task, "parent": parent, "max_model_len": 9, "aliases": [format!("{id}@1")]});
        let mut models = vec![
            model("embedder", "embed", None),
            model("poet", "generate", Some("m")),
            model("m", "generate", None),
        ];

        let chosen = |models: &[Value], name| {
            choose(serde_json::from_value(json!(models)).unwrap(), name)
                .map_or_else(|error| error.to_string(), |(name, _)| name)
        };
        assert_eq!([None, Some("poet"), Some("m@1")].map(|name| chosen(&models, name)), ["m", "poet", "m@1"]);
        assert!(chosen(&models, Some("embedder")).ends_with("--model: poet, m"));

        models.push(model("n", "generate", None));
        assert!(chosen(&models, None).ends_with("--model: poet, m, n"));
    }
}
