//! The wire format of batches between pipeline parallel stages.

use bytes::Bytes;
use helixflow_engine::LayerBatch;
use helixflow_engine::compute::{Batch, BatchRow, PageId};
use helixflow_model::TokenId;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::{self, PageTable};
use tonic::Status;

/// Returns the message for a batch with these activations.
pub(crate) fn encode(batch: &Batch<'_>, hidden: &[f32]) -> v1::LayerBatch {
    let table = |table: &&[PageId]| PageTable { pages: table.iter().map(|page| page.0).collect() };
    v1::LayerBatch {
        positions: batch.rows.iter().map(|row| row.position).collect(),
        tables: batch.rows.iter().map(|row| row.table).collect(),
        logits: batch.rows.iter().map(|row| row.logits).collect(),
        page_tables: batch.tables.iter().map(table).collect(),
        activations: encode_floats(hidden),
        ..v1::LayerBatch::default()
    }
}

/// Reads a message. The engine checks positions, tables and pages.
pub(crate) fn decode(message: &v1::LayerBatch) -> Result<LayerBatch, Status> {
    let v1::LayerBatch { positions, tables, logits, page_tables, activations, .. } = message;
    if positions.len() != tables.len() || positions.len() != logits.len() {
        return Err(invalid_argument(
            "positions",
            "positions, tables and logits must have a value for each row",
        ));
    }

    let row = |((&position, &table), &logits)| BatchRow { token: TokenId(0), position, table, logits };
    Ok(LayerBatch {
        rows: positions.iter().zip(tables).zip(logits).map(row).collect(),
        tables: page_tables.iter().map(|table| table.pages.iter().copied().map(PageId).collect()).collect(),
        hidden: decode_floats(activations),
    })
}

/// Returns floats in little-endian order.
pub(crate) fn encode_floats(floats: &[f32]) -> Bytes {
    floats.iter().flat_map(|float| float.to_le_bytes()).collect()
}

/// Reads floats in little-endian order; an incomplete last one is left out.
pub(crate) fn decode_floats(bytes: &[u8]) -> Vec<f32> {
    bytes.as_chunks::<4>().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_read_back_except_for_its_tokens() {
        let row = |position, logits| BatchRow { token: TokenId(0), position, table: 0, logits };
        let rows = [row(7, false), row(8, true)];
        let table = [PageId(3), PageId(1)];

        let hidden = [1.5, -0.0, f32::MIN_POSITIVE, 3e38];
        let message = encode(&Batch { rows: &rows, tables: &[&table] }, &hidden);
        let batch = decode(&message).expect("a valid message");
        assert_eq!(
            batch,
            LayerBatch { rows: rows.to_vec(), tables: vec![table.to_vec()], hidden: hidden.to_vec() }
        );
        assert!(decode(&v1::LayerBatch { logits: vec![true], ..message }).is_err());
    }
}
