//! The engine's rounding and its guaranteed order of operations, written as simple scalar code.
//!
//! Only the tensor types of the default model, Q4_1 and Q8_0, are supported: the order of operations is the same for
//! every type, and the engine's own tests compare the kernels of each type with plain arithmetic.

use anyhow::{Result, bail};
use half::f16;
use helixflow_engine::gguf::TensorType;

use super::Arithmetic;
use crate::rows::Rows;

/// The number of activations that share a scale; blocks of both weight types have the same length.
const BLOCK: usize = 32;
/// The blocks of a row whose products are summed in one chain.
const CHAIN_BLOCKS: usize = 1024 / BLOCK;
/// The positions whose values are summed in one chain.
const CHAIN_POSITIONS: usize = 256;
/// The number of partial sums of a norm and of a softmax; [`tree_sum`] adds them.
const PARTIAL_SUMS: usize = 16;

/// The engine's arithmetic.
#[derive(Clone, Copy, Debug)]
pub struct AsEngine;

/// 32 activations as integers from -127 to 127.
struct Activations {
    numbers: [i16; BLOCK],
    scale: f32,
    /// `scale` times the sum of the numbers.
    scaled_sum: f32,
}

/// 32 weights as integers; the value of each is `scale · number + minimum`.
struct Weights {
    numbers: [i16; BLOCK],
    scale: f32,
    minimum: Option<f32>,
}

impl Arithmetic for AsEngine {
    fn normalize(&self, rows: &Rows, weight: &[f32], epsilon: f32) -> Rows {
        let mut normal = rows.clone();
        for row in normal.iter_mut() {
            let of_chain = |chain: &[f32]| {
                let mut squares = [0.0; PARTIAL_SUMS];
                for (index, x) in chain.iter().enumerate() {
                    squares[index % PARTIAL_SUMS] = x.mul_add(*x, squares[index % PARTIAL_SUMS]);
                }
                tree_sum(squares)
            };

            let squares: f32 = row.chunks(CHAIN_BLOCKS * BLOCK).map(of_chain).sum();
            let scale = 1.0 / (squares / row.len() as f32 + epsilon).sqrt();
            for (x, weight) in row.iter_mut().zip(weight) {
                *x = *x * scale * weight;
            }
        }

        normal
    }

    fn multiply(&self, rows: &Rows, kind: TensorType, matrix: &[u8], columns: usize) -> Result<Rows> {
        let row_bytes = columns / BLOCK * kind.block_bytes();
        let mut products = Rows::zeros(rows.count(), matrix.len() / row_bytes);
        self.add_products(&mut products, rows, kind, matrix, columns)?;
        Ok(products)
    }

    fn add_products(
        &self,
        to: &mut Rows,
        rows: &Rows,
        kind: TensorType,
        matrix: &[u8],
        columns: usize,
    ) -> Result<()> {
        let decode = match kind {
            TensorType::Q4_1 => q4_1,
            TensorType::Q8_0 => q8_0,
            other => bail!("the reference does not support {other} in the engine's order"),
        };

        let row_bytes = columns / BLOCK * kind.block_bytes();
        let activations: Vec<Vec<Activations>> = rows.iter().map(quantize).collect();
        for (index, row) in matrix.chunks_exact(row_bytes).enumerate() {
            let weights: Vec<Weights> = row.chunks_exact(kind.block_bytes()).map(decode).collect();
            for (activations, out) in activations.iter().zip(to.iter_mut()) {
                let chains = weights.chunks(CHAIN_BLOCKS).zip(activations.chunks(CHAIN_BLOCKS));
                chains.for_each(|(weights, activations)| out[index] += product(weights, activations));
            }
        }

        Ok(())
    }

    fn round_for_cache(&self, rows: &mut Rows) {
        for x in rows.values_mut() {
            *x = f16::from_f32(*x).to_f32();
        }
    }

    fn attend(&self, query: &[f32], keys: &[&[f32]], values: &[&[f32]], first: usize) -> Vec<f32> {
        let score = |key: &&[f32]| {
            query
                .iter()
                .zip(*key)
                .fold(0.0, |sum, (query_value, key_value)| query_value.mul_add(*key_value, sum))
        };
        let scores: Vec<f32> = keys.iter().map(score).collect();
        let largest = scores.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        let positions: Vec<_> = (first..).zip(scores.iter().zip(values)).collect();

        let mut total = 0.0;
        let mut attended = vec![0.0; query.len()];
        for chain in positions
            .chunk_by(|(previous, _), (next, _)| previous / CHAIN_POSITIONS == next / CHAIN_POSITIONS)
        {
            let mut sums = [0.0; PARTIAL_SUMS];
            let mut outputs = vec![0.0; query.len()];
            for (position, (score, value)) in chain {
                let weight = exp(*score - largest);
                sums[position % PARTIAL_SUMS] += weight;
                for (out, value) in outputs.iter_mut().zip(**value) {
                    *out = weight.mul_add(*value, *out);
                }
            }

            total += tree_sum(sums);
            attended.iter_mut().zip(outputs).for_each(|(sum, out)| *sum += out);
        }

        let inverse = 1.0 / total;
        attended.iter().map(|sum| sum * inverse).collect()
    }

