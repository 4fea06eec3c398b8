//! The token ids of earlier turns, so that a conversation's next turn costs only what is new in it.
//!
//! Every tokenizer splits a text at its special tokens and encodes the pieces apart. A piece therefore has the same ids wherever it
//! stands, and a chat template makes a piece of each message.

use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ahash::{AHashMap, RandomState};
use helixflow_base::TokenId;

/// Shorter pieces are encoded about as fast as they are found.
pub(crate) const MIN_PIECE_BYTES: usize = 64;
/// Memory of an entry beside its text and ids.
const ENTRY_BYTES: usize = 128;

/// Encoded pieces of text, for one tokenizer. The least recently used are evicted first.
pub struct TokenCache {
    limit: usize,
    hasher: RandomState,
    generations: Mutex<Generations>,
}

/// One tenant's part of a [`TokenCache`]. A hit on another tenant's text would show in the response time.
#[derive(Clone, Copy)]
pub struct TenantTokenCache<'a> {
    cache: &'a TokenCache,
    tenant: u128,
}

/// Once `young` holds half of the limit, it replaces `old`.
#[derive(Default)]
struct Generations {
    young: Generation,
    old: Generation,
    reused_tokens: u64,
}

#[derive(Default)]
struct Generation {
    entries: AHashMap<u64, Arc<Entry>>,
    bytes: usize,
}

/// It has the text, so that a collision of hashes cannot give wrong ids.
pub(crate) struct Entry {
    tenant: u128,
    text: Box<str>,
    pub(crate) ids: Box<[TokenId]>,
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.text.len() + size_of_val(&*self.ids)
    }
}

impl Generation {
    fn remove(&mut self, hash: u64) -> Option<Arc<Entry>> {
        self.entries.remove(&hash).inspect(|entry| self.bytes -= entry.bytes())
    }
}

impl Generations {
    fn insert(&mut self, hash: u64, entry: Arc<Entry>, limit: usize) {
        if entry.bytes() > limit / 2 {
            return;
        }

        self.young.remove(hash);
        if self.young.bytes + entry.bytes() > limit / 2 {
            self.old = std::mem::take(&mut self.young);
        }

        self.young.bytes += entry.bytes();
        self.young.entries.insert(hash, entry);
    }
}

impl TokenCache {
    /// Creates an empty cache of at most this many bytes.
    pub fn new(limit: usize) -> Self {
        Self { limit, hasher: RandomState::new(), generations: Mutex::default() }
    }

    /// Returns the part of a tenant.
    pub const fn of(&self, tenant: u128) -> TenantTokenCache<'_> {
        TenantTokenCache { cache: self, tenant }
    }

    /// Returns its size in bytes.
    pub fn bytes(&self) -> usize {
        let generations = self.lock();
        generations.young.bytes + generations.old.bytes
    }

    /// Returns the number of tokens that it has saved from being encoded again.
    pub fn reused_tokens(&self) -> u64 {
        self.lock().reused_tokens
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TenantTokenCache<'_> {
    fn hash(self, text: &str) -> u64 {
        BuildHasher::hash_one(&self.cache.hasher, (self.tenant, text))
    }

    pub(crate) fn get(self, text: &str) -> Option<Arc<Entry>> {
        let hash = self.hash(text);
        let mut generations = self.cache.lock();
        let entry = match generations.young.entries.get(&hash) {
            Some(entry) => Arc::clone(entry),
            None => {
                let entry = generations.old.remove(hash)?;
                generations.insert(hash, Arc::clone(&entry), self.cache.limit);
                entry
            }
        };

        let is_same = entry.tenant == self.tenant && *entry.text == *text;
        is_same.then_some(entry).inspect(|entry| generations.reused_tokens += entry.ids.len() as u64)
    }

    pub(crate) fn insert(self, text: &str, ids: &[TokenId]) {
        let hash = self.hash(text);
        let entry = Entry { tenant: self.tenant, text: text.into(), ids: ids.into() };
        self.cache.lock().insert(hash, Arc::new(entry), self.cache.limit);
    }
}
