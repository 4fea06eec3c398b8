//! The validated batch of one step, copied so that every thread can read it.

use std::ops::Range;

use crate::compute::{Batch, BatchRow, ComputeError, Input, Limits, PAGE_POSITIONS, PageId, Shape};

/// The rows of one step.
#[derive(Default)]
pub(super) struct Step {
    pub(super) rows: Vec<BatchRow>,
    /// The input activations, `rows × hidden_size`; empty if the range starts with layer 0.
    pub(super) hidden: Vec<f32>,
    /// The indices of all rows.
    pub(super) all_rows: Vec<usize>,
    /// The indices of the rows with logits.
    pub(super) logit_rows: Vec<usize>,
    /// Whether the input comes from the last layer, so that only the output layer remains.
    pub(super) is_output_only: bool,
    pages: Vec<PageId>,
    /// The range in `pages` of each sequence.
    tables: Vec<Range<usize>>,
}

impl Step {
    /// Takes the activations of `rows` rows after the last layer.
    pub(super) fn fill_output(&mut self, hidden: &[f32], rows: usize) {
        self.is_output_only = true;
        self.rows.clear();
        self.hidden.clear();
        self.hidden.extend_from_slice(hidden);
        self.logit_rows.clear();
        self.logit_rows.extend(0..rows);
    }

    /// Copies a batch that was validated with [`validate`].
    pub(super) fn fill(&mut self, batch: &Batch<'_>, input: Input<'_>) {
        self.is_output_only = false;
        self.rows.clear();
        self.rows.extend_from_slice(batch.rows);
        self.hidden.clear();

        if let Input::Hidden(hidden) = input {
            self.hidden.extend_from_slice(hidden);
        }

        self.all_rows.clear();
        self.all_rows.extend(0..batch.rows.len());
        self.logit_rows.clear();
        self.logit_rows.extend(logit_rows(batch));
        self.pages.clear();
        self.tables.clear();

        for table in batch.tables {
            let start = self.pages.len();
            self.pages.extend_from_slice(table);
            self.tables.push(start..self.pages.len());
        }
    }

    /// Returns the page table of a row's sequence.
    pub(super) fn table(&self, row: &BatchRow) -> &[PageId] {
        &self.pages[self.tables[row.table as usize].clone()]
    }

    /// Returns the positions that a row attends to through a window.
    pub(super) fn positions(row: &BatchRow, window: Option<usize>) -> Range<usize> {
        let end = row.position as usize + 1;
        end.saturating_sub(window.unwrap_or(end))..end
    }
}

pub(super) fn logit_rows<'a>(batch: &'a Batch<'_>) -> impl Iterator<Item = usize> + 'a {
    batch.rows.iter().enumerate().filter(|(_, row)| row.logits).map(|(index, _)| index)
}

/// Validates a batch against the model, the limits and the range of layers.
pub(super) fn validate(
    batch: &Batch<'_>,
    input: Input<'_>,
    shape: &Shape,
    limits: Limits,
) -> Result<(), ComputeError> {
    let rows = batch.rows.len();
    let logit_rows = logit_rows(batch).count();
    if rows > limits.max_batched_tokens || logit_rows > limits.logit_rows {
        return Err(ComputeError::TooLarge { rows, logit_rows, limits });
    }

    let invalid =
        |reason| Err(ComputeError::InvalidInput { first: shape.layers.first, end: shape.layers.end, reason });
    match (input, shape.layers.first) {
        (Input::Tokens, 0) => {}
        (Input::Tokens, _) => return invalid("this range takes activations, not tokens"),
        (Input::Hidden(_), 0) => return invalid("the first range takes tokens, not activations"),
        (Input::Hidden(hidden), _) if hidden.len() != rows * shape.hidden_size => {
            return invalid("the activations are not batched tokens × hidden size floats");
        }
        (Input::Hidden(_), _) => {}
    }

    for (row, content) in batch.rows.iter().enumerate() {
        if let Err(reason) = validate_row(content, batch, shape, limits) {
            return Err(ComputeError::InvalidRow { row, reason });
        }
    }

    Ok(())
}

/// Validates the input of the output layer, and returns its number of rows.
pub(super) fn validate_output(
    hidden: &[f32],
    has_output_layer: bool,
    shape: &Shape,
    limits: Limits,
) -> Result<usize, ComputeError> {
    let reason = if !has_output_layer {
        "this range was loaded without the output layer"
    } else if !hidden.len().is_multiple_of(shape.hidden_size)
        || hidden.len() / shape.hidden_size > limits.logit_rows
    {
        "the activations are not batched tokens × hidden size floats, or exceed the limit"
    } else {
        return Ok(hidden.len() / shape.hidden_size);
    };
    Err(ComputeError::InvalidInput { first: shape.layers.first, end: shape.layers.end, reason })
}

fn validate_row(
    row: &BatchRow,
    batch: &Batch<'_>,
    shape: &Shape,
    limits: Limits,
) -> Result<(), &'static str> {
    let position = row.position as usize;
    if shape.layers.first == 0 && row.token.0 as usize >= shape.vocab_size {
        return Err("its token is not in the vocabulary");
    }
    if position >= shape.context {
        return Err("its position is beyond the context");
    }

    let table = batch.tables.get(row.table as usize).ok_or("its page table does not exist")?;
    let pages = table.get(..=position / PAGE_POSITIONS).ok_or("its page table is too short")?;
    if pages.iter().any(|page| page.0 as usize >= limits.pages) {
        return Err("one of its pages does not exist");
    }

    Ok(())
}
