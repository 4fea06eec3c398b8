//! The semantic cache: finds the answer to an earlier question with the same meaning.
//!
//! ```text
//! config   the table `answer_cache`
//! memory   the answers of one coordinator, with a lock for each tenant and scope
//! scope    the answers of one tenant and scope
//! index    an exact scan over embeddings
//! distance quantization and dot products
//! pool     runs the in-memory store off the async runtime
//! qdrant   the answers of all coordinators that use one Qdrant
//! ```
#![cfg_attr(not(feature = "qdrant"), expect(unused_variables, reason = "only Qdrant needs them"))]

mod config;
mod distance;
mod index;
mod memory;
mod pool;
#[cfg(feature = "qdrant")]
mod qdrant;
mod scope;

use helixflow_base::TenantId;
use helixflow_env::Disk;
use serde::{Deserialize, Serialize};

pub use config::{QdrantConfig, SemanticCacheConfig};
use memory::MemoryStore;
use pool::PooledStore;
#[cfg(feature = "qdrant")]
use qdrant::QdrantStore;

/// What an answer is looked up by.
#[derive(Clone, Debug)]
pub struct Question {
    /// Who asks.
    pub tenant: TenantId,
    /// A hash of everything else that must be equal, such as the model and the system prompt.
    pub scope: u128,
    /// A hash of the scope and the question's text. An answer replaces an earlier one with the same id.
    pub id: u64,
    /// The embedding of the question.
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
    /// The answer, with the markup of its reasoning.
    pub text: String,
    /// Its reasoning alone.
    pub reasoning: String,
    /// Its text without reasoning and markup, if that differs from `text`.
    pub content: Option<String>,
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
    /// A key of Qdrant's configuration cannot be used.
    #[error("answer_cache.qdrant.{key}: {problem}")]
    Setting {
        /// The key.
        key: &'static str,
        /// What is wrong, and the remedy.
        problem: String,
    },
    /// Qdrant cannot be reached, or refuses a call.
    #[error("Qdrant: {0}")]
    Qdrant(String),
    /// An embedding cannot be compared with the stored ones.
    #[error("an embedding has the wrong dimension or a non-finite value: check answer_cache.embedding_model")]
    InvalidEmbedding,
    /// An operation on the in-memory store has panicked, or the runtime is shutting down.
    #[error("the in-memory store has stopped: {0}")]
    Stopped(String),
}

/// The cached answers, in memory or in Qdrant.
pub struct SemanticCache {
    threshold: f32,
    store: Store,
}

enum Store {
    Memory(PooledStore),
    #[cfg(feature = "qdrant")]
    Qdrant(Box<QdrantStore>),
}

impl SemanticCache {
    /// Opens the configured store. Qdrant is not called before the first question.
    pub fn open(config: &SemanticCacheConfig, disk: &dyn Disk) -> Result<Self, CacheError> {
        let store = match &config.qdrant {
            #[cfg(feature = "qdrant")]
            Some(qdrant) => Store::Qdrant(Box::new(QdrantStore::open(qdrant, config.quantization, disk)?)),
            _ => Store::Memory(PooledStore::new(MemoryStore::new(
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
            Store::Memory(memory) => {
                let question = question.clone();
                memory.read(move |store| store.nearest(&question, now_unix_ms)).await??
            }
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.nearest(question, now_unix_ms).await?,
        };

        let is_hit = |(similarity, answer): &(f32, CachedAnswer)| {
            *similarity >= self.threshold && answer.expires_unix_ms > now_unix_ms
        };
        Ok(nearest.filter(is_hit).map(|(_, answer)| answer))
    }

    /// Stores an answer, which replaces an earlier answer to the same question.
    pub async fn insert(&self, question: Question, answer: CachedAnswer) -> Result<(), CacheError> {
        match &self.store {
            Store::Memory(memory) => memory.write(move |store| store.insert(&question, answer)).await?,
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.insert(&question, &answer).await,
        }
    }

    /// Removes the answers that have expired.
    pub async fn remove_expired(&self, now_unix_ms: i64) -> Result<(), CacheError> {
        match &self.store {
            Store::Memory(memory) => memory.write(move |store| store.remove_expired(now_unix_ms)).await,
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.remove_expired(now_unix_ms).await,
        }
    }

    /// Returns all answers of a tenant.
    pub async fn answers_of(&self, tenant: &TenantId) -> Result<Vec<CachedAnswer>, CacheError> {
        match &self.store {
            Store::Memory(memory) => {
                let tenant = tenant.clone();
                memory.read(move |store| store.answers_of(&tenant)).await
            }
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.answers_of(tenant).await,
        }
    }

    /// Removes all answers of a tenant, and returns their number.
    pub async fn erase(&self, tenant: &TenantId) -> Result<u64, CacheError> {
        match &self.store {
            Store::Memory(memory) => {
                let tenant = tenant.clone();
                memory.write(move |store| store.erase(&tenant)).await
            }
            #[cfg(feature = "qdrant")]
            Store::Qdrant(qdrant) => qdrant.erase(tenant).await,
        }
    }

    /// Returns about how much memory of this process the answers take.
    pub fn memory_bytes(&self) -> usize {
        match &self.store {
            Store::Memory(memory) => memory.bytes(),
            #[cfg(feature = "qdrant")]
            Store::Qdrant(_) => 0,
        }
    }
}
