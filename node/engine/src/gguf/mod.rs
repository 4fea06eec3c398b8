//! Reads GGUF files: metadata and tensors.
//!
//! Reading untrusted files is safe: the reader never panics, and its allocations are limited by the size of the
//! header. Values are views into the file, so an unused vocabulary costs nothing. Files of any architecture and tensor
//! type can be opened, since attached engines run them. Big-endian files and nested arrays are not supported.

mod cursor;
mod cuts;
mod error;
mod file;
mod keys;
mod metadata;
mod split_file;
mod tensor;

pub use cuts::Cut;
pub(crate) use cuts::layer_tensor;
pub use error::GgufError;
pub use file::GgufFile;
pub(crate) use keys::Keys;
pub use metadata::Metadata;
pub use split_file::{Segment, split_file};
pub use tensor::{TensorEntry, TensorInfo, TensorType};
