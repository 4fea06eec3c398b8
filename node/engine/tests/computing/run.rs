//! Test helpers: compute the logits of all positions of a sequence in different ways.

use helixflow_base::{LayerRange, TokenId};
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::{Batch, BatchRow, Compute, Input, Output, PAGE_POSITIONS, PageId};
use helixflow_engine::tensors::TensorSource;

/// Pages per sequence. The pages of the sequences alternate, in reverse order.
pub(crate) const PAGES: u32 = 13;
/// Maximum number of sequences.
pub(crate) const SEQUENCES: u32 = 6;

pub(crate) fn options() -> CpuOptions {
    CpuOptions {
        max_batched_tokens: 128,
        logit_rows: 128,
        pages: (PAGES * SEQUENCES) as usize,
        ..CpuOptions::default()
    }
}

pub(crate) fn load(source: &dyn TensorSource, layers: LayerRange, options: &CpuOptions) -> CpuModel {
    CpuModel::load(source, layers, options, &mut |_, _| {}).unwrap()
}

/// Returns the pages of a sequence.
fn pages(sequence: u32) -> Vec<PageId> {
    (0..PAGES).map(|page| PageId((PAGES - 1 - page) * SEQUENCES + sequence)).collect()
}

/// Returns one row of a sequence.
pub(crate) fn row(sequence: u32, position: usize, token: u32) -> BatchRow {
    assert!(position < PAGES as usize * PAGE_POSITIONS);
    BatchRow { token: TokenId(token), position: position as u32, table: sequence, logits: true }
}

/// Runs one step on all stages of a model, each a range of its layers. Returns the requested logits.
pub(crate) fn step(stages: &mut [impl Compute], rows: &[BatchRow]) -> Vec<f32> {
    output_of_step(stages, rows).logits
}

/// Runs one step on all stages, and returns the output of the last one.
pub(crate) fn output_of_step(stages: &mut [impl Compute], rows: &[BatchRow]) -> Output {
    let tables: Vec<Vec<PageId>> = (0..SEQUENCES).map(pages).collect();
    let tables: Vec<&[PageId]> = tables.iter().map(Vec::as_slice).collect();
    let batch = Batch { rows, tables: &tables };
    let mut output = Output::default();
    for stage in stages {
        let hidden = std::mem::take(&mut output.hidden);
        let first = stage.shape().layers.first == 0;
        let input = if first { Input::Tokens } else { Input::Hidden(&hidden) };
        stage.forward(&batch, input, &mut output).unwrap();
    }

    output
}

/// Returns the logits of all positions of sequence 0, computed in chunks of `chunk` rows.
pub(crate) fn in_chunks(stages: &mut [impl Compute], tokens: &[u32], chunk: usize) -> Vec<f32> {
    let mut logits = Vec::new();
    for (index, tokens) in tokens.chunks(chunk).enumerate() {
        let rows = tokens.iter().enumerate().map(|(at, &token)| row(0, index * chunk + at, token));
        logits.extend(step(stages, &rows.collect::<Vec<_>>()));
    }
    logits
}

/// Returns the logits of the last position only, as for a prompt.
pub(crate) fn last_of_prompt(stages: &mut [impl Compute], tokens: &[u32], chunk: usize) -> Vec<f32> {
    let mut logits = Vec::new();
    for (index, chunk_tokens) in tokens.chunks(chunk).enumerate() {
        let rows = chunk_tokens.iter().enumerate().map(|(at, &token)| {
            let position = index * chunk + at;
            BatchRow { logits: position + 1 == tokens.len(), ..row(0, position, token) }
        });
        logits = step(stages, &rows.collect::<Vec<_>>());
    }

    logits
}

/// Returns the logits of all positions, computed in batches with changing other sequences.
pub(crate) fn in_mixed_batches(stages: &mut [impl Compute], tokens: &[u32], vocab_size: usize) -> Vec<f32> {
    let mut logits = Vec::new();
    let mut lengths = [0; SEQUENCES as usize];
    for (position, &token) in tokens.iter().enumerate() {
        let mut rows = vec![row(0, position, token)];
        for sequence in 1..=(position as u32 % SEQUENCES).min(SEQUENCES - 1) {
            let length = &mut lengths[sequence as usize];
            // Sequence 5 has three rows per batch, and half of all rows need no logits.
            for _ in 0..if sequence == 5 { 3 } else { 1 } {
                let mut other = row(sequence, *length % 200, (token + sequence * 31) % 200);
                other.logits = sequence % 2 == 0;
                rows.push(other);
                *length += 1;
            }
        }

        let middle = rows.len() / 2;
        rows.swap(0, middle);
        let before = rows[..middle].iter().filter(|row| row.logits).count();
        let all = step(stages, &rows);
        logits.extend(&all[before * vocab_size..(before + 1) * vocab_size]);
    }

    logits
}

/// Returns the bits of floats, with one value for all NaNs.
pub(crate) fn bits(values: &[f32]) -> Vec<u32> {
    values.iter().map(|value| if value.is_nan() { f32::NAN.to_bits() } else { value.to_bits() }).collect()
}

/// Returns `count` tokens below 200.
pub(crate) fn tokens(count: usize) -> Vec<u32> {
    (0..count as u32).map(|index| (index * index * 7 + index * 37 + 11) % 200).collect()
}
