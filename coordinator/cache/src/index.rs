//! A flat vector index: embeddings in one contiguous array, searched by an exact scan, with optional scalar quantization.

use crate::CacheError;
use crate::distance::{dot, normalize, quantize, quantized_dot};

/// An array grows by this fraction of its length, and shrinks when twice as much is unused. Doubling could exceed the cache's
/// memory limit by half.
const GROWTH_DIVISOR: usize = 16;

/// Embeddings of one dimension, each with a label.
pub(crate) struct FlatIndex<L> {
    dimensions: usize,
    labels: Vec<L>,
    vectors: Vectors,
}

/// The embeddings, in the order of their labels.
enum Vectors {
    /// Each embedding has a scale that gives it unit length.
    Quantized {
        values: Vec<i8>,
        scales: Vec<f32>,
    },
    Float(Vec<f32>),
}

impl<L> FlatIndex<L> {
    pub(crate) const fn new(dimensions: usize, is_quantized: bool) -> Self {
        let vectors = if is_quantized {
            Vectors::Quantized { values: Vec::new(), scales: Vec::new() }
        } else {
            Vectors::Float(Vec::new())
        };
        Self { dimensions, labels: Vec::new(), vectors }
    }

    fn check(&self, embedding: &[f32]) -> Result<(), CacheError> {
        let has_dimensions = embedding.len() == self.dimensions && !embedding.is_empty();
        let is_valid = has_dimensions && embedding.iter().all(|value| value.is_finite());
        is_valid.then_some(()).ok_or(CacheError::InvalidEmbedding)
    }

    /// Appends an embedding, and returns its row.
    pub(crate) fn push(&mut self, label: L, embedding: &[f32]) -> Result<usize, CacheError> {
        self.check(embedding)?;
        match &mut self.vectors {
            Vectors::Quantized { values, scales } => {
                let (quantized, scale) = quantize(embedding);
                push_row(values, quantized);
                push_row(scales, vec![scale]);
            }
            Vectors::Float(values) => push_row(values, normalize(embedding)),
        }

        push_row(&mut self.labels, vec![label]);
        Ok(self.labels.len() - 1)
    }

    /// Removes a row and moves the last row into its place. Returns the label of the moved row.
    pub(crate) fn swap_remove(&mut self, row: usize) -> Option<&L> {
        match &mut self.vectors {
            Vectors::Quantized { values, scales } => {
                swap_remove_row(values, row, self.dimensions);
                swap_remove_row(scales, row, 1);
            }
            Vectors::Float(values) => swap_remove_row(values, row, self.dimensions),
        }

        swap_remove_row(&mut self.labels, row, 1);
        self.labels.get(row)
    }

    /// Returns the label and the cosine similarity of the nearest embedding among those whose label passes the filter.
    pub(crate) fn nearest(
        &self,
        embedding: &[f32],
        filter: impl Fn(&L) -> bool,
    ) -> Result<Option<(&L, f32)>, CacheError> {
        self.check(embedding)?;
        Ok(match &self.vectors {
            Vectors::Quantized { values, scales } => {
                let (query, query_scale) = quantize(embedding);
                let query: Vec<i16> = query.into_iter().map(i16::from).collect();
                let rows = values.chunks_exact(self.dimensions).zip(scales);
                self.best(
                    rows.map(|(row, scale)| quantized_dot(row, &query) as f32 * scale * query_scale),
                    filter,
                )
            }
            Vectors::Float(values) => {
                let query = normalize(embedding);
                self.best(values.chunks_exact(self.dimensions).map(|row| dot(row, &query)), filter)
            }
        })
    }

    fn best(
        &self,
        similarities: impl Iterator<Item = f32>,
        filter: impl Fn(&L) -> bool,
    ) -> Option<(&L, f32)> {
        let candidates = self.labels.iter().zip(similarities).filter(|(label, _)| filter(label));
        candidates.max_by(|a, b| a.1.total_cmp(&b.1))
    }

    /// Returns the allocated memory.
    pub(crate) const fn bytes(&self) -> usize {
        let vectors = match &self.vectors {
            Vectors::Quantized { values, scales } => values.capacity() + scales.capacity() * size_of::<f32>(),
            Vectors::Float(values) => values.capacity() * size_of::<f32>(),
        };
        vectors + self.labels.capacity() * size_of::<L>()
    }
}

fn push_row<T>(array: &mut Vec<T>, row: Vec<T>) {
    if array.capacity() - array.len() < row.len() {
        array.reserve_exact(row.len() + array.len() / GROWTH_DIVISOR);
    }
    array.extend(row);
}

fn swap_remove_row<T>(array: &mut Vec<T>, row: usize, width: usize) {
    for index in (row * width..(row + 1) * width).rev() {
        array.swap_remove(index);
    }

    let slack = array.len() / GROWTH_DIVISOR;
    if array.capacity() - array.len() > 2 * slack {
        array.shrink_to(array.len() + slack);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Not a multiple of the chunk sizes of the dot products.
    const DIMENSIONS: usize = 75;

    fn cosine(a: &[f32], b: &[f32]) -> f32 {
        let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
        dot(a, b) / (dot(a, a) * dot(b, b)).sqrt()
    }

    proptest! {
        #[test]
        fn the_nearest_embedding_is_found_after_any_removals(
            mut embeddings in prop::collection::vec(prop::collection::vec(-9.0..9.0_f32, DIMENSIONS), 2..30),
            removals in prop::collection::vec(any::<prop::sample::Index>(), 0..20),
            is_quantized: bool,
        ) {
            let query = embeddings.pop().unwrap();
            let mut index = FlatIndex::new(DIMENSIONS, is_quantized);
            let mut labels: Vec<usize> = (0..embeddings.len()).collect();

            for (label, embedding) in embeddings.iter().enumerate() {
                prop_assert_eq!(index.push(label, embedding).unwrap(), label);
            }

            for removal in removals.into_iter().take(labels.len() - 1) {
                let row = removal.index(labels.len());
                labels.swap_remove(row);
                prop_assert_eq!(index.swap_remove(row), labels.get(row));
            }

            let best = labels.iter().map(|label| cosine(&embeddings[*label], &query)).fold(-1.0, f32::max);
            let (label, similarity) = index.nearest(&query, |_| true).unwrap().unwrap();
            let tolerance = if is_quantized { 0.01 } else { 1e-5 };
            prop_assert!((similarity - best).abs() < tolerance, "{similarity} and {best}");
            prop_assert!((similarity - cosine(&embeddings[*label], &query)).abs() < tolerance);
        }
    }
}
