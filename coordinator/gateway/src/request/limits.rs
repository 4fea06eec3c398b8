//! The size limits of requests.

use super::error::RequestError;

/// The largest message to and from a node: a chat with its images, or an audio file.
pub(crate) const MAX_MESSAGE: usize = 32 << 20;
/// The largest request with images or audio: what the gateway adds to a request must still fit into a message.
pub(crate) const MAX_MEDIA_REQUEST: usize = MAX_MESSAGE - ADDED_BYTES;
/// The largest request without images or audio.
pub(crate) const MAX_REQUEST: usize = (8 << 20) - ADDED_BYTES;
const ADDED_BYTES: usize = 64 << 10;

/// The values that a request of any size may have. A long conversation of a coding agent has a few ten thousand.
const BASE_VALUES: usize = 1 << 16;
/// The bytes of a request that allow one further value.
const BYTES_PER_VALUE: usize = 64;
/// The memory of a parsed value besides its text, with the spare capacity of its list or object.
const VALUE_BYTES: usize = 400;

/// Returns the most JSON values, or protobuf strings and messages, in a request of this size. Token ids do not count.
pub(crate) fn max_values(bytes: usize) -> usize {
    BASE_VALUES + bytes.min(MAX_REQUEST) / BYTES_PER_VALUE
}

/// Estimates the memory of a parsed request.
pub(crate) const fn parsed_bytes(bytes: usize, values: usize) -> usize {
    bytes + values * VALUE_BYTES
}

/// Refuses a request that would take far more memory when parsed than its size.
pub(crate) fn check_values(values: usize, bytes: usize) -> Result<(), RequestError> {
    let limit = max_values(bytes);
    if values <= limit {
        return Ok(());
    }

    let text = format!(
        "the request is too large: it has {values} values, and at most {limit} are allowed at its size; send fewer items"
    );
    Err(RequestError::invalid("", text))
}

/// Refuses a field of more than `limit` bytes.
pub(crate) fn check_length(field: &str, bytes: usize, limit: usize) -> Result<(), RequestError> {
    if bytes <= limit {
        return Ok(());
    }
    Err(RequestError::invalid(field, format!("{field} is too long: use at most {limit} bytes")))
}
