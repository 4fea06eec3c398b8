//! The matrix multiplication kernel: multiplies groups of sixteen rows of a packed matrix by activation rows.
//!
//! For one weight row and one activation row the order of operations is fixed and independent of other rows.
//! Its columns are summed in chains of [`CHAIN_COLUMNS`], so that a GPU can compute them at the same time. Their results are added in order, to the
//! old value if there is one. Within a chain of a quantized type, for each block of 32 columns in order, from `sum = 0`:
//!
//! ```text
//! sum = fma(float(dot) · input.scale, scale, sum)
//! sum = fma(minimum, input.scaled_sum, sum)          types with a minimum
//! sum = fma(float(dot of minimums) · input.scale, minimum, sum)          Q2_K, with one for each half
//! ```
//!
//! Within a chain of a plain type: even columns into one sum and odd ones into another, each in order with `fma`; then the two are
//! added.
//!
//! Decoding is limited by memory, so one or two activation rows read each group from start to end, with their sums in registers.
//! More rows are limited by arithmetic: a block of weights is unpacked once, and multiplied by a *panel* of rows, tile by tile.

use std::array::from_fn;
use std::ops::Range;

use super::activation::{ActivationRow, BLOCK, QuantBlock};
use super::format::{
    F16, F32, Format, Iq4Nl, Iq4Xs, Numbers, PlainFormat, Q2K, Q3K, Q4_0, Q4_1, Q4K, Q5_0, Q5_1, Q5K, Q6K,
    Q8_0, QuantFormat,
};
use super::isa::{Isa, MAX_PARTS, prefetch};
use super::operands::{Operands, Part, Sums, Words};
use super::{CHAIN_COLUMNS, Kernel, LANES, PackedMatrix};
use crate::gguf::TensorType;

/// A core reads several places of memory faster than one, since each has its own hardware prefetcher.
const STREAMS: usize = 4;
/// How far ahead each of these is prefetched, in bytes.
const STREAM_DISTANCE: usize = 768;
/// The same for unquantized weights, which are read in one stream.
const PREFETCH_DISTANCE: usize = 2048;
/// From this many rows on, it pays to widen signed weights to 16 bits.
const WORD_ROWS: usize = 16;
/// The most rows of a panel. A chain of their activations fits into a third of a second-level cache of 512 KiB.
const PANEL_ROWS: usize = 128;

/// How the products are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    /// They replace the old values.
    Store,
    /// They are added to the old values.
    Add,
}

/// `out[row · stride + i]` for each activation row, and for weight row `i` counted from the first group's first row.
pub(crate) struct MatMul<'a> {
    pub(crate) matrix: &'a PackedMatrix,
    /// The memory that holds the matrix.
    pub(crate) weights: &'a [u8],
    pub(crate) groups: Range<usize>,
    pub(crate) rows: &'a [ActivationRow<'a>],
    pub(crate) out: &'a mut [f32],
    pub(crate) stride: usize,
    pub(crate) write: Write,
}

impl Kernel for MatMul<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        match self.matrix.kind {
            TensorType::F32 => self.plain::<I, F32>(isa),
            TensorType::F16 => self.plain::<I, F16>(isa),
            TensorType::Q4_0 => self.quantized::<I, Q4_0>(isa),
            TensorType::Q4_1 => self.quantized::<I, Q4_1>(isa),
            TensorType::Q5_0 => self.quantized::<I, Q5_0>(isa),
            TensorType::Q5_1 => self.quantized::<I, Q5_1>(isa),
            TensorType::Q8_0 => self.quantized::<I, Q8_0>(isa),
            TensorType::Q2K => self.quantized::<I, Q2K>(isa),
            TensorType::Q3K => self.quantized::<I, Q3K>(isa),
            TensorType::Q4K => self.quantized::<I, Q4K>(isa),
            TensorType::Q5K => self.quantized::<I, Q5K>(isa),
            TensorType::Q6K => self.quantized::<I, Q6K>(isa),
            TensorType::Iq4Nl => self.quantized::<I, Iq4Nl>(isa),
            TensorType::Iq4Xs => self.quantized::<I, Iq4Xs>(isa),
        }
    }
}

impl<'a> MatMul<'a> {
    /// Returns the packed bytes of the chain of a group that begins at column `first`, and the size of a whole group.
    #[inline(always)]
    fn chain<F: Format>(&self, group: usize, first: usize) -> (&'a [u8], usize) {
        let bytes = |columns: usize| columns / F::COLUMNS * F::BYTES;
        let columns = self.matrix.columns;
        let group_bytes = bytes(self.matrix.columns);
        let start = self.matrix.range.start + group * group_bytes + bytes(first);
        (&self.weights[start..start + bytes(CHAIN_COLUMNS.min(columns - first))], group_bytes)
    }

