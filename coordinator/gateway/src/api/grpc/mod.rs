//! The gRPC port.
//!
//! ```text
//! server              its connections
//! routes              finds the service of a call
//! messages            bounds the memory of its messages
//! value_count         counts the values of a message before it is decoded
//! native              the inference service of `helixflow.v1`
//! forward             passes calls from other regions on to the nodes of this one
//! health, reflection  the standard services
//! explain             rewrites the gRPC library's own errors
//! ```

pub(crate) mod batches;
pub(crate) mod explain;
pub(crate) mod forward;
pub(crate) mod health;
mod messages;
mod native;
pub(crate) mod reflection;
pub(crate) mod routes;
pub(crate) mod server;
mod value_count;
