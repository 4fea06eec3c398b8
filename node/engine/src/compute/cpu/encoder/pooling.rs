//! Pooling: reduces the hidden states of a text to its embedding, or to the score of a cross-encoder. Pure.

use super::weights::{Classifier, Linear};

/// Which rows of a text become its embedding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pooling {
    /// The mean of all rows.
    Mean,
    /// That of the first token, `[CLS]`.
    First,
    /// That of the last token.
    Last,
    /// The largest value of each column.
    Max,
}

impl Pooling {
    /// Converts from the number in a GGUF file.
    pub(super) const fn from_gguf(value: u64) -> Option<Self> {
        match value {
            1 => Some(Self::Mean),
            2 => Some(Self::First),
            3 => Some(Self::Last),
            _ => None,
        }
    }
}

/// Returns the embedding of a text with these rows, scaled to a length of 1. Sums are added in the order of the rows.
pub(super) fn embedding(rows: &[f32], hidden_size: usize, pooling: Pooling) -> Vec<f32> {
    let mut embedding = match pooling {
        Pooling::Mean => {
            let mut sums = vec![0.0_f32; hidden_size];
            for row in rows.chunks_exact(hidden_size) {
                sums.iter_mut().zip(row).for_each(|(sum, value)| *sum += value);
            }
            // Their number makes no difference, since the length becomes 1.
            sums
        }
        Pooling::First => rows[..hidden_size].to_vec(),
        Pooling::Last => rows[rows.len() - hidden_size..].to_vec(),
        Pooling::Max => {
            let column =
                |column| rows[column..].iter().step_by(hidden_size).copied().fold(f32::MIN, f32::max);
            (0..hidden_size).map(column).collect()
        }
    };

    let length = embedding.iter().map(|value| f64::from(*value) * f64::from(*value)).sum::<f64>().sqrt();
    if length > 0.0 {
        embedding.iter_mut().for_each(|value| *value = (f64::from(*value) / length) as f32);
    }

    embedding
}

/// Returns the logit of a pair of texts, given the row of its first token. `memory` has the matrices.
pub(super) fn score(first: &[f32], classifier: &Classifier, memory: &[u8]) -> Vec<f32> {
    let pooled: Vec<f32> = apply(&classifier.pooler, first, memory).into_iter().map(libm::tanhf).collect();
    apply(&classifier.output, &pooled, memory)
}

/// Multiplies one row by a matrix, without rounding the row as the kernels would.
fn apply(Linear { matrix, bias }: &Linear, input: &[f32], memory: &[u8]) -> Vec<f32> {
    let mut weights = vec![0.0; matrix.columns];
    let output = |(row, bias): (usize, &f32)| {
        matrix.row_part(memory, row, 0..matrix.columns, &mut weights);
        let products =
            weights.iter().zip(input).map(|(weight, value)| f64::from(*weight) * f64::from(*value));
        (products.sum::<f64>() + f64::from(*bias)) as f32
    };
    bias.iter().enumerate().map(output).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_pooled_and_scaled_to_a_length_of_one() {
        let rows = [3.0, 0.0, 0.0, 2.0, 3.0, 6.0];
        assert_eq!(embedding(&rows, 2, Pooling::Mean), [0.6, 0.8]);
        assert_eq!(embedding(&rows, 2, Pooling::First), [1.0, 0.0]);
        assert_eq!(embedding(&rows[..4], 2, Pooling::Last), [0.0, 1.0]);
        assert_eq!(embedding(&[3.0, -1.0, -7.0, 4.0], 2, Pooling::Max), [0.6, 0.8]);
        assert_eq!(embedding(&[0.0; 2], 2, Pooling::Mean), [0.0; 2]);
    }
}
