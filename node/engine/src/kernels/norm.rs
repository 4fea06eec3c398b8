//! RMSNorm and LayerNorm of one row.
//!
//! In each chain of columns, element `i` is squared into partial sum `i % 16`, and the sixteen are added in a fixed tree. The chains are added in order.

use super::isa::{Isa, tree_sum};
use super::{CHAIN_COLUMNS, Kernel, LANES};

/// `out = x / sqrt(mean(x²) + epsilon) · weight`, for a length that is a multiple of 16.
pub(crate) struct RmsNorm<'a> {
    pub(crate) x: &'a [f32],
    pub(crate) weight: &'a [f32],
    pub(crate) epsilon: f32,
    pub(crate) out: &'a mut [f32],
}

impl Kernel for RmsNorm<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        let scale = isa.splat(inverse_rms(isa, self.x, self.epsilon));
        let rows = self.x.chunks_exact(I::LANES).zip(self.weight.chunks_exact(I::LANES));
        for ((x, weight), out) in rows.zip(self.out.chunks_exact_mut(I::LANES)) {
            isa.store(isa.mul(isa.mul(isa.load(x), scale), isa.load(weight)), out);
        }
    }
}

/// `x = (x − mean(x)) / sqrt(variance(x) + epsilon) · weight + bias`, for a length that is a multiple of 16.
pub(crate) struct LayerNorm<'a> {
    pub(crate) x: &'a mut [f32],
    pub(crate) weight: &'a [f32],
    pub(crate) bias: &'a [f32],
    pub(crate) epsilon: f32,
}

impl Kernel for LayerNorm<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        let mut sums = [isa.splat(0.0); 2];
        for lanes in self.x.as_chunks::<LANES>().0 {
            for (part, x) in lanes.chunks_exact(I::LANES).enumerate() {
                sums[part] = isa.add(sums[part], isa.load(x));
            }
        }

        let mean = isa.splat(add_parts(isa, sums) / self.x.len() as f32);
        for x in self.x.chunks_exact_mut(I::LANES) {
            isa.store(isa.sub(isa.load(x), mean), x);
        }

        let scale = isa.splat(inverse_rms(isa, self.x, self.epsilon));
        let factors = self.weight.chunks_exact(I::LANES).zip(self.bias.chunks_exact(I::LANES));
        for (x, (weight, bias)) in self.x.chunks_exact_mut(I::LANES).zip(factors) {
            isa.store(isa.fma(isa.mul(isa.load(x), scale), isa.load(weight), isa.load(bias)), x);
        }
    }
}

/// Returns `1 / sqrt(mean(x²) + epsilon)`.
#[inline(always)]
fn inverse_rms<I: Isa>(isa: I, x: &[f32], epsilon: f32) -> f32 {
    let mut squares = 0.0;
    for chain in x.chunks(CHAIN_COLUMNS) {
        let mut sums = [isa.splat(0.0); 2];
        for lanes in chain.as_chunks::<LANES>().0 {
            for (part, x) in lanes.chunks_exact(I::LANES).enumerate() {
                let x = isa.load(x);
                sums[part] = isa.fma(x, x, sums[part]);
            }
        }

        squares += add_parts(isa, sums);
    }

    let mean = squares / x.len() as f32;
    1.0 / (mean + epsilon).sqrt()
}

/// Adds the sixteen partial sums.
#[inline(always)]
fn add_parts<I: Isa>(isa: I, sums: [I::Float; 2]) -> f32 {
    let mut lanes = [0.0; LANES];
    for (part, out) in lanes.chunks_exact_mut(I::LANES).enumerate() {
        isa.store(sums[part], out);
    }
    tree_sum(lanes)
}
