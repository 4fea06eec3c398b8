//! The releases whose processes can be in one cluster with this one.
//!
//! The handshake cannot tell them apart: all releases up to 0.1.3 send the same version. So each caller of [`outdated`] names its
//! own evidence.

use std::fmt::Display;

use tonic::Status;

use crate::error::{Reason, status};

/// The oldest release from which a cluster is upgraded while it serves.
pub const PREVIOUS_RELEASE: &str = "0.1.3";

/// Returns the message that refuses a process of an older release.
pub fn outdated(process: impl Display) -> String {
    format!(
        "{process} runs a release before {PREVIOUS_RELEASE}, which cannot work with {current}: upgrade the cluster to \
         {PREVIOUS_RELEASE} first, or stop all its processes and start them with {current}",
        current = env!("CARGO_PKG_VERSION")
    )
}

/// Refuses the call of a process of an older release, and logs that, since the process may not show the error.
pub fn refuse_outdated(process: impl Display) -> Status {
    let message = outdated(process);
    tracing::warn!(error = message, "call refused");
    status(Reason::ProtocolMismatch, message)
}
