//! Distinguishes transport errors from errors returned by the service: tonic reports both as a status.

use std::error::Error;

use tonic::{Code, Status, TimeoutExpired};

/// Whether the connection broke before the answer was complete. The call may have taken effect or not.
///
/// A passed deadline is no fault of the connection.
pub(crate) fn is_connection_error(status: &Status) -> bool {
    let has_expired = causes(status).any(|cause| cause.is::<TimeoutExpired>());

    is_from_transport(status) && !has_expired
}

/// Whether a status stands for the lack of an answer, after a broken connection or a passed deadline. A status that the server
/// sent has no source.
pub(crate) fn is_from_transport(status: &Status) -> bool {
    status.source().is_some()
}

/// Whether the connection ended before the server took the call, which then cannot have taken effect.
pub(crate) fn is_unprocessed(status: &Status) -> bool {
    // hyper cancels only a request that it has not begun to send.
    let is_unsent = causes(status).filter_map(<dyn Error>::downcast_ref).any(hyper::Error::is_canceled);

    // A server's GOAWAY names the last stream that it processes, and h2 reports it only to the streams after that one.
    let is_turned_away = causes(status)
        .filter_map(<dyn Error>::downcast_ref::<h2::Error>)
        .any(|error| error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR));

    is_unsent || is_turned_away
}

/// Whether the connection broke because the server does not speak gRPC.
pub(crate) fn is_protocol_error(status: &Status) -> bool {
    status.code() == Code::Internal && is_connection_error(status)
}

/// Returns the errors behind a status, the outermost first.
pub(crate) fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |cause: &&(dyn Error + 'static)| (*cause).source())
}
