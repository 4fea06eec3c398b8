//! Record entries: their ids and outcomes, and which of several entries with one id becomes the record.

use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry};
use ring::digest::{Context, SHA256};

/// The outcome without an error.
pub const OK: &str = "ok";
/// The outcome of a request whose client has left.
pub const CANCELLED: &str = "cancelled";
/// The outcome of what still runs, or ran when its coordinator died.
pub const UNFINISHED: &str = "unfinished";

/// The operator of a member's actions in the console. Those have files of their own.
pub const MEMBER: &str = "a member";

/// Hashes parts so that no byte can move from one to the next.
pub fn digest(parts: &[&[u8]]) -> u128 {
    let mut hash = Context::new(&SHA256);
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.finish().as_ref().first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes))
}

/// Returns the id of the record that these parts stand for.
pub fn record_id(parts: &[&[u8]]) -> String {
    format!("{:032x}", digest(parts))
}

/// Added to the progress of an entry without a tenant, so that no original replaces what an erasure has left of it.
pub(crate) const ANONYMOUS: i64 = 1 << 40;

/// Returns how far it got: success counts most, then tokens, then any end.
pub(crate) fn progress(entry: &RecordEntry) -> i64 {
    let is_ok = entry.outcome == OK;
    let is_finished = entry.outcome != UNFINISHED;
    let tokens = i64::from(entry.prompt_tokens) + i64::from(entry.generated_tokens);
    (i64::from(entry.tenant.is_empty()) * ANONYMOUS)
        | (i64::from(is_ok) << 34)
        | (tokens << 1)
        | i64::from(is_finished)
}

/// Of the entries with one id, that with the highest precedence is the record; of equal ones the first, so that no repetition rewrites it. The databases compare the same.
pub(crate) fn precedence(entry: &RecordEntry) -> (i64, i64, u64) {
    (progress(entry), entry.written_unix_ms.saturating_neg(), entry.coordinator)
}

/// Whether a reader asks for it.
pub(crate) fn matches(entry: &RecordEntry, request: &ReadRecordsRequest) -> bool {
    let times = request.since_unix_ms..request.until_unix_ms.unwrap_or(i64::MAX);
    entry.kind == request.kind
        && times.contains(&entry.began_unix_ms)
        && (request.tenant.is_empty() || request.tenant == entry.tenant)
}
