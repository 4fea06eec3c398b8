//! The paged attention kernel: a block of tokens attends to its sequence, for the query heads that share one KV head.
//! Each block of keys and each page of values is read from memory once for all of them, and prefetched during the one before.
//!
//! The cache of a KV head consists of pages of [`PAGE_POSITIONS`] positions in 16-bit floats:
//!
//! ```text
//! page     keys: block 0 (positions 0..32) | block 1 (32..64) | values: position 0 | position 1 | … position 63
//! block    dimension 0 of 32 positions | dimension 1 of 32 positions | …
//! values   all dimensions of one position, padded to a multiple of 32
//! ```
//!
//! The scores of a block are computed in parallel, without horizontal sums. The order of operations only depends on
//! the position: a score is a chain of `fma` over the dimensions, and the largest score is exact. Exponentials and outputs are summed
//! over each [`CHAIN`] positions, and these sums are added in order from 0, so that a GPU can compute them at the same time. Within a
//! chain, exponentials are summed into partial sum `position % 16`, added in a fixed tree; an output is a chain of `fma` over the
//! positions in order. At last the output is multiplied by the inverse of the sum of the exponentials. Positions outside the window have
//! the weight 0, and are skipped in whole blocks at the start of the sequence.

use std::array::from_fn;
use std::ops::Range;

use super::exp::exp;
use super::isa::{Isa, prefetch, tree_sum};
use super::{Kernel, LANES};
use crate::compute::{PAGE_POSITIONS, PageId};

/// Positions of a block of keys.
const KEY_BLOCK: usize = 32;
/// Positions whose values are summed in one chain: whole pages.
pub(crate) const CHAIN: usize = 4 * PAGE_POSITIONS;
/// Dimensions of a value are padded to a multiple of this: two registers of sixteen lanes.
const VALUE_STEP: usize = 32;
/// Maximum query heads that share the loads of keys and values, limited by the number of registers.
const HEADS_TOGETHER: usize = 4;

/// The most rows that attend together.
pub(crate) const ATTENDING_ROWS: usize = 8;

/// The dimensions of one KV head.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeadShape {
    /// Dimensions of a head.
    pub(crate) size: usize,
}

impl HeadShape {
    fn padded(self) -> usize {
        self.size.next_multiple_of(VALUE_STEP)
    }

    /// Returns the number of 16-bit floats in one page of one KV head.
    pub(crate) fn page_len(self) -> usize {
        PAGE_POSITIONS * (self.size + self.padded())
    }

    fn key_block(self, page: &[u16], block: usize) -> &[u16] {
        let length = self.size * KEY_BLOCK;
        &page[block * length..(block + 1) * length]
    }

    fn values(self, page: &[u16]) -> &[u16] {
        &page[PAGE_POSITIONS * self.size..]
    }
}

/// Stores the key and value of one position in its page.
pub(crate) struct StoreHead<'a> {
    pub(crate) shape: HeadShape,
    pub(crate) page: &'a mut [u16],
    /// Position within the page.
    pub(crate) slot: usize,
    pub(crate) key: &'a [f32],
    pub(crate) value: &'a [f32],
}

impl Kernel for StoreHead<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(self, isa: I) {
        let (keys, values) = self.page.split_at_mut(PAGE_POSITIONS * self.shape.size);
        let block = self.slot / KEY_BLOCK * self.shape.size * KEY_BLOCK;
        let column = &mut keys[block + self.slot % KEY_BLOCK..];
        let row = &mut values[self.slot * self.shape.padded()..];
        each_half(isa, self.key, |dimension, half| column[dimension * KEY_BLOCK] = half);
        each_half(isa, self.value, |dimension, half| row[dimension] = half);
    }
}

/// Rounds floats to 16 bits, in registers padded with zeros.
#[inline(always)]
fn each_half<I: Isa>(isa: I, values: &[f32], mut put: impl FnMut(usize, u16)) {
    for (step, values) in values.chunks(I::LANES).enumerate() {
        let mut padded = [0.0; LANES];
        padded[..values.len()].copy_from_slice(values);
        let mut halves = [0; LANES];
        isa.store_halves(isa.load(&padded), &mut halves);
        for (lane, &half) in halves[..values.len()].iter().enumerate() {
            put(step * I::LANES + lane, half);
        }
    }
}

