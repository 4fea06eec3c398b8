//! Semantic cache configuration: the `answer_cache` table of a coordinator's configuration.

use std::path::PathBuf;

use helixflow_base::{ModelId, TenantId};
use helixflow_env::config::{self, ConfigError};
use serde::Deserialize;

/// Whose answers are cached, and for how long.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SemanticCacheConfig {
    /// The cluster's model that embeds the prompts.
    pub embedding_model: ModelId,
    /// The models whose answers are cached. Empty means all.
    #[serde(default)]
    pub models: Vec<ModelId>,
    /// The tenants whose answers are cached. Empty means all.
    #[serde(default)]
    pub tenants: Vec<TenantId>,
    /// The minimum cosine similarity for a cache hit.
    #[serde(default = "default_threshold")]
    pub threshold: f32,
    /// The TTL of a cached answer, in seconds.
    #[serde(default = "number::<3600>")]
    pub lifetime_s: u32,
    /// The timeout for the embedding and the lookup together, in milliseconds.
    #[serde(default = "number::<250>")]
    pub timeout_ms: u32,
    /// The memory limit of the cache in this coordinator, in MiB.
    #[serde(default = "number::<256>")]
    pub max_mib: u32,
    /// Stores vectors with 8 bits per dimension instead of 32.
    #[serde(default = "default_quantization")]
    pub quantization: bool,
    /// Stores the cache in Qdrant. Without it, each coordinator has its own cache in memory.
    #[serde(default)]
    pub qdrant: Option<QdrantConfig>,
}

/// Qdrant.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QdrantConfig {
    /// Qdrant's gRPC endpoint: `https://HOST:6334`, or `http://` without TLS.
    pub url: String,
    /// A file with Qdrant's API key.
    #[serde(default, deserialize_with = "config::path")]
    pub api_key_file: Option<PathBuf>,
    /// The CA certificates that verify the server. The default is the system's.
    #[serde(default, deserialize_with = "config::path")]
    pub authorities: Option<PathBuf>,
    /// The prefix of the collection names. Each cluster needs its own.
    #[serde(default = "default_collection")]
    pub collection: String,
}

const fn number<const N: u32>() -> u32 {
    N
}

const fn default_threshold() -> f32 {
    0.95
}

const fn default_quantization() -> bool {
    true
}

fn default_collection() -> String {
    "helixflow".to_owned()
}

impl SemanticCacheConfig {
    /// Checks what can be checked without files and connections.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: &str| Err(ConfigError::Value { key, problem: problem.to_owned() });
        if !(self.threshold > 0.0 && self.threshold < 1.0) {
            return value("answer_cache.threshold", "give a similarity between 0 and 1, such as 0.95");
        }

        let numbers = [
            ("answer_cache.lifetime_s", self.lifetime_s),
            ("answer_cache.timeout_ms", self.timeout_ms),
            ("answer_cache.max_mib", self.max_mib),
        ];

        if let Some((key, _)) = numbers.into_iter().find(|(_, number)| *number == 0) {
            return value(key, "give at least 1");
        }
        let Some(QdrantConfig { url, collection, .. }) = &self.qdrant else { return Ok(()) };
        if !cfg!(feature = "qdrant") {
            return Err(ConfigError::missing_feature("answer_cache.qdrant", "qdrant"));
        }

        let host = url.strip_prefix("https://").or(url.strip_prefix("http://")).unwrap_or_default();
        if host.is_empty() || host.contains(['@', ' ']) {
            return value("answer_cache.qdrant.url", "write it as https://HOST:6334");
        }
        if collection.is_empty() || !collection.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        {
            return value("answer_cache.qdrant.collection", "use letters, digits, - and _");
        }

        Ok(())
    }

    /// Whether the answers of a model to a tenant are cached.
    pub fn covers(&self, tenant: &TenantId, model: &ModelId) -> bool {
        (self.tenants.is_empty() || self.tenants.contains(tenant))
            && (self.models.is_empty() || self.models.contains(model))
    }
}
