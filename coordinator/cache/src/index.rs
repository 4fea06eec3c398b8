//! Finds the nearest of many embeddings: HNSW by the library USearch, with or without scalar quantization.

use usearch::{Index, IndexOptions, MetricKind, ScalarKind};

use crate::CacheError;

/// The neighbours of a node in the graph; twice as many on its lowest level.
const CONNECTIVITY: usize = 16;
/// The candidates that an insertion and a search keep. With 128, more than one search in a hundred misses among 100,000 embeddings.
const CANDIDATES: (usize, usize) = (128, 256);
/// What an embedding takes besides its values: its neighbours, its key and their tables.
const NODE_BYTES: usize = 2 * CONNECTIVITY * size_of::<u32>() + 96;
/// What an index takes with its first embedding.
const EMPTY_BYTES: usize = 32 << 10;

/// Embeddings of one length by their keys.
pub(crate) struct VectorIndex {
    index: Index,
    is_quantized: bool,
    /// The most embeddings that it has had. The place of a removed one is kept for the next.
    places: usize,
}

fn failed(error: impl std::fmt::Display) -> CacheError {
    CacheError::Index(error.to_string())
}

/// Uses the whole range of a byte, whereas the library's own conversion leaves about four bits to a typical value. The cosine does not depend on
/// the scale.
fn quantize(embedding: &[f32]) -> Vec<i8> {
    let largest = embedding.iter().fold(f32::MIN_POSITIVE, |largest, value| largest.max(value.abs()));
    embedding.iter().map(|value| (value / largest * 127.0).round() as i8).collect()
}

impl VectorIndex {
    /// Creates an empty one.
    pub(crate) fn new(dimensions: usize, is_quantized: bool) -> Result<Self, CacheError> {
        let options = IndexOptions {
            dimensions,
            metric: MetricKind::Cos,
            quantization: if is_quantized { ScalarKind::I8 } else { ScalarKind::F32 },
            connectivity: CONNECTIVITY,
            expansion_add: CANDIDATES.0,
            expansion_search: CANDIDATES.1,
            multi: false,
        };
        Ok(Self { index: Index::new(&options).map_err(failed)?, is_quantized, places: 0 })
    }

    fn check(&self, embedding: &[f32]) -> Result<(), CacheError> {
        let is_valid = embedding.len() == self.index.dimensions() && embedding.iter().all(|x| x.is_finite());
        is_valid.then_some(()).ok_or_else(|| failed("an embedding has another length, or is no number"))
    }

    /// Adds an embedding under a new key.
    pub(crate) fn insert(&mut self, key: u64, embedding: &[f32]) -> Result<(), CacheError> {
        self.check(embedding)?;
        if self.places >= self.index.capacity() {
            self.index.reserve_capacity_and_threads(self.places + self.places / 2 + 16, 1).map_err(failed)?;
        }
        if self.is_quantized {
            self.index.add(key, &quantize(embedding))
        } else {
            self.index.add(key, embedding)
        }
        .map_err(failed)?;
        self.places = self.places.max(self.index.size());
        Ok(())
    }

    /// Returns the key of the nearest embedding, with their cosine similarity. It needs the one buffer for searches.
    pub(crate) fn nearest(&mut self, embedding: &[f32]) -> Result<Option<(u64, f32)>, CacheError> {
        self.check(embedding)?;
        let found = if self.is_quantized {
            self.index.search(&quantize(embedding), 1)
        } else {
            self.index.search(embedding, 1)
        };
        let found = found.map_err(failed)?;
        Ok(found.keys.first().zip(found.distances.first()).map(|(key, distance)| (*key, 1.0 - distance)))
    }

    /// Removes an embedding.
    pub(crate) fn remove(&mut self, key: u64) {
        // If it stays for lack of memory, its key leads to no answer.
        let _ = self.index.remove(key);
    }

    /// Whether removed embeddings are most of a large graph. A search walks through them, and they keep their memory.
    pub(crate) fn is_sparse(&self) -> bool {
        self.places > 1024 && self.index.size() < self.places / 8
    }

    /// Returns about how much memory it takes.
    pub(crate) fn bytes(&self) -> usize {
        let value_bytes = if self.is_quantized { 1 } else { size_of::<f32>() };
        EMPTY_BYTES + self.places * (NODE_BYTES + self.index.dimensions() * value_bytes)
    }
}
