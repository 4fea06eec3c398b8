//! Distinguishes transport errors from errors returned by the service: tonic reports both as a status.

use std::error::Error;

use tonic::{Code, Status, TimeoutExpired};

/// Whether the connection broke before the answer was complete. The call may have taken effect or not.
///
/// A status that the server sent has no source. A passed deadline has one, but is no fault of the connection.
pub(crate) fn is_connection_error(status: &Status) -> bool {
    let first = status.source();
    let mut causes = std::iter::successors(first, |cause: &&(dyn Error + 'static)| (*cause).source());
    first.is_some() && !causes.any(|cause| cause.is::<TimeoutExpired>())
}

/// Whether the connection broke because the server does not speak gRPC.
pub(crate) fn is_protocol_error(status: &Status) -> bool {
    status.code() == Code::Internal && is_connection_error(status)
}
