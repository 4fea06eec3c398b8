//! Activation quantization: prepares rows for a matrix multiplication, as floats and as int8 in blocks of 32.
//!
//! Quantization is the same for all types of weights. In each block of 32, `scale = largest / 127` without its last two bits, and each value is
//! multiplied by `127 / largest` and rounded to even. A block whose largest magnitude is below [`SMALLEST`] becomes
//! 0; one with a NaN or from [`TOO_LARGE`] on gets a scale of NaN, so that all results become NaN. Such a scale times 1.5 · 2²³ is exact,
//! which saves a GPU one operation for each product.

use std::ops::Range;

use super::Kernel;
use super::isa::{Isa, QUAD};

/// Activations that share a scale.
pub(crate) const BLOCK: usize = 32;

/// Largest magnitude of a quantized activation. Never -128: kernels rely on it.
const LARGEST_QUANT: f32 = 127.0;

/// Blocks below this magnitude, 2⁻¹²⁰, are treated as 0, so that 127 divided by the magnitude is finite.
const SMALLEST: f32 = f32::from_bits(7 << 23);
/// 2¹⁰⁰.
const TOO_LARGE: f32 = f32::from_bits(227 << 23);

/// The quantized activations of one block, with their scale and sums.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QuantBlock {
    /// Signed bytes, -127 to 127.
    pub(crate) quants: [i8; BLOCK],
    /// Value of one unit.
    pub(crate) scale: f32,
    /// `scale` times the sum of the quants, for weights with a minimum.
    pub(crate) scaled_sum: f32,
    /// Sum of the quants, for weights stored with an offset.
    pub(crate) sum: i32,
    /// For each half of the block, -32 times two sums: of the first two quants of its quads, and of the last two. For Q2_K, Q3_K and Q6_K.
    pub(crate) six_bit_offsets: [[i16; 2]; 2],
}

/// The activation formats that weights need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Needs {
    /// Signed bytes, for quantized weights.
    pub(crate) quants: bool,
    /// Floats, for F32 and F16 weights.
    pub(crate) values: bool,
}

impl Needs {
    pub(crate) fn or(self, other: Self) -> Self {
        Self { quants: self.quants || other.quants, values: self.values || other.values }
    }
}

/// Rows of activations of one width.
#[derive(Debug, Default)]
pub(crate) struct Activations {
    width: usize,
    needs: Needs,
    values: Vec<f32>,
    blocks: Vec<QuantBlock>,
}

/// One row of [`Activations`]; formats that are not needed are empty.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActivationRow<'a> {
    pub(crate) values: &'a [f32],
    pub(crate) blocks: &'a [QuantBlock],
}

impl Activations {
    /// Resizes to `rows` rows of `width` values, a multiple of [`BLOCK`].
    pub(crate) fn reset(&mut self, rows: usize, width: usize, needs: Needs) {
        self.width = width;
        self.needs = needs;
        let blocks = if needs.quants { rows * width / BLOCK } else { 0 };
        self.blocks.resize(blocks, QuantBlock::default());
        self.values.resize(if needs.values { rows * width } else { 0 }, 0.0);
    }

    fn span(&self, row: usize) -> (Range<usize>, Range<usize>) {
        let span = row * self.width..(row + 1) * self.width;
        let blocks = span.start / BLOCK..span.end / BLOCK;
        (if self.needs.values { span } else { 0..0 }, if self.needs.quants { blocks } else { 0..0 })
    }

    pub(crate) fn row(&self, row: usize) -> ActivationRow<'_> {
        let (values, blocks) = self.span(row);
        ActivationRow { values: &self.values[values], blocks: &self.blocks[blocks] }
    }

    /// Returns the kernel that stores `values` as row `row`.
    pub(crate) fn prepare<'a>(&'a mut self, row: usize, values: &'a [f32]) -> Prepare<'a> {
        let (kept, blocks) = self.span(row);
        if self.needs.values {
            self.values[kept].copy_from_slice(values);
        }
        Prepare { values, blocks: &mut self.blocks[blocks] }
    }
}

/// Quantizes one row.
pub(crate) struct Prepare<'a> {
    values: &'a [f32],
    blocks: &'a mut [QuantBlock],
}

impl Kernel for Prepare<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        for (values, block) in self.values.as_chunks::<BLOCK>().0.iter().zip(self.blocks) {
            quantize(isa, values, block);
        }
    }
}

#[inline(always)]
fn quantize<I: Isa>(isa: I, values: &[f32; BLOCK], block: &mut QuantBlock) {
    let mut largest = isa.splat_int(0);
    for lanes in values.chunks_exact(I::LANES) {
        largest = isa.max_int(largest, isa.absolute_bits(isa.load(lanes)));
    }

    let largest = f32::from_bits(isa.max_lanes(largest).cast_unsigned());
    if largest.is_nan() || largest >= TOO_LARGE {
        *block = QuantBlock { scale: f32::NAN, scaled_sum: f32::NAN, ..QuantBlock::default() };
        return;
    }
    if largest < SMALLEST {
        *block = QuantBlock::default();
        return;
    }

    let inverse = isa.splat(LARGEST_QUANT / largest);
    for (lanes, out) in values.chunks_exact(I::LANES).zip(block.quants.chunks_exact_mut(I::LANES)) {
        isa.store_narrow(isa.round(isa.mul(isa.load(lanes), inverse)), out);
    }

    let mut sums = [[0_i16; 2]; 2];
    for (sums, half) in sums.iter_mut().zip(block.quants.as_chunks::<{ BLOCK / 2 }>().0) {
        for quad in half.as_chunks::<QUAD>().0 {
            let [first, second, third, fourth] = quad.map(i16::from);
            *sums = [sums[0] + first + second, sums[1] + third + fourth];
        }
    }

    block.sum = sums.as_flattened().iter().copied().map(i32::from).sum();
    block.six_bit_offsets = sums.map(|sums| sums.map(|sum| -32 * sum));
    block.scale = f32::from_bits((largest / LARGEST_QUANT).to_bits() & !3);
    block.scaled_sum = block.scale * block.sum as f32;
}