/// Computes the attention of some rows of one sequence for one KV head.
pub(crate) struct Attend<'a> {
    pub(crate) shape: HeadShape,
    /// All pages of this KV head.
    pub(crate) cache: &'a [u16],
    /// The pages of the sequence.
    pub(crate) table: &'a [PageId],
    /// For each of at most [`ATTENDING_ROWS`] rows, the positions attended to: from 0 or the start of the window up to the row's own.
    pub(crate) positions: &'a [Range<usize>],
    /// The rotated and scaled query heads of each row, one after the other.
    pub(crate) queries: &'a [f32],
    pub(crate) stage: Stage<'a>,
    /// Grows as needed. It keeps the scores between two stages.
    pub(crate) scratch: &'a mut Vec<f32>,
    /// As long as `queries`.
    pub(crate) out: &'a mut [f32],
}

/// The part of attention to compute. The two partial stages are for a single row and one chain of its positions.
pub(crate) enum Stage<'a> {
    Whole,
    /// Computes the scores, and raises each head's value to its largest score.
    Scores(&'a mut [f32]),
    /// Takes each head's largest score of all chains, and replaces it by the sum of this chain's weights. The output is not
    /// yet divided by the sum of all weights.
    Values(&'a mut [f32]),
}

/// The state of some heads of one row.
struct RowState<'a> {
    /// The scores and then the weights of each head, [`RowState::stride`] apart.
    weights: &'a mut [f32],
    stride: usize,
    /// For each dimension step, two registers of each head: the weighted values of the current chain, and of the earlier ones.
    chain: &'a mut [f32],
    total: &'a mut [f32],
}

impl<'a> RowState<'a> {
    #[inline(always)]
    fn new<const H: usize>(scratch: &'a mut [f32], stride: usize) -> Self {
        let (weights, sums) = scratch.split_at_mut(H * stride);
        let (chain, total) = sums.split_at_mut(sums.len() / 2);
        Self { weights, stride, chain, total }
    }
}

impl Kernel for Attend<'_> {
    type Output = ();

    #[inline(always)]
    fn run<I: Isa>(mut self, isa: I) {
        let heads = self.queries.len() / self.shape.size / self.positions.len().max(1);
        let mut head = 0;
        while heads - head >= HEADS_TOGETHER {
            self.heads::<I, HEADS_TOGETHER>(isa, head);
            head += HEADS_TOGETHER;
        }

        match heads - head {
            3 => self.heads::<I, 3>(isa, head),
            2 => self.heads::<I, 2>(isa, head),
            1 => self.heads::<I, 1>(isa, head),
            _ => {}
        }
    }
}

impl<'a> Attend<'a> {
    /// Returns a page of the sequence, or its last one.
    #[inline(always)]
    fn page(&self, index: usize) -> &'a [u16] {
        let length = self.shape.page_len();
        let page = self.table[index.min(self.table.len() - 1)].0 as usize;
        &self.cache[page * length..(page + 1) * length]
    }

    #[inline(always)]
    fn key_block(&self, block: usize) -> &'a [u16] {
        const BLOCKS: usize = PAGE_POSITIONS / KEY_BLOCK;
        self.shape.key_block(self.page(block / BLOCKS), block % BLOCKS)
    }

    /// `H` query heads of each row, from `first` on.
    #[inline(always)]
    fn heads<I: Isa, const H: usize>(&mut self, isa: I, first: usize) {
        let size = self.shape.size;
        let rows = self.positions;
        let width = self.queries.len() / rows.len();
        let start = rows.iter().map(|positions| positions.start).min().unwrap_or(0);
        let end = rows.iter().map(|positions| positions.end).max().unwrap_or(0);

        // An odd number of cache lines keeps the heads in different sets of the cache.
        let stride = end.next_multiple_of(PAGE_POSITIONS) + LANES;
        let length = H * (stride + 2 * self.shape.padded());
        let offset = if matches!(self.stage, Stage::Whole) { 0 } else { first * length / H };
        let mut buffer = std::mem::take(self.scratch);
        buffer.resize(buffer.len().max(offset + rows.len() * length), 0.0);

        let scratch = &mut buffer[offset..offset + rows.len() * length];
        let has_scores = matches!(self.stage, Stage::Values(_));
        for block in (start / KEY_BLOCK..end.div_ceil(KEY_BLOCK)).filter(|_| !has_scores) {
            let keys = [self.key_block(block), self.key_block(block + 1)];
            for (row, state) in scratch.chunks_exact_mut(length).enumerate() {
                let queries = &self.queries[row * width + first * size..][..H * size];
                scores::<I, H>(isa, queries, keys, &mut state[block * KEY_BLOCK..], stride);
            }
        }

        let mut inverses = [[1.0; H]; ATTENDING_ROWS];
        for ((state, positions), inverses) in scratch.chunks_exact_mut(length).zip(rows).zip(&mut inverses) {
            RowState::new::<H>(state, stride).softmax(isa, positions, &mut self.stage, first, inverses);
        }
        if !matches!(self.stage, Stage::Scores(_)) {
            self.values::<I, H>(isa, first, start..end, scratch, stride, &inverses);
        }

        *self.scratch = buffer;
    }

    /// Writes the weighted values of all rows, multiplied by `inverses`.
    #[inline(always)]
    fn values<I: Isa, const H: usize>(
        &mut self,
        isa: I,
        first: usize,
        Range { start, end }: Range<usize>,
        scratch: &mut [f32],
        stride: usize,
        inverses: &[[f32; H]],
    ) {
        let size = self.shape.size;
        let rows = self.positions;
        let width = self.queries.len() / rows.len();
        let length = scratch.len() / rows.len();
        for page in start / PAGE_POSITIONS..end.div_ceil(PAGE_POSITIONS) {
            let values = [self.shape.values(self.page(page)), self.shape.values(self.page(page + 1))];
            for (state, positions) in scratch.chunks_exact_mut(length).zip(rows) {
                RowState::new::<H>(state, stride).add_page::<I, H>(isa, values, page, positions);
            }
        }

        for (row, state) in scratch.chunks_exact_mut(length).enumerate() {
            let totals = RowState::new::<H>(state, stride).total.chunks_exact(2 * I::LANES);
            for (index, total) in totals.enumerate().filter(|(index, _)| index / H * 2 * I::LANES < size) {
                let dimension = index / H * 2 * I::LANES;
                let head = index % H;
                let out = &mut self.out[row * width + (first + head) * size..][dimension..size];
                store_scaled(isa, [isa.load(total), isa.load(&total[I::LANES..])], inverses[row][head], out);
            }
        }
    }
}

