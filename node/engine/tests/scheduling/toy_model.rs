//! A toy model with one layer whose only state is in its pages.

use std::collections::VecDeque;

use helixflow_base::{LayerRange, TokenId};
use helixflow_engine::compute::{
    Batch, BatchRow, Compute, ComputeError, Input, Limits, Output, PAGE_POSITIONS, PageId, Shape, TokenDraw,
};

pub(crate) const VOCABULARY: usize = 40;
pub(crate) const CONTEXT: usize = 512;
/// A sequence that ends with this token has NaN logits.
pub(crate) const NAN_TOKEN: TokenId = TokenId(39);
/// The model panics at this token.
pub(crate) const PANIC_TOKEN: TokenId = TokenId(38);
/// The model returns an error at this token.
pub(crate) const ERROR_TOKEN: TokenId = TokenId(37);

/// One position in a page, with a hash of the whole sequence up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    position: u32,
    chain: u64,
}

/// SplitMix64's finalizer: every bit of the input moves every bit of the output.
fn mix(value: u64) -> u64 {
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

/// Returns the hash of the tokens up to and including `token` at `position`.
fn link(before: u64, token: TokenId, position: u32) -> u64 {
    mix(before ^ mix(u64::from(position) << 32 | u64::from(token.0)))
}

fn logits(chain: u64, last: TokenId) -> impl Iterator<Item = f32> {
    (0..VOCABULARY as u64).map(move |token| {
        if last == NAN_TOKEN {
            return f32::NAN;
        }

        // The special tokens must not be sampled.
        if token >= u64::from(ERROR_TOKEN.0) {
            return f32::NEG_INFINITY;
        }

        // Quarter steps from -4 to 4: equal logits are frequent.
        (mix(chain ^ token << 17) % 33) as f32 / 4.0 - 4.0
    })
}

/// Returns the logits after `tokens`, computed without pages.
pub(crate) fn logits_after(tokens: &[TokenId]) -> Vec<f32> {
    let chain = (0..).zip(tokens).fold(0, |chain, (position, &token)| link(chain, token, position));
    tokens.last().map_or_else(Vec::new, |&last| logits(chain, last).collect())
}

/// The toy model.
pub(crate) struct ToyModel {
    shape: Shape,
    limits: Limits,
    pages: Vec<[Option<Slot>; PAGE_POSITIONS]>,
}

impl ToyModel {
    pub(crate) fn new(limits: Limits) -> Self {
        let shape = Shape {
            layers: LayerRange { first: 0, end: 1 },
            model_layers: 1,
            hidden_size: 1,
            vocab_size: VOCABULARY,
            context: CONTEXT,
        };
        Self { shape, limits, pages: vec![[None; PAGE_POSITIONS]; limits.pages] }
    }

    pub(crate) fn holding(mut self, layers: LayerRange) -> Self {
        self.shape.layers = layers;
        self
    }

    fn slot(&mut self, table: &[PageId], position: u32) -> &mut Option<Slot> {
        let page = table[position as usize / PAGE_POSITIONS];
        &mut self.pages[page.0 as usize][position as usize % PAGE_POSITIONS]
    }

    /// Returns the hash of all positions before `end`. Checks that each of them was written to the
    /// page that the table names.
    fn read(&mut self, table: &[PageId], end: u32) -> u64 {
        let mut chain = 0;
        for position in 0..end {
            let slot = self.slot(table, position).expect("a position that was never written");
            assert_eq!(slot.position, position, "a page holds other positions");
            chain = slot.chain;
        }

        chain
    }

    fn run(&mut self, row: &BatchRow, table: &[PageId]) -> u64 {
        assert_ne!(row.token, PANIC_TOKEN, "the panic token was computed");
        let chain = link(self.read(table, row.position), row.token, row.position);
        *self.slot(table, row.position) = Some(Slot { position: row.position, chain });
        chain
    }
}

/// Checks that no page written in this batch is in another sequence's page table.
fn assert_no_page_is_written_by_two(batch: &Batch<'_>) {
    for row in batch.rows {
        let page = batch.tables[row.table as usize][row.position as usize / PAGE_POSITIONS];
        let sharers = batch.tables.iter().filter(|table| table.contains(&page)).count();
        assert_eq!(sharers, 1, "a page is written while another sequence reads it");
    }
}

impl Compute for ToyModel {
    fn shape(&self) -> &Shape {
        &self.shape
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn forward(&mut self, batch: &Batch<'_>, _: Input<'_>, output: &mut Output) -> Result<(), ComputeError> {
        let logit_rows = batch.rows.iter().filter(|row| row.logits).count();
        assert!(!batch.rows.is_empty(), "an empty batch");
        assert!(batch.rows.len() <= self.limits.max_batched_tokens && logit_rows <= self.limits.logit_rows);
        assert_no_page_is_written_by_two(batch);

        output.logits.clear();
        for row in batch.rows {
            if row.token == ERROR_TOKEN {
                return Err(ComputeError::Lost);
            }

            let chain = self.run(row, batch.tables[row.table as usize]);
            if row.logits {
                output.logits.extend(logits(chain, row.token));
            }
        }

        Ok(())
    }
}

/// The toy model with several batches under way, as if its layers were on several machines.
pub(crate) struct PipelinedModel {
    model: ToyModel,
    depth: usize,
    overlap_rows: usize,
    under_way: VecDeque<Output>,
}

impl PipelinedModel {
    pub(crate) fn new(limits: Limits, depth: usize) -> Self {
        Self { model: ToyModel::new(limits), depth, overlap_rows: 1, under_way: VecDeque::new() }
    }

    pub(crate) fn overlapping_from(self, overlap_rows: usize) -> Self {
        Self { overlap_rows, ..self }
    }
}

impl Compute for PipelinedModel {
    fn shape(&self) -> &Shape {
        self.model.shape()
    }

    fn limits(&self) -> Limits {
        self.model.limits()
    }

    fn forward(&mut self, _: &Batch<'_>, _: Input<'_>, _: &mut Output) -> Result<(), ComputeError> {
        panic!("the scheduler must begin and finish batches");
    }

    fn depth(&self) -> usize {
        self.depth
    }

    fn overlap_rows(&self) -> usize {
        self.overlap_rows
    }

    fn begin(
        &mut self,
        batch: &Batch<'_>,
        _: &[Option<TokenDraw>],
        _: &mut Output,
    ) -> Result<(), ComputeError> {
        assert!(self.under_way.len() < self.depth, "too many batches are under way");
        let mut output = Output::default();
        self.model.forward(batch, Input::Tokens, &mut output)?;
        self.under_way.push_back(output);
        Ok(())
    }

    fn finish(&mut self, output: &mut Output) -> Result<(), ComputeError> {
        *output = self.under_way.pop_front().expect("a batch that is under way");
        Ok(())
    }
}
