//! The semantic cache: finds the answer to an earlier question with the same meaning.
//!
//! ```text
//! config   the table `answer_cache`
//! memory   the answers of one coordinator, with an index for each tenant and scope
//! index    HNSW over embeddings
//! qdrant   the answers of all coordinators that use one Qdrant
//! ```
#![cfg_attr(not(feature = "qdrant"), expect(unused_variables, reason = "only Qdrant needs them"))]

mod config;
mod distance;
mod index;
mod memory;
#[cfg(feature = "qdrant")]
mod qdrant;

use helixflow_env::Disk;
use helixflow_model::TenantId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use config::{QdrantConfig, SemanticCacheConfig};
use index::VectorIndex;
use memory::MemoryStore;
#[cfg(feature = "qdrant")]
use qdrant::QdrantStore;

/// What an answer is looked up by.
#[derive(Clone, Debug)]
pub struct Question {
    /// Who asks.
    pub tenant: TenantId,
    /// A hash of everything else that must be equal, such as the model and the system prompt.
    pub scope: u128,
    /// What the question means.
    pub embedding: Vec<f32>,
}

/// An answer as it is kept. The text of its question is not.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CachedAnswer {
    /// The model that has given it.
    pub model: String,
    /// Its version.
    pub model_version: String,
    /// The numerics class of the replica.
    pub numerics_class: String,
    /// The answer.
    pub text: String,
    /// Its tokens.
    pub token_ids: Vec<u32>,
    /// Why it has ended, as `helixflow.v1.FinishReason`.
    pub finish_reason: i32,
    /// The stop string that has ended it, if one has.
    pub stop: String,
    /// The length of its prompt.
    pub prompt_tokens: u32,
    /// The energy that it has cost.
    pub microjoules: u64,
    /// When it may no longer be given.
    pub expires_unix_ms: i64,
}

/// Why the cache cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CacheError {
    /// The key for Qdrant cannot be read.
    #[error("answer_cache.qdrant.api_key_file cannot be read ({0}): check the path and its permissions")]
    KeyFile(std::io::Error),
    /// Qdrant cannot be reached, or refuses a call.
    #[error("Qdrant: {0}")]
    Qdrant(String),
    /// The index refuses an embedding, or has no memory for it.
    #[error("semantic cache index: {0}")]
    Index(String),
}

/// The answers, wherever they are kept. Calls may block their thread for a millisecond.
pub struct SemanticCache {
    threshold: f32,
    store: Store,
}

enum Store {
    Memory(Mutex<MemoryStore>),
    #[cfg(feature = "qdrant")]
    Qdrant(Box<QdrantStore>),
}

impl SemanticCache {
    /// Opens it. Qdrant is not called before the first question.
    pub fn open(config: &SemanticCacheConfig, disk: &dyn Disk) -> Result<Self, CacheError> {
        let store = match &config.qdrant {
            #[cfg(feature = "qdrant")]
            Some(qdrant) => Store::Qdrant(Box::new(QdrantStore::open(qdrant, config.quantization, disk)?)),
            _ => Store::Memory(Mutex::new(MemoryStore::new(
                (config.max_mib as usize) << 20,
                config.quantization,
            ))),
        };
        Ok(Self { threshold: config.threshold, store })
    }

    /// Returns the answer to the most similar question, if that is similar enough.
    pub async fn find(
        &self,
        question: &Question,
        now_unix_ms: i64,
    ) -> Result<Option<CachedAnswer>, CacheError> {
        let nearest = match &self.store {
            Store::Memory(memory) => memory.lock().nearest(question, now_unix_ms)?,
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.nearest(question, now_unix_ms).await?,
        };
        let is_hit = |(similarity, answer): &(f32, CachedAnswer)| {
            *similarity >= self.threshold && answer.expires_unix_ms > now_unix_ms
        };
        Ok(nearest.filter(is_hit).map(|(_, answer)| answer))
    }

    /// Keeps an answer. `random` tells it from those of other coordinators.
    pub async fn insert(
        &self,
        question: Question,
        answer: CachedAnswer,
        random: u64,
    ) -> Result<(), CacheError> {
        match &self.store {
            Store::Memory(memory) => memory.lock().insert(question, answer),
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.insert(&question, &answer, random).await,
        }
    }

    /// Removes the answers that have expired.
    pub async fn remove_expired(&self, now_unix_ms: i64) -> Result<(), CacheError> {
        match &self.store {
            Store::Memory(memory) => memory.lock().remove_expired(now_unix_ms),
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.remove_expired(now_unix_ms).await?,
        }
        Ok(())
    }

    /// Returns all answers of a tenant.
    pub async fn answers_of(&self, tenant: &TenantId) -> Result<Vec<CachedAnswer>, CacheError> {
        match &self.store {
            Store::Memory(memory) => Ok(memory.lock().answers_of(tenant)),
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.answers_of(tenant).await,
        }
    }

    /// Removes all answers of a tenant, and returns their number.
    pub async fn erase(&self, tenant: &TenantId) -> Result<u64, CacheError> {
        match &self.store {
            Store::Memory(memory) => Ok(memory.lock().erase(tenant)),
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.erase(tenant).await,
        }
    }

    /// Returns about how much memory of this process the answers take.
    pub fn memory_bytes(&self) -> usize {
        match &self.store {
            Store::Memory(memory) => memory.lock().bytes(),
            #[cfg(feature = "qdrant")]
            Store::Qdrant(_) => 0,
        }
    }
}