    fn gate(&self, gate: f32, up: f32) -> f32 {
        gate / (1.0 + exp(-gate)) * up
    }
}

/// Quantizes each block to integer multiples of a 127th of its largest magnitude, cut to 22 bits; ties round to even.
fn quantize(row: &[f32]) -> Vec<Activations> {
    let round = |block: &[f32; BLOCK]| {
        let largest = block.iter().fold(0.0_f32, |largest, x| largest.max(x.abs()));
        let inverse = if largest > 0.0 { 127.0 / largest } else { 0.0 };
        let numbers = block.map(|x| (x * inverse).round_ties_even() as i16);
        let scale = f32::from_bits((largest / 127.0).to_bits() / 4 * 4);
        let sum: i16 = numbers.iter().sum();
        Activations { numbers, scale, scaled_sum: scale * f32::from(sum) }
    };
    row.as_chunks().0.iter().map(round).collect()
}

/// Adds for each block the exact sum of products, multiplied by both scales, and then the term of the minimum.
fn product(weights: &[Weights], activations: &[Activations]) -> f32 {
    let mut sum = 0.0;
    for (weights, activations) in weights.iter().zip(activations) {
        let products = weights.numbers.iter().zip(&activations.numbers);
        // It cannot overflow, and a check for that would keep it from being vectorized.
        let dot = products.map(|(a, b)| i32::from(*a) * i32::from(*b)).fold(0, i32::wrapping_add);
        sum = (dot as f32 * activations.scale).mul_add(weights.scale, sum);

        if let Some(minimum) = weights.minimum {
            sum = minimum.mul_add(activations.scaled_sum, sum);
        }
    }

    sum
}

fn half(bytes: &[u8]) -> f32 {
    f16::from_le_bytes([bytes[0], bytes[1]]).to_f32()
}

/// Decodes a scale, a minimum and 16 bytes, whose low halves are the numbers 0 to 15 and whose high halves 16 to 31.
fn q4_1(block: &[u8]) -> Weights {
    let number = |index: usize| {
        let byte = block[4 + index % 16];
        i16::from(if index < 16 { byte & 15 } else { byte >> 4 })
    };
    Weights { numbers: std::array::from_fn(number), scale: half(block), minimum: Some(half(&block[2..])) }
}

/// Decodes a scale and 32 signed bytes.
fn q8_0(block: &[u8]) -> Weights {
    let number = |index: usize| i16::from(block[2 + index].cast_signed());
    Weights { numbers: std::array::from_fn(number), scale: half(block), minimum: None }
}

/// Adds the upper half of the sums to the lower half until one sum remains.
fn tree_sum(mut sums: [f32; PARTIAL_SUMS]) -> f32 {
    for half in [8, 4, 2, 1] {
        for index in 0..half {
            sums[index] += sums[index + half];
        }
    }
    sums[0]
}

/// Returns e to the power of x by the polynomial of the Cephes library, which the engine uses on every CPU.
fn exp(x: f32) -> f32 {
    const LOWEST: f32 = -87.3;

    if x < LOWEST {
        return 0.0;
    }

    let bounded = x.clamp(LOWEST, 88.0);
    let n = (bounded * std::f32::consts::LOG2_E).round_ties_even();
    let r = n.mul_add(2.121_944_4e-4, n.mul_add(-0.693_359_4, bounded));
    let coefficients = [1.398_199_9e-3, 8.333_452e-3, 4.166_579_6e-2, 1.666_666_5e-1, 0.5];
    let sum =
        coefficients.into_iter().fold(1.987_569_1e-4_f32, |sum, coefficient| sum.mul_add(r, coefficient));
    let power_of_two = f32::from_bits(((n as i32 + 127) as u32) << 23);
    sum.mul_add(r * r, r + 1.0) * power_of_two
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activations_are_rounded_to_127ths_of_the_largest_of_their_block() {
        let mut block = [0.0; BLOCK];
        block[..3].copy_from_slice(&[-2.54, 0.029, 0.031]);
        let rounded = &quantize(&block)[0];
        assert_eq!(rounded.numbers[..4], [-127, 1, 2, 0]);
        assert!((rounded.scale - 0.02).abs() < 1e-8 && (rounded.scaled_sum + 2.48).abs() < 1e-6);
    }

    #[test]
    fn the_polynomial_approximates_the_exponential_function() {
        for x in [-87.0_f32, -3.5, -0.1, 0.0, 1.0, 80.0] {
            assert!((exp(x) / x.exp() - 1.0).abs() < 1e-6, "exp({x}) is not {}", exp(x));
        }
        assert_eq!(exp(-88.0), 0.0);
    }
}
