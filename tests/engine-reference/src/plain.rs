//! Float arithmetic without rounded activations.

use anyhow::Result;
use helixflow_engine::gguf::TensorType;
use helixflow_gguf_reference::dequantize;

use super::Arithmetic;
use crate::rows::Rows;

/// The number of partial sums of a product: enough for the compiler to use SIMD instructions.
const PARTIAL_SUMS: usize = 16;

/// Converts every weight to a float and does not round activations.
#[derive(Clone, Copy, Debug)]
pub struct Plain;

impl Arithmetic for Plain {
    fn normalize(&self, rows: &Rows, weight: &[f32], epsilon: f32) -> Rows {
        let mut normal = rows.clone();
        for row in normal.iter_mut() {
            let squares: f64 = row.iter().map(|x| f64::from(*x).powi(2)).sum();
            let scale = (squares / row.len() as f64 + f64::from(epsilon)).sqrt().recip() as f32;
            for (x, weight) in row.iter_mut().zip(weight) {
                *x *= scale * weight;
            }
        }

        normal
    }

    fn multiply(&self, rows: &Rows, kind: TensorType, matrix: &[u8], columns: usize) -> Result<Rows> {
        let row_bytes = columns / kind.block_elements() * kind.block_bytes();
        let mut products = Rows::zeros(rows.count(), matrix.len() / row_bytes);

        // So many rows of weights stay in the cache while the inputs are read once.
        const GROUP: usize = 8;

        let mut weights = vec![0.0; GROUP * columns];
        for (index, group) in matrix.chunks(GROUP * row_bytes).enumerate() {
            dequantize(kind as u32, group, &mut weights);
            for (inputs, out) in rows.iter().zip(products.iter_mut()) {
                for (out, weights) in out[index * GROUP..].iter_mut().zip(weights.chunks(columns)) {
                    *out = dot(inputs, weights);
                }
            }
        }

        Ok(products)
    }

    fn round_for_cache(&self, _rows: &mut Rows) {}

    fn attend(&self, query: &[f32], keys: &[&[f32]], values: &[&[f32]], _first: usize) -> Vec<f32> {
        let scores: Vec<f32> = keys.iter().map(|key| dot(query, key)).collect();
        let mut attended = vec![0.0; query.len()];
        for (weight, value) in softmax(&scores).into_iter().zip(values) {
            for (out, value) in attended.iter_mut().zip(*value) {
                *out += weight * value;
            }
        }

        attended
    }

    fn gate(&self, gate: f32, up: f32) -> f32 {
        gate / (1.0 + (-gate).exp()) * up
    }
}

/// Returns the dot product of two rows whose length is a multiple of 16.
fn dot(a: &[f32], b: &[f32]) -> f32 {
    let mut sums = [0.0; PARTIAL_SUMS];
    for (a, b) in a.as_chunks::<PARTIAL_SUMS>().0.iter().zip(b.as_chunks::<PARTIAL_SUMS>().0) {
        for ((sum, a), b) in sums.iter_mut().zip(a).zip(b) {
            *sum += a * b;
        }
    }

    sums.iter().sum()
}

/// Returns weights that add up to one, in proportion to the exponentials of the scores.
fn softmax(scores: &[f32]) -> Vec<f32> {
    let largest = scores.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let exponentials: Vec<f64> = scores.iter().map(|score| f64::from(score - largest).exp()).collect();
    let sum: f64 = exponentials.iter().sum();
    exponentials.into_iter().map(|exponential| (exponential / sum) as f32).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_product_is_the_sum_over_all_columns() {
        let counting: Vec<f32> = (0..48_u8).map(f32::from).collect();
        assert_eq!(dot(&counting, &[2.0; 48]), 2256.0);
    }

    #[test]
    fn softmax_is_correct_for_large_scores() {
        let weights = softmax(&[1000.0, 1000.0 + 3.0_f32.ln()]);
        assert!((weights[0] - 0.25).abs() < 1e-4 && (weights[1] - 0.75).abs() < 1e-4, "{weights:?}");
    }
}
