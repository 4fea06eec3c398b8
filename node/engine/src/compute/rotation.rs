//! The angles of rotary position embedding (RoPE), and the pairs of dimensions that they turn.
//!
//! Angles are computed in 64-bit floats with the pure-Rust crate `libm`, whose results do not depend on the CPU, and rounded
//! once to 32 bits. This is more accurate than 32-bit arithmetic and reproducible.

/// Name prefix of the tensors with RoPE frequency factors. They are outside the layers, and every layer needs them.
pub(super) const FACTOR_TENSORS: &str = "rope_";

/// The scaling of positions for contexts longer than in training.
pub(crate) struct Scaling {
    /// Every angle is divided by this; 1 for none.
    pub(crate) linear: f32,
    /// The frequency of each pair is divided by its factor (Llama 3); all 1 for none.
    pub(crate) factors: Vec<f32>,
}

impl Scaling {
    pub(crate) fn none(pairs: usize) -> Self {
        Self { linear: 1.0, factors: vec![1.0; pairs] }
    }
}

/// The order in which the rows of queries and keys are packed, so that each pair that RoPE rotates stands together.
#[derive(Clone, Copy, Debug)]
pub(super) struct PairOrder {
    pub(super) head_dim: usize,
    /// Rotated pairs of a head; the dimensions after them stay in place.
    pub(super) pairs: usize,
    /// The heads of queries and keys. Those of values, which follow them in a fused matrix, stay in place.
    pub(super) heads: usize,
}

impl PairOrder {
    /// Returns the index in the file of row `row`.
    const fn source(self, row: usize) -> usize {
        let head = row / self.head_dim;
        let within = row % self.head_dim;
        let is_rotated = head < self.heads && within < 2 * self.pairs;
        head * self.head_dim + if is_rotated { within / 2 + within % 2 * self.pairs } else { within }
    }

    /// Reorders rows of equal length.
    pub(super) fn reorder<T: Copy>(self, rows: &[T], length: usize) -> Vec<T> {
        let count = rows.len() / length.max(1);
        let row = |row| &rows[self.source(row) * length..(self.source(row) + 1) * length];
        (0..count).flat_map(row).copied().collect()
    }
}

/// Angle per position of each pair of dimensions.
#[derive(Clone, Debug)]
pub(crate) struct Rotation {
    base: f32,
    linear: f32,
    frequencies: Vec<f64>,
    /// Multiplies the rotated dimensions (LongRoPE).
    pub(crate) magnitude: f32,
}

impl Rotation {
    /// Pair `i` of `pairs` rotates by `base^(-i / pairs)` per position, scaled.
    pub(crate) fn new(pairs: usize, base: f32, scaling: &Scaling) -> Self {
        let frequency = |(pair, factor): (usize, &f32)| {
            let exponent = -(pair as f64) / pairs as f64;
            libm::pow(f64::from(base), exponent) / f64::from(*factor) / f64::from(scaling.linear)
        };
        let frequencies = scaling.factors.iter().take(pairs).enumerate().map(frequency).collect();
        Self { base, linear: scaling.linear, frequencies, magnitude: 1.0 }
    }

    /// Turns no pair, for a layer without RoPE.
    pub(crate) fn none(pairs: usize) -> Self {
        Self { base: 1.0, linear: 1.0, frequencies: vec![0.0; pairs], magnitude: 1.0 }
    }

    /// Replaces the factors of the pairs.
    pub(super) fn set_factors(&mut self, factors: Vec<f32>) {
        self.frequencies =
            Self::new(self.pairs(), self.base, &Scaling { linear: self.linear, factors }).frequencies;
    }

    /// Returns the number of rotated pairs.
    pub(super) fn pairs(&self) -> usize {
        self.frequencies.len()
    }

    /// Computes cosine and sine of each pair at a position.
    pub(super) fn rotations(&self, position: u32, out: &mut [[f32; 2]]) {
        for (rotation, frequency) in out.iter_mut().zip(&self.frequencies) {
            let (sine, cosine) = libm::sincos(f64::from(position) * frequency);
            *rotation = [cosine as f32 * self.magnitude, sine as f32 * self.magnitude];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rotations(linear: f32, factors: Vec<f32>, position: u32) -> Vec<[f32; 2]> {
        let mut out = vec![[0.0; 2]; factors.len()];
        Rotation::new(factors.len(), 10_000.0, &Scaling { linear, factors }).rotations(position, &mut out);
        out
    }

    #[test]
    fn the_dimensions_that_rotate_together_become_neighbours() {
        let order = PairOrder { head_dim: 6, pairs: 2, heads: 2 };
        let rows: Vec<usize> = (0..18).collect();
        assert_eq!(order.reorder(&rows, 1), [0, 2, 1, 3, 4, 5, 6, 8, 7, 9, 10, 11, 12, 13, 14, 15, 16, 17]);
        assert_eq!(order.reorder(&rows[..12], 2), [0, 1, 4, 5, 2, 3, 6, 7, 8, 9, 10, 11]);
    }

    #[test]
    fn position_zero_turns_nothing() {
        assert_eq!(rotations(1.0, vec![1.0; 4], 0), vec![[1.0, 0.0]; 4]);
    }

    #[test]
    fn the_first_pair_turns_by_one_radian_a_position() {
        let [cosine, sine] = rotations(1.0, vec![1.0; 4], 1)[0];
        assert!((f64::from(cosine) - 0.540_302_305_868).abs() < 1e-7);
        assert!((f64::from(sine) - 0.841_470_984_808).abs() < 1e-7);
    }

    #[test]
    fn linear_scaling_and_equal_factors_slow_every_pair_alike() {
        assert_eq!(rotations(4.0, vec![1.0; 4], 8), rotations(1.0, vec![1.0; 4], 2));
        assert_eq!(rotations(1.0, vec![4.0; 4], 8), rotations(1.0, vec![1.0; 4], 2));
    }

    #[test]
    fn a_factor_slows_its_own_pair_alone() {
        let plain = rotations(1.0, vec![1.0; 2], 6);
        let scaled = rotations(1.0, vec![1.0, 2.0], 6);
        assert_eq!(plain[0], scaled[0]);
        assert_eq!(rotations(1.0, vec![1.0; 2], 3)[1], scaled[1]);
    }
}