    /// Writes the sum of the chain that begins at column `first`, for one part of a group and one activation row.
    #[inline(always)]
    fn put<I: Isa>(&mut self, isa: I, sum: I::Float, row: usize, group: usize, part: usize, first: usize) {
        let start = row * self.stride + (group - self.groups.start) * LANES + part * I::LANES;
        let out = &mut self.out[start..start + I::LANES];
        let is_added = first > 0 || self.write == Write::Add;
        isa.store(if is_added { isa.add(sum, isa.load(out)) } else { sum }, out);
    }

    #[inline(always)]
    fn quantized<I: Isa, F: QuantFormat>(mut self, isa: I) {
        match self.rows.len() {
            0 => {}
            1 => self.few_rows::<I, F, 1>(isa),
            2 => self.few_rows::<I, F, 2>(isa),
            WORD_ROWS.. if const { I::PREFERS_WORDS && matches!(F::NUMBERS, Numbers::Signed) } => {
                self.panels::<I, Words<I, F>>(isa);
            }
            _ => self.panels::<I, [Part<I, F>; MAX_PARTS]>(isa),
        }
    }

    /// Multiplies the groups in [`STREAMS`] runs side by side, and then the remaining ones.
    #[inline(always)]
    fn few_rows<I: Isa, F: QuantFormat, const M: usize>(&mut self, isa: I) {
        let Range { start, end } = self.groups.clone();
        let run = self.groups.len() / STREAMS;
        let together = (start..start + run).map(|group| (group, STREAMS));
        for (group, streams) in together.chain((start + STREAMS * run..end).map(|group| (group, 1))) {
            for first in (0..self.matrix.columns).step_by(CHAIN_COLUMNS) {
                let chains: [&[u8]; STREAMS] =
                    from_fn(|stream| self.chain::<F>(group + stream % streams * run, first).0);
                let mut sums = [[[isa.splat(0.0); MAX_PARTS]; M]; STREAMS];
                for index in 0..chains[0].len() / F::BYTES {
                    for sub_block in 0..F::SUB_BLOCKS {
                        let block = first / BLOCK + index * F::SUB_BLOCKS + sub_block;
                        let inputs: [&QuantBlock; M] = from_fn(|row| &self.rows[row].blocks[block]);
                        for (chain, sums) in chains[..streams].iter().zip(&mut sums) {
                            let packed = &chain[index * F::BYTES..][..F::BYTES];
                            prefetch_sub_block::<F>(packed, sub_block, STREAM_DISTANCE);
                            each_below!(@ 0 1, I::PARTS, part => {
                                let weights = Part::<I, F>::unpack(isa, packed, sub_block, part);
                                each_below!(@ 0 1, M, row => {
                                    sums[row][part] = weights.add_product(isa, inputs[row], sums[row][part]);
                                });
                            });
                        }
                    }
                }

                for (stream, sums) in sums[..streams].iter().enumerate() {
                    for (row, sums) in sums.iter().enumerate() {
                        each_below!(@ 0 1, I::PARTS, part => { self.put(isa, sums[part], row, group + stream * run, part, first); });
                    }
                }
            }
        }
    }

    #[inline(always)]
    fn panels<I: Isa, O: Operands<I>>(&mut self, isa: I) {
        let rows = self.rows.len();
        let panel_rows = rows.div_ceil(rows.div_ceil(PANEL_ROWS)).next_multiple_of(I::TILE);
        let mut inputs = Vec::with_capacity(panel_rows * CHAIN_COLUMNS / BLOCK);
        for start in (0..rows).step_by(panel_rows) {
            self.panel::<I, O>(isa, start..rows.min(start + panel_rows), &mut inputs);
        }
    }

