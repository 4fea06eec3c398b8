//! The Rust client of the service.
//!
//! Any coordinator serves any call, so a [`Client`] knows several and tries the next one when a call fails, as far as `retry.rs`
//! considers a repetition safe. A stream that has begun is not repeated but continued.

mod backup;
mod cluster;
mod compliance;
mod coordinators;
mod endpoints;
mod error;
mod identity;
mod inference;
mod members;
mod records;
mod retry;
mod session;
mod token_stream;
mod transport;

pub use compliance::Findings;
pub use endpoints::{Client, ClientOptions};
pub use error::{ClientError, InvalidKey};
pub use members::Addition;
pub use records::RecordStream;
pub use session::Session;
pub use token_stream::TokenStream;
