//! The engine's logits at every position of a given sequence.

use anyhow::{Context, Result};
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::{
    Batch, BatchRow, Compute, Hyperparameters, Input, Output, PAGE_POSITIONS, PageId,
};
use helixflow_engine::tensors::TensorSource;
use helixflow_model::TokenId;

use crate::rows::Rows;

/// Returns the next token's logits at each position of `tokens`, `positions × vocabulary`. The sequence is prefilled in
/// chunks of as many rows as `options` allows logits for.
///
/// # Errors
/// When the model cannot be loaded, or the sequence exceeds its context.
pub fn logits(source: &dyn TensorSource, options: &CpuOptions, tokens: &[TokenId]) -> Result<Rows> {
    let layers = Hyperparameters::read(source)?.all_layers();
    let mut model = CpuModel::load(source, layers, options, &mut |_, _| {})?;
    let pages = u32::try_from(tokens.len().div_ceil(PAGE_POSITIONS)).context("the sequence is too long")?;
    let table: Vec<PageId> = (0..pages).map(PageId).collect();

    let rows: Vec<BatchRow> = tokens
        .iter()
        .zip(0..)
        .map(|(&token, position)| BatchRow { token, position, table: 0, logits: true })
        .collect();

    let mut output = Output::default();
    let mut logits = Vec::new();
    for chunk in rows.chunks(options.logit_rows.min(options.max_batched_tokens)) {
        model.forward(&Batch { rows: chunk, tables: &[&table] }, Input::Tokens, &mut output)?;
        logits.extend_from_slice(&output.logits);
    }

    Ok(Rows::new(model.shape().vocab_size, logits))
}
