//! The Rust client of the service.
//!
//! Any coordinator serves any call, so a [`Client`] knows several and tries the next one when a call fails, as far as `retry.rs`
//! considers a repetition safe. A stream that has begun is not repeated but continued.
//!
//! This crate is the supported Rust API. It re-exports every type in its signatures, so a program needs no other HelixFlow crate,
//! and no tonic of a matching version. The messages are in [`v1`]; build them with `..Default::default()`, because releases add
//! fields. The other crates of the workspace are internal.

// The types that are re-exported below carry this attribute too.
#![warn(missing_docs)]

mod backup;
mod batches;
mod cluster;
mod compliance;
mod console;
mod coordinators;
mod deployments;
mod endpoints;
mod error;
mod identity;
mod inference;
mod members;
mod operations;
mod probe;
mod records;
mod retry;
mod session;
mod token_stream;
mod transport;

pub use batches::FileStream;
pub use compliance::Findings;
pub use endpoints::{Client, ClientOptions};
pub use error::{ClientError, InvalidKey};
pub use helixflow_env::Env;
pub use helixflow_env::net::{ClientTls, InvalidAddress, Tls, TlsConfig, TlsError};
pub use helixflow_model::{Identity, Role};
pub use helixflow_proto::error::Reason;
pub use helixflow_proto::v1;
pub use members::Addition;
pub use operations::LogStream;
pub use records::RecordStream;
pub use session::Session;
pub use token_stream::TokenStream;
pub use tonic::{Code, Status};