/// Writes the scores of the 32 positions of a block of keys for `H` heads, `stride` apart, and prefetches the next block.
#[inline(always)]
fn scores<I: Isa, const H: usize>(
    isa: I,
    queries: &[f32],
    [keys, next]: [&[u16]; 2],
    out: &mut [f32],
    stride: usize,
) {
    let keys = keys.as_chunks::<KEY_BLOCK>().0;
    let size = keys.len();
    let queries: [&[f32]; H] = from_fn(|head| &queries[head * size..][..size]);
    for step in (0..KEY_BLOCK).step_by(2 * I::LANES) {
        let mut sums = [[isa.splat(0.0); 2]; H];
        for (dimension, keys) in keys.iter().enumerate() {
            prefetch(next, 2 * (step * size + dimension * 2 * I::LANES), 1);
            let near = isa.load_halves(&keys[step..step + I::LANES]);
            let far = isa.load_halves(&keys[step + I::LANES..step + 2 * I::LANES]);
            for (sum, query) in sums.iter_mut().zip(queries) {
                let query = isa.splat(query[dimension]);
                *sum = [isa.fma(query, near, sum[0]), isa.fma(query, far, sum[1])];
            }
        }

        for (head, sum) in sums.into_iter().enumerate() {
            let out = &mut out[head * stride + step..];
            isa.store(sum[0], &mut out[..I::LANES]);
            isa.store(sum[1], &mut out[I::LANES..2 * I::LANES]);
        }
    }
}

