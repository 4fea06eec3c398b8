//! The size limits of requests.

/// The largest message to and from a node: a chat with its images, or an audio file.
pub(crate) const MAX_MESSAGE: usize = 32 << 20;
/// The largest request with images or audio: what the gateway adds to a request must still fit into a message.
pub(crate) const MAX_MEDIA_REQUEST: usize = MAX_MESSAGE - ADDED_BYTES;
/// The largest request without them.
pub(crate) const MAX_REQUEST: usize = (8 << 20) - ADDED_BYTES;
const ADDED_BYTES: usize = 64 << 10;
