//! The layout of a batch for the GPU kernels. Pure.

use std::collections::BTreeMap;

use crate::compute::rotation::Rotation;
use crate::compute::{Batch, BatchRow, Limits, PAGE_POSITIONS, TokenDraw};

/// The inputs of a block in each kernel for matrices.
pub(super) const FEW_INPUTS: usize = 16;
pub(super) const MANY_INPUTS: usize = 64;

/// The most rows that share the loads of keys and values.
pub(super) const SPAN_ROWS: usize = 4;
/// The positions of a chain of attention.
pub(super) const CHAIN_POSITIONS: usize = 256;

/// The parts of [`StepTables`], in order. The kernels define their records.
#[derive(Clone, Copy)]
pub(super) enum Table {
    /// First, since it must be aligned to eight bytes.
    Draws,
    RowCount,
    SelectionCount,
    SpanCount,
    /// The rows that go through the output layer.
    Selection,
    Rows,
    Spans,
    Pages,
}

impl Table {
    /// Its first word.
    pub(super) fn start(self, Limits { max_batched_tokens: rows, logit_rows, .. }: Limits) -> usize {
        [4 * logit_rows, 1, 1, 1, logit_rows, 3 * rows, 2 * rows].iter().take(self as usize).sum()
    }
}

/// The grids of a step: each count is 0 or rounded up to a power of two.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct StepSize {
    pub(super) rows: usize,
    pub(super) selected: usize,
    pub(super) spans: usize,
    pub(super) span_rows: usize,
    pub(super) chains: usize,
}

/// All tables of a step, for one copy.
pub(super) struct StepTables {
    pub(super) words: Vec<u32>,
    pub(super) size: StepSize,
}

impl StepTables {
    /// Takes a validated batch.
    pub(super) fn new(
        batch: &Batch<'_>,
        selection: &[usize],
        draws: &[Option<TokenDraw>],
        limits: Limits,
    ) -> Self {
        let (pages, first_pages) = pages(batch);
        let spans = spans(batch.rows);
        let mut words = Vec::new();
        let mut put = |table: Table, content: &mut dyn Iterator<Item = u32>| {
            words.resize(table.start(limits), 0);
            words.extend(content);
        };

        put(Table::Draws, &mut draws.iter().flat_map(|draw| draw_words(draw.unwrap_or_default())));
        put(
            Table::RowCount,
            &mut [batch.rows.len(), selection.len(), spans.len()].into_iter().map(|count| count as u32),
        );

        put(Table::Selection, &mut selection.iter().map(|row| *row as u32));
        put(
            Table::Rows,
            &mut batch.rows.iter().flat_map(|row| [row.token.0, row.position, first_pages[&row.table]]),
        );
        put(Table::Spans, &mut spans.iter().flatten().copied());
        put(Table::Pages, &mut pages.into_iter());

        let rounded = |count: usize| if count == 0 { 0 } else { count.next_power_of_two() };
        let last = batch.rows.iter().map(|row| row.position as usize).max().unwrap_or(0);
        let size = StepSize {
            rows: rounded(batch.rows.len()),
            selected: rounded(selection.len()),
            spans: rounded(spans.len()),
            span_rows: if spans.len() == batch.rows.len() { 1 } else { SPAN_ROWS },
            chains: rounded(last / CHAIN_POSITIONS + 1),
        };
        Self { words, size }
    }
}

fn draw_words(TokenDraw { uniform, temperature, min_p }: TokenDraw) -> [u32; 4] {
    let [first, second] = bytemuck::cast(uniform);
    [first, second, temperature.to_bits(), min_p.to_bits()]
}

/// Returns the pages that the rows use, and where those of each sequence begin.
fn pages(batch: &Batch<'_>) -> (Vec<u32>, BTreeMap<u32, u32>) {
    let mut pages = Vec::new();
    let mut last_positions = BTreeMap::new();
    for row in batch.rows {
        let last = last_positions.entry(row.table).or_default();
        *last = row.position.max(*last);
    }

    let append = |(table, last): (u32, u32)| {
        let first = pages.len() as u32;
        pages.extend(
            batch.tables[table as usize][..=last as usize / PAGE_POSITIONS].iter().map(|page| page.0),
        );
        (table, first)
    };
    let first_pages = last_positions.into_iter().map(append).collect();
    (pages, first_pages)
}

/// Returns the first row and the number of rows of each span.
fn spans(rows: &[BatchRow]) -> Vec<[u32; 2]> {
    let runs = rows.chunk_by(|row, next| row.table == next.table && row.position + 1 == next.position);
    let lengths = runs.flat_map(|run| run.chunks(SPAN_ROWS)).map(|span| span.len() as u32);
    lengths.scan(0, |first, length| Some([std::mem::replace(first, *first + length), length])).collect()
}

/// Returns cosine and sine for each row and pair. The host computes them, so that they are the CPU's.
pub(super) fn angles(batch: &Batch<'_>, rotation: &Rotation) -> Vec<[f32; 2]> {
    let mut angles = vec![[0.0; 2]; batch.rows.len() * rotation.pairs()];
    for (row, angles) in batch.rows.iter().zip(angles.chunks_exact_mut(rotation.pairs().max(1))) {
        rotation.rotations(row.position, angles);
    }
    angles
}
