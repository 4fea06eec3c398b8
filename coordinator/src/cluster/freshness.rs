//! Protobuf conversion of read consistency levels.

use std::time::Duration;

use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1;
use helixflow_raft::{Consistency, ReadResult};
use tonic::Status;

/// Reads the consistency that a request asks for; `default` when it names none.
pub(super) fn consistency(wire: i32, default: Consistency) -> Result<Consistency, Status> {
    match v1::Consistency::try_from(wire) {
        Ok(v1::Consistency::Unspecified) => Ok(default),
        Ok(v1::Consistency::Confirmed) => Ok(Consistency::Confirmed),
        Ok(v1::Consistency::Stale) => Ok(Consistency::Stale),
        Err(_) => Err(invalid_argument(
            "consistency",
            format!("consistency: {wire}; give 1 (confirmed) or 2 (stale)"),
        )),
    }
}

/// Returns how fresh a reading is.
pub(super) fn freshness(reading: &ReadResult) -> v1::Freshness {
    let consistency = match reading.consistency {
        Consistency::Confirmed => v1::Consistency::Confirmed,
        Consistency::Stale => v1::Consistency::Stale,
    };
    v1::Freshness {
        consistency: consistency.into(),
        age_ms: reading.age.map(millis),
        applied_index: reading.applied,
    }
}

/// Returns whole milliseconds.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
