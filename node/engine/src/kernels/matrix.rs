//! The packed format of weight matrices: sixteen rows together, converted when the model is loaded.
//!
//! ```text
//! packed matrix   group 0 (rows 0..16) | group 1 (rows 16..32) | …          rows padded with zeros to sixteen
//! group           block 0 | block 1 | …                                     32 or 256 columns each, as the type has it
//! block           scales of the 16 rows | their minimums | quads            see the files of `format`
//! quad            row 0: 4 columns | row 1: the same 4 columns | … row 15   64 bytes, one column a byte
//! ```
//!
//! One load brings the same four columns of sixteen rows; they are multiplied by four activations in every lane, and
//! no sum ever crosses lanes. The size is that of the file but for padding.

use std::ops::Range;

use super::LANES;
use super::format::{Format, with_format};
use crate::gguf::TensorType;

/// The position of a packed matrix in the weights' memory, and its dimensions.
#[derive(Clone, Debug)]
pub(crate) struct PackedMatrix {
    pub(crate) kind: TensorType,
    pub(crate) rows: usize,
    pub(crate) columns: usize,
    pub(crate) range: Range<usize>,
}

/// Bytes of a packed matrix. `columns` is a whole number of the type's blocks.
pub(crate) fn packed_bytes(kind: TensorType, rows: usize, columns: usize) -> Option<usize> {
    let group = with_format!(kind, F => (columns / F::COLUMNS).checked_mul(F::BYTES))?;
    group.checked_mul(rows.div_ceil(LANES))
}

/// Converts a vector of the file to floats. `raw` is a whole number of the type's blocks.
pub(crate) fn floats(kind: TensorType, raw: &[u8], length: usize) -> Vec<f32> {
    let range = 0..packed_bytes(kind, 1, length).unwrap_or(0);
    let mut packed = vec![0; range.end];
    let row = PackedMatrix { kind, rows: 1, columns: length, range };
    row.pack(raw, &mut packed);
    let mut floats = vec![0.0; length];
    row.row_part(&packed, 0, 0..length, &mut floats);
    floats
}

impl PackedMatrix {
    /// Groups of sixteen rows, the last one padded.
    pub(crate) fn groups(&self) -> usize {
        self.rows.div_ceil(LANES)
    }

    /// Returns the matrix of some rows, which begin with a group.
    pub(crate) fn part(&self, first: usize, rows: usize) -> Self {
        let group_bytes = self.range.len() / self.groups();
        let start = self.range.start + first / LANES * group_bytes;
        Self { rows, range: start..start + rows.div_ceil(LANES) * group_bytes, ..*self }
    }

    /// Packs a matrix from the file into `out`, which has [`packed_bytes`] zeroed bytes.
    pub(crate) fn pack(&self, raw: &[u8], out: &mut [u8]) {
        let raw_row = self.kind.row_bytes(self.columns).unwrap_or(0);
        with_format!(self.kind, F => pack::<F>(raw, raw_row, self.rows, self.columns / F::COLUMNS, out));
    }

    /// Converts some columns of row `row` to floats. `weights` is the memory of the matrix.
    pub(crate) fn row_part(&self, weights: &[u8], row: usize, columns: Range<usize>, out: &mut [f32]) {
        let packed = &weights[self.range.clone()];
        with_format!(self.kind, F => unpack::<F>(packed, self.columns, row, columns, out));
    }
}

fn pack<F: Format>(raw: &[u8], raw_row: usize, rows: usize, blocks: usize, out: &mut [u8]) {
    let groups = out.chunks_exact_mut((blocks * F::BYTES).max(1));
    for (raw_rows, group) in raw.chunks((raw_row * LANES).max(1)).zip(groups) {
        for (row, raw_row) in raw_rows.chunks_exact(raw_row).enumerate().take(rows) {
            let raw_blocks = raw_row.chunks_exact(raw_row.len() / blocks);
            for (raw, packed) in raw_blocks.zip(group.chunks_exact_mut(F::BYTES)) {
                F::pack(raw, row, packed);
            }
        }
    }
}

fn unpack<F: Format>(packed: &[u8], width: usize, row: usize, columns: Range<usize>, out: &mut [f32]) {
    let group_bytes = width / F::COLUMNS * F::BYTES;
    let group = &packed[row / LANES * group_bytes..(row / LANES + 1) * group_bytes];
    for (column, value) in columns.zip(out) {
        let block = &group[column / F::COLUMNS * F::BYTES..][..F::BYTES];
        *value = F::weight(block, row % LANES, column % F::COLUMNS);
    }
}