impl RowState<'_> {
    /// Turns the scores of the heads from `first` on into weights, as far as the stage goes, and clears the sums of values.
    /// `inverses` gets the inverse of each head's sum of weights.
    #[inline(always)]
    fn softmax<I: Isa>(
        self,
        isa: I,
        positions: &Range<usize>,
        stage: &mut Stage<'_>,
        first: usize,
        inverses: &mut [f32],
    ) {
        let start = positions.start / KEY_BLOCK * KEY_BLOCK;
        let end = positions.end.next_multiple_of(KEY_BLOCK);
        for ((head, inverse), scores) in
            (first..).zip(inverses).zip(self.weights.chunks_exact_mut(self.stride))
        {
            scores[start..positions.start].fill(f32::NEG_INFINITY);
            scores[positions.end..end].fill(f32::NEG_INFINITY);

            let scores = &mut scores[start..end];
            match stage {
                Stage::Whole => {
                    *inverse = 1.0 / softmax_weights(isa, scores, start, largest_score(isa, scores));
                }
                Stage::Scores(largest) => largest[head] = largest[head].max(largest_score(isa, scores)),
                Stage::Values(values) => values[head] = softmax_weights(isa, scores, start, values[head]),
            }
        }

        self.chain.fill(0.0);
        self.total.fill(0.0);
    }

    /// Adds the weighted values of one page, as far as the row attends to it, and prefetches the next page.
    #[inline(always)]
    fn add_page<I: Isa, const H: usize>(
        self,
        isa: I,
        [values, next]: [&[u16]; 2],
        page: usize,
        positions: &Range<usize>,
    ) {
        let first = page * PAGE_POSITIONS;
        let padded = values.len() / PAGE_POSITIONS;
        let start = positions.start.max(first);
        let end = positions.end.min(first + PAGE_POSITIONS);
        if start >= end {
            return;
        }

        let values = &values[(start - first) * padded..(end - first) * padded];
        let weights: [&[f32; PAGE_POSITIONS]; H] =
            from_fn(|head| &self.weights[head * self.stride + first..].as_chunks().0[0]);
        for (step, chain) in self.chain.chunks_exact_mut(H * 2 * I::LANES).enumerate() {
            let dimension = step * 2 * I::LANES;
            let mut sums = [[isa.splat(0.0); 2]; H];
            for (sum, chain) in sums.iter_mut().zip(chain.chunks_exact(2 * I::LANES)) {
                *sum = [isa.load(chain), isa.load(&chain[I::LANES..])];
            }

            for (index, values) in (start - first..PAGE_POSITIONS).zip(values.chunks_exact(padded)) {
                prefetch(next, 2 * (dimension * PAGE_POSITIONS + index * 2 * I::LANES), 1);
                let values = &values[dimension..dimension + 2 * I::LANES];
                let near = isa.load_halves(values);
                let far = isa.load_halves(&values[I::LANES..]);
                for (sum, weights) in sums.iter_mut().zip(weights) {
                    let weight = isa.splat(weights[index % PAGE_POSITIONS]);
                    *sum = [isa.fma(weight, near, sum[0]), isa.fma(weight, far, sum[1])];
                }
            }

            for (sum, chain) in sums.into_iter().zip(chain.chunks_exact_mut(2 * I::LANES)) {
                isa.store(sum[0], chain);
                isa.store(sum[1], &mut chain[I::LANES..]);
            }
        }

        if end == positions.end || end.is_multiple_of(CHAIN) {
            for (total, chain) in self.total.iter_mut().zip(self.chain) {
                *total += std::mem::take(chain);
            }
        }
    }
}

/// Returns the largest score that is not NaN.
#[inline(always)]
fn largest_score<I: Isa>(isa: I, scores: &[f32]) -> f32 {
    let mut largest = [isa.splat(f32::NEG_INFINITY); 2];
    for lanes in scores.chunks_exact(2 * I::LANES) {
        largest = [isa.max(isa.load(lanes), largest[0]), isa.max(isa.load(&lanes[I::LANES..]), largest[1])];
    }

    let mut lanes = [f32::NEG_INFINITY; LANES];
    isa.store(isa.max(largest[0], largest[1]), &mut lanes);
    lanes.into_iter().fold(f32::NEG_INFINITY, f32::max)
}

/// Replaces scores by `exp(score − largest)` and returns their sum. `start` is the position of the first score; it and the length are
/// multiples of [`KEY_BLOCK`].
#[inline(always)]
fn softmax_weights<I: Isa>(isa: I, scores: &mut [f32], start: usize, largest: f32) -> f32 {
    let largest = isa.splat(largest);
    let mut from = 0;
    let mut sum = 0.0;
    while from < scores.len() {
        let to = (from + CHAIN - (start + from) % CHAIN).min(scores.len());
        sum += exponentials(isa, &mut scores[from..to], largest);
        from = to;
    }

    sum
}

/// Replaces the scores of a chain by their exponentials and returns the sum of these.
#[inline(always)]
fn exponentials<I: Isa>(isa: I, scores: &mut [f32], largest: I::Float) -> f32 {
    let mut sums = [isa.splat(0.0); 2];
    for block in scores.as_chunks_mut::<LANES>().0 {
        for (part, lanes) in block.chunks_exact_mut(I::LANES).enumerate() {
            let weight = exp(isa, isa.sub(isa.load(lanes), largest));
            sums[part] = isa.add(sums[part], weight);
            isa.store(weight, lanes);
        }
    }

    let mut lanes = [0.0; LANES];
    for (part, out) in lanes.chunks_exact_mut(I::LANES).enumerate() {
        isa.store(sums[part], out);
    }

    tree_sum(lanes)
}

/// Stores two registers, multiplied by `scale`, in `out`, as far as they fit.
#[inline(always)]
fn store_scaled<I: Isa>(isa: I, values: [I::Float; 2], scale: f32, out: &mut [f32]) {
    for (part, value) in values.into_iter().enumerate() {
        let scaled = isa.mul(value, isa.splat(scale));
        let Some(out) = out.get_mut(part * I::LANES..).filter(|rest| !rest.is_empty()) else { return };
        if out.len() >= I::LANES {
            isa.store(scaled, out);
        } else {
            let mut lanes = [0.0; LANES];
            isa.store(scaled, &mut lanes);
            let left = out.len();
            out.copy_from_slice(&lanes[..left]);
        }
    }
}
