//! A test cluster with the semantic cache, and a tenant that calls it through the OpenAI API.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::TestCluster;
use crate::embedding_model::{EMBEDDING_MODEL, embedding_model_file};
use crate::http;
use crate::program::stdout_of;
use crate::recorded_load::{MODEL, start_cluster};
use crate::stores::wait_until;

/// Starts a cluster with the small model and that for embeddings.
///
/// # Errors
/// When it does not start.
pub fn start_cluster_with_embeddings(options: &[&str], variables: &[(&str, &str)]) -> Result<TestCluster> {
    let cluster = start_cluster(options, variables)?;
    stdout_of(cluster.run(&["model", "add", &embedding_model_file()?.to_string_lossy()])?)?;

    let is_ready = |replica: &Value| replica["model"] == EMBEDDING_MODEL && replica["phase"] == "ready";
    cluster.wait_for("the model for embeddings", |cluster| {
        let status = cluster.status().unwrap_or_default();
        status["nodes"][0]["replicas"].as_array().is_some_and(|replicas| replicas.iter().any(is_ready))
    })?;

    Ok(cluster)
}

/// Returns the lines of a configuration that turn the cache on. No look-up runs out of time on a busy machine.
#[must_use]
pub fn cache_settings() -> String {
    format!("answer_cache.embedding_model = {EMBEDDING_MODEL:?}\nanswer_cache.timeout_ms = 25000")
}

/// Turns the cache on.
///
/// # Errors
/// When a coordinator does not start.
pub fn turn_cache_on(cluster: &TestCluster) -> Result<()> {
    cluster.configure_coordinators(&cache_settings())
}

/// A tenant with an API key, at the first coordinator.
#[derive(Debug)]
pub struct Asker {
    tenant: String,
    api: String,
    /// Its key.
    pub key: String,
}

impl Asker {
    /// Creates a key for a tenant, and waits until the coordinator serves it.
    ///
    /// # Errors
    /// When that does not happen.
    pub fn create(cluster: &TestCluster, tenant: &str) -> Result<Self> {
        let key = stdout_of(cluster.run(&["key", "create", tenant, "--days", "30"])?)?.trim().to_owned();
        let api = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
        let asker = Self { tenant: tenant.to_owned(), api, key };
        asker.wait_until_served(cluster)?;
        Ok(asker)
    }

    /// Waits until the coordinator knows the key and both models, as it may not after a restart. The cache is not asked.
    ///
    /// # Errors
    /// When that does not happen.
    pub fn wait_until_served(&self, cluster: &TestCluster) -> Result<()> {
        let embedding = json!({ "model": EMBEDDING_MODEL, "input": "Hi" });
        let usage = ["usage", "--tenant", &self.tenant, "--json"];
        wait_until("an answer for the tenant", || {
            self.post("/v1/embeddings", "", &embedding).is_ok()
                && self.ask("Hi", &json!({ "seed": 1 })).is_ok()
                && cluster.json(&usage).is_ok_and(|usage| usage != json!([]))
        })
    }

    /// Sends JSON with further header lines, and returns the body of the response.
    ///
    /// # Errors
    /// When the request is refused.
    pub fn post(&self, path: &str, headers: &str, body: &Value) -> Result<String> {
        let key = &self.key;
        let body = body.to_string();
        let head = format!(
            "Host: {}\r\nAuthorization: Bearer {key}\r\nContent-Type: application/json\r\n{headers}",
            self.api
        );
        let request = format!("POST {path} HTTP/1.0\r\n{head}Content-Length: {}\r\n\r\n{body}", body.len());
        let (head, body) = http::exchange(&self.api, &request)?;
        ensure!(head.starts_with("HTTP/1.0 200"), "{head}\n{body}");

        Ok(body)
    }

    /// Returns a chat request for a question, with some members changed. Its answer has twelve random tokens.
    #[must_use]
    pub fn body(question: &str, change: &Value) -> Value {
        let mut body = json!({
            "model": MODEL, "messages": [{ "role": "user", "content": question }], "max_tokens": 12, "temperature": 10.0,
            "ignore_eos": true,
        });
        change.as_object().into_iter().flatten().for_each(|(name, value)| body[name] = value.clone());
        body
    }

    /// Returns the answer to such a request.
    ///
    /// # Errors
    /// When it is refused.
    pub fn ask(&self, question: &str, change: &Value) -> Result<Value> {
        Ok(serde_json::from_str(&self.post("/v1/chat/completions", "", &Self::body(question, change))?)?)
    }

    /// Asks a new question, and waits until the cache has its answer.
    ///
    /// # Errors
    /// When it had one before, or gets none.
    pub fn fill(&self, cluster: &TestCluster, question: &str) -> Result<Value> {
        let answer = self.ask(question, &json!({}))?;
        ensure!(answer["cached"].is_null(), "{answer}");

        let is_it = |kept: &Value| kept["text"] == answer["choices"][0]["message"]["content"];
        let has_it =
            |export: Value| export["cached_answers"].as_array().is_some_and(|kept| kept.iter().any(is_it));
        wait_until("the answer in the cache", || {
            cluster.json(&["tenant", "export", &self.tenant]).is_ok_and(has_it)
        })?;

        Ok(answer)
    }
}
