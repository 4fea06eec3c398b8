//! Approximate nearest-neighbour index of embeddings: HNSW from `hnsw-stable`, with optional scalar quantization.
//!
//! A graph of that library has a fixed capacity, and a removed embedding keeps its memory. So an index consists of segments, each a
//! graph. Answers leave the cache in the order in which they came, so the oldest segment empties first and is then freed as a whole.

use std::collections::BTreeMap;

use hnsw_stable::{Hnsw, HnswConfig, InMemoryQi8VectorStore, InMemoryVectorStore};

use crate::CacheError;
use crate::distance::{ByteCosine, FloatCosine, QuantizedEmbedding, normalize};

/// The neighbours of a node in the graph; twice as many on its lowest level.
const CONNECTIVITY: usize = 16;
/// The candidates that an insertion keeps.
const EF_CONSTRUCTION: usize = 128;
/// The candidates that a search keeps in each segment.
const EF_SEARCH: usize = 48;
/// The capacity of the first segments. Later ones get half the size of the index, so that a search visits few of them.
const MIN_CAPACITY: usize = 64;
/// A segment takes no more embeddings once its capacity is this many times what a new one would get. So the memory of a burst is freed.
const OVERSIZED: usize = 8;
/// A large segment is dropped when fewer than one in this many embeddings are left: a search also visits the removed ones.
const SPARSE: usize = 16;
/// A smaller segment is cheap to search in any state.
const LARGE: usize = 256;
/// What a segment allocates for each embedding that it can hold: neighbours, key, locks and marks of searches.
const SLOT_BYTES: usize = (2 * CONNECTIVITY + 1) * size_of::<u32>() + 88;
/// What an embedding takes besides its slot and its values: two allocations and an entry in the table of keys.
const ENTRY_BYTES: usize = 88;
/// What an empty segment takes besides its slots.
const SEGMENT_BYTES: usize = 8 << 10;

/// Embeddings of one length by their keys, which must rise.
pub(crate) struct VectorIndex {
    /// By their first keys.
    segments: BTreeMap<u64, Segment>,
    dimensions: usize,
    is_quantized: bool,
}

struct Segment {
    graph: Graph,
    capacity: usize,
    inserted: usize,
    /// The inserted embeddings that were not removed.
    live: usize,
}

enum Graph {
    Quantized(Hnsw<u64, ByteCosine>, InMemoryQi8VectorStore),
    Plain(Hnsw<u64, FloatCosine>, InMemoryVectorStore<f32>),
}

fn failed(error: impl std::fmt::Display) -> CacheError {
    CacheError::Index(error.to_string())
}

impl Segment {
    fn new(dimensions: usize, capacity: usize, is_quantized: bool) -> Self {
        let config = HnswConfig::new(dimensions, capacity)
            .m(CONNECTIVITY)
            .ef_construction(EF_CONSTRUCTION)
            .ef_search(EF_SEARCH)
            .label_operation_locks(1);
        let graph = if is_quantized {
            Graph::Quantized(Hnsw::new(ByteCosine, config), InMemoryQi8VectorStore::new(dimensions, capacity))
        } else {
            Graph::Plain(Hnsw::new(FloatCosine, config), InMemoryVectorStore::new(dimensions, capacity))
        };
        Self { graph, capacity, inserted: 0, live: 0 }
    }

    fn insert(&mut self, key: u64, embedding: &[f32]) -> Result<(), CacheError> {
        self.inserted += 1;
        match &self.graph {
            Graph::Quantized(graph, vectors) => {
                graph.insert(vectors, key, QuantizedEmbedding::new(embedding).view())
            }
            Graph::Plain(graph, vectors) => graph.insert(vectors, key, normalize(embedding).as_slice()),
        }
        .map_err(failed)?;
        self.live += 1;
        Ok(())
    }

    fn remove(&mut self, key: u64) {
        let removed = match &self.graph {
            Graph::Quantized(graph, _) => graph.delete(&key),
            Graph::Plain(graph, _) => graph.delete(&key),
        };
        self.live -= usize::from(removed.unwrap_or(false));
    }
}

impl VectorIndex {
    /// Creates an empty one.
    pub(crate) const fn new(dimensions: usize, is_quantized: bool) -> Self {
        Self { segments: BTreeMap::new(), dimensions, is_quantized }
    }

    fn check(&self, embedding: &[f32]) -> Result<(), CacheError> {
        let has_length = embedding.len() == self.dimensions && !embedding.is_empty();
        let is_valid = has_length && embedding.iter().all(|x| x.is_finite());
        is_valid
            .then_some(())
            .ok_or_else(|| failed("an embedding has the wrong dimension or a non-finite value"))
    }

    /// Adds an embedding under a key that is higher than all earlier ones.
    pub(crate) fn insert(&mut self, key: u64, embedding: &[f32]) -> Result<(), CacheError> {
        self.check(embedding)?;
        let capacity =
            MIN_CAPACITY.max(self.segments.values().map(|segment| segment.live).sum::<usize>() / 2);
        let is_open = |newest: &&mut Segment| {
            newest.inserted < newest.capacity && newest.capacity < capacity * OVERSIZED
        };
        if let Some(newest) = self.segments.values_mut().next_back().filter(is_open) {
            return newest.insert(key, embedding);
        }
        let mut segment = Segment::new(self.dimensions, capacity, self.is_quantized);
        segment.insert(key, embedding)?;
        self.segments.insert(key, segment);
        Ok(())
    }

    /// Returns the key of the nearest embedding, with their cosine similarity.
    pub(crate) fn nearest(&self, embedding: &[f32]) -> Result<Option<(u64, f32)>, CacheError> {
        self.check(embedding)?;
        let (quantized, normalized, mut hits) =
            (QuantizedEmbedding::new(embedding), normalize(embedding), Vec::new());
        for segment in self.segments.values() {
            let found = match &segment.graph {
                Graph::Quantized(graph, vectors) => graph.search(vectors, quantized.view(), 1, None),
                Graph::Plain(graph, vectors) => graph.search(vectors, normalized.as_slice(), 1, None),
            };
            hits.extend(found.map_err(failed)?);
        }
        let nearest = hits.into_iter().min_by(|a, b| a.distance.total_cmp(&b.distance));
        Ok(nearest.map(|hit| (hit.key, 1.0 - hit.distance)))
    }

    /// Removes an embedding, and the rest of its segment if that has become sparse.
    pub(crate) fn remove(&mut self, key: u64) {
        let Some((&first, segment)) = self.segments.range_mut(..=key).next_back() else { return };
        segment.remove(key);
        if segment.live == 0 || (segment.inserted >= LARGE && segment.live * SPARSE < segment.inserted) {
            self.segments.remove(&first);
        }
    }

    /// Whether this key is older than all segments.
    pub(crate) fn has_dropped(&self, key: u64) -> bool {
        self.segments.range(..=key).next().is_none()
    }

    /// Returns about how much memory it takes.
    pub(crate) fn bytes(&self) -> usize {
        let entry_bytes =
            ENTRY_BYTES + self.dimensions * if self.is_quantized { 1 } else { size_of::<f32>() };
        let bytes = |segment: &Segment| {
            SEGMENT_BYTES + segment.capacity * SLOT_BYTES + segment.inserted * entry_bytes
        };
        self.segments.values().map(bytes).sum()
    }
}
