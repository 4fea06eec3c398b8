//! Attention of one row whose long context is divided among the threads.
//!
//! Dividing by heads makes several threads read the same keys and values, unless each gets whole KV heads. Here the unit is a
//! *piece*: one chain of positions of one KV head. The threads agree on the largest scores, weigh their pieces, and add the chains in
//! order, so the result has the bits that one thread computes.

use std::ops::Range;

use parking_lot::RwLock;

use super::barrier::TeamFailed;
use super::forward_pass::{AttentionBuffers, ForwardPass};
use super::strips::{read, write};
use super::team::share;
use crate::compute::PAGE_POSITIONS;
use crate::kernels::{Attend, CHAIN, Stage};

/// With fewer pieces for each thread, the shares are too uneven to pay for two more barriers.
const MIN_PIECES: usize = 2;

/// What one thread publishes.
#[derive(Default)]
pub(super) struct SplitBuffers {
    /// For each query head, the largest score in the thread's pieces.
    largest: RwLock<Vec<f32>>,
    /// For each of its pieces: the sum of weights of each query head, then their weighted values.
    pieces: RwLock<Vec<f32>>,
}

/// Returns the chains that contain these positions.
fn chains(positions: &Range<usize>) -> Range<usize> {
    positions.start / CHAIN..positions.end.div_ceil(CHAIN)
}

impl ForwardPass<'_> {
    /// Returns whether a row's context is divided among the threads.
    pub(super) fn is_split(&self, layer: usize, row: usize) -> bool {
        let heads = self.layers.hyper.num_key_value_heads;
        let threads = self.member.threads;
        let chains = chains(&self.positions(layer, row)).len();
        !heads.is_multiple_of(threads) && chains > 1 && heads * chains >= MIN_PIECES * threads
    }

    /// Computes a row's attention together with all threads, and writes this thread's query heads to `out`.
    pub(super) fn attend_split(
        &mut self,
        layer: usize,
        row: usize,
        out: &mut [f32],
    ) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let heads = self.layers.hyper.num_attention_heads;
        let own = &layers.split[self.member.thread];
        self.prepare_queries(layer, &(0..heads), &[row])?;

        let mut largest = vec![f32::NEG_INFINITY; heads];
        self.attend_pieces(layer, row, &mut largest, None)?;
        write(&own.largest)?.clone_from(&largest);
        self.member.synchronize()?;

        for other in &layers.split {
            largest
                .iter_mut()
                .zip(read(&other.largest)?.iter())
                .for_each(|(own, other)| *own = own.max(*other));
        }

        self.attend_pieces(layer, row, &mut largest, Some(&mut *write(&own.pieces)?))?;
        self.member.synchronize()?;
        self.add_pieces(chains(&self.positions(layer, row)).len(), out)
    }

    /// Runs a stage for this thread's pieces: the values if there is a place for their `results`, and otherwise the scores.
    fn attend_pieces(
        &mut self,
        layer: usize,
        row: usize,
        largest: &mut [f32],
        mut results: Option<&mut Vec<f32>>,
    ) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let hyper = &self.layers.hyper;
        let positions = self.positions(layer, row);
        let chains = chains(&positions);

        let shared = hyper.num_attention_heads / hyper.num_key_value_heads;
        let own = self.member.share(hyper.num_key_value_heads * chains.len());
        let width = shared * hyper.head_dim;
        let AttentionBuffers { queries, piece_scores, .. } = &mut self.local.attention;
        piece_scores.resize_with(piece_scores.len().max(own.len()), Vec::new);
        results.iter_mut().for_each(|results| results.resize(own.len() * (shared + width), 0.0));

        let mut results = results.map(|results| results.chunks_exact_mut(shared + width));
        for (piece, scratch) in own.zip(piece_scores) {
            let head = piece / chains.len();
            let first = (chains.start + piece % chains.len()) * CHAIN;
            let largest = &mut largest[head * shared..][..shared];
            let (stage, out) = match results.as_mut().and_then(Iterator::next) {
                Some(result) => {
                    let (sums, out) = result.split_at_mut(shared);
                    sums.copy_from_slice(largest);
                    (Stage::Values(sums), out)
                }
                None => (Stage::Scores(largest), &mut [][..]),
            };

            let within = positions.start.saturating_sub(first)..CHAIN.min(positions.end - first);
            layers.kernels.run(Attend {
                shape: hyper.head_shape(),
                cache: &layers.cache.read(layer, head)?,
                table: &self.step.table(&self.step.rows[row])[first / PAGE_POSITIONS..],
                positions: std::slice::from_ref(&within),
                queries: &queries[head * width..][..width],
                stage,
                scratch,
                out,
            });
        }

        Ok(())
    }

    /// Adds the pieces of this thread's query heads in order, and divides by the sum of their weights.
    fn add_pieces(&self, chains: usize, out: &mut [f32]) -> Result<(), TeamFailed> {
        let hyper = &self.layers.hyper;
        let heads = self.member.share(self.layers.hyper.num_attention_heads);
        let size = hyper.head_dim;
        let shared = hyper.num_attention_heads / hyper.num_key_value_heads;
        let mut sums = vec![0.0; heads.len()];
        out.fill(0.0);

        for (thread, buffers) in self.layers.split.iter().enumerate() {
            let pieces = share(hyper.num_key_value_heads * chains, thread, self.member.threads);
            for (piece, result) in pieces.zip(read(&buffers.pieces)?.chunks_exact(shared * (1 + size))) {
                let first = piece / chains * shared;
                for head in heads.start.max(first)..heads.end.min(first + shared) {
                    sums[head - heads.start] += result[head - first];
                    let values = &result[shared + (head - first) * size..][..size];
                    out[(head - heads.start) * size..]
                        .iter_mut()
                        .zip(values)
                        .for_each(|(sum, value)| *sum += value);
                }
            }
        }

        for (out, sum) in out.chunks_exact_mut(size).zip(sums) {
            let inverse: f32 = 1.0 / sum;
            out.iter_mut().for_each(|value| *value *= inverse);
        }

        Ok(())
    }
}