    /// Multiplies all groups by some rows. `inputs` gets the rows' blocks in the order in which they are read.
    #[inline(always)]
    fn panel<I: Isa, O: Operands<I>>(&mut self, isa: I, rows: Range<usize>, inputs: &mut Vec<O::Input>) {
        let count = rows.len();
        let sub_blocks = O::Format::SUB_BLOCKS;
        let mut sums = [[isa.splat(0.0); MAX_PARTS]; PANEL_ROWS];
        for first in (0..self.matrix.columns).step_by(CHAIN_COLUMNS) {
            inputs.clear();
            for block in first / BLOCK..self.matrix.columns.min(first + CHAIN_COLUMNS) / BLOCK {
                for row in &self.rows[rows.clone()] {
                    inputs.push(O::input(&row.blocks[block]));
                }
            }

            for group in self.groups.clone() {
                let (chain, group_bytes) = self.chain::<O::Format>(group, first);
                for (index, packed) in chain.chunks_exact(O::Format::BYTES).enumerate() {
                    for sub_block in 0..sub_blocks {
                        prefetch_sub_block::<O::Format>(packed, sub_block, group_bytes);
                        let weights = O::unpack(isa, packed, sub_block);
                        let mut rest = (
                            &inputs[(index * sub_blocks + sub_block) * count..][..count],
                            &mut sums[..count],
                        );

                        if I::TILE >= 8 {
                            rest = tiles::<I, O, 8>(isa, &weights, rest);
                        }

                        rest = tiles::<I, O, 4>(isa, &weights, rest);
                        rest = tiles::<I, O, 2>(isa, &weights, rest);
                        tiles::<I, O, 1>(isa, &weights, rest);
                    }
                }

                for (row, sums) in rows.clone().zip(&mut sums) {
                    for (part, sum) in sums[..I::PARTS].iter_mut().enumerate() {
                        self.put(isa, std::mem::replace(sum, isa.splat(0.0)), row, group, part, first);
                    }
                }
            }
        }
    }

    /// Multiplies floats, in tiles of as many rows as the registers hold.
    #[inline(always)]
    fn plain<I: Isa, F: PlainFormat>(mut self, isa: I) {
        for group in self.groups.clone() {
            for first in (0..self.matrix.columns).step_by(CHAIN_COLUMNS) {
                for part in 0..I::PARTS {
                    let mut at = 0;
                    if I::TILE >= 8 {
                        at = self.plain_tiles::<I, F, 8>(isa, group, part, first, at);
                    }

                    at = self.plain_tiles::<I, F, 4>(isa, group, part, first, at);
                    at = self.plain_tiles::<I, F, 2>(isa, group, part, first, at);
                    self.plain_tiles::<I, F, 1>(isa, group, part, first, at);
                }
            }
        }
    }

    /// Computes all full tiles of `M` rows from row `at` on. Returns the first remaining row.
    #[inline(always)]
    fn plain_tiles<I: Isa, F: PlainFormat, const M: usize>(
        &mut self,
        isa: I,
        group: usize,
        part: usize,
        first: usize,
        mut at: usize,
    ) -> usize {
        for rows in self.rows[at..].as_chunks::<M>().0 {
            let mut even = [isa.splat(0.0); M];
            let mut odd = [isa.splat(0.0); M];

            // Widths are multiples of 32, so columns come in pairs.
            for (pair, packed) in self.chain::<F>(group, first).0.chunks_exact(2 * F::BYTES).enumerate() {
                // Only the first tile has to wait for memory.
                if part == 0 && at == 0 {
                    prefetch(packed, PREFETCH_DISTANCE, packed.len());
                }

                let weights = [F::column(isa, packed, part), F::column(isa, &packed[F::BYTES..], part)];
                let column = first + 2 * pair;
                each_below!(M, row => {
                    let inputs = &rows[row].values[column..column + 2];
                    even[row] = isa.fma(weights[0], isa.splat(inputs[0]), even[row]);
                    odd[row] = isa.fma(weights[1], isa.splat(inputs[1]), odd[row]);
                });
            }

            each_below!(M, row => { self.put(isa, isa.add(even[row], odd[row]), at + row, group, part, first); });
            at += M;
        }

        at
    }
}

/// Prefetches a sub-block's share of the block that lies `distance` bytes ahead. A whole block of 256 columns at once would be more
/// requests than a core can have outstanding.
#[inline(always)]
fn prefetch_sub_block<F: QuantFormat>(packed: &[u8], sub_block: usize, distance: usize) {
    let share = F::BYTES / F::SUB_BLOCKS;
    prefetch(packed, distance + sub_block * share, share);
}

/// The blocks of some rows, and their sums.
type Rows<'a, I, O> = (&'a [<O as Operands<I>>::Input], &'a mut [Sums<I>]);

/// Multiplies all full tiles of `M` rows, and returns the remaining rows.
#[inline(always)]
fn tiles<'a, I: Isa, O: Operands<I>, const M: usize>(
    isa: I,
    weights: &O,
    (inputs, sums): Rows<'a, I, O>,
) -> Rows<'a, I, O> {
    let (inputs, other_inputs) = inputs.as_chunks::<M>();
    let (sums, other_sums) = sums.as_chunks_mut::<M>();
    for (inputs, sums) in inputs.iter().zip(sums) {
        weights.add_products(isa, inputs, sums);
    }
    (other_inputs, other_sums)
}
