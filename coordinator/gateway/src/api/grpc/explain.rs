//! Rewrites the gRPC library's own errors to include a reason, the field and the next step.

use helixflow_proto::error::{Reason, invalid_argument, status};
use tonic::{Code, Status};

/// The prefixes of the library's error texts.
const UNDECODABLE: &str = "failed to decode Protobuf message: ";
const TOO_LARGE: &str = "Error, decoded message length too large: ";

/// Translates a response that is an error of the library.
pub(crate) fn explain_reply<B: Default>(reply: http::Response<B>) -> http::Response<B> {
    match Status::from_header_map(reply.headers()).as_ref().and_then(explain) {
        Some(status) => status.into_http(),
        None => reply,
    }
}

/// Translates an error of the library; `None` for any other status.
pub(crate) fn explain(library: &Status) -> Option<Status> {
    match library.code() {
        // A malformed request is the caller's error, not an internal one.
        Code::Internal => {
            let problem = library.message().strip_prefix(UNDECODABLE)?;
            Some(invalid_argument(field(problem), format!("the request cannot be read: {problem}")))
        }
        Code::OutOfRange => {
            let problem = library.message().strip_prefix(TOO_LARGE)?;
            Some(too_large(problem))
        }
        Code::Unimplemented if library.message().is_empty() => {
            let message = "unknown method: server reflection, if enabled, lists the methods";
            Some(status(Reason::NotServed, message))
        }
        _ => None,
    }
}

pub(super) fn too_large(problem: &str) -> Status {
    invalid_argument("", format!("the request is too large: {problem}; send a shorter prompt"))
}

/// Returns the field that could not be decoded. The text begins with `Message.field: ` for each level, the outermost first.
fn field(problem: &str) -> &str {
    let outermost = problem.split_once(": ").and_then(|(path, _)| path.rsplit_once('.'));
    outermost.map_or("", |(_, field)| field)
}
