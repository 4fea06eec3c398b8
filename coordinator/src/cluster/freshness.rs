//! Read consistency: its Protobuf conversion, and confirmed reads for the gateway.

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Randomness;
use helixflow_gateway::ConfirmState;
use helixflow_model::RequestId;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1;
use helixflow_raft::{Consistency, Handle, READ_DEADLINE, ReadResult};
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

/// Returns the gateway's confirmed read. A coordinator that has long been cut off answers at once.
pub(crate) fn confirm_state(raft: Handle, random: Arc<dyn Randomness>) -> ConfirmState {
    Arc::new(move || {
        let raft = raft.clone();
        let context = CallContext::new(RequestId::from_random(random.next_u64()));
        Box::pin(async move {
            if raft.status().quorum_age.is_some_and(|age| age > READ_DEADLINE) {
                return None;
            }
            Some(raft.read(Consistency::Confirmed, context).await.ok()?.state.epoch())
        })
    })
}

/// Returns whole milliseconds.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
