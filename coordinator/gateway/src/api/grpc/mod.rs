//! The gRPC port.
//!
//! ```text
//! server              its connections
//! routes              finds the service of a call
//! native              the inference service of `helixflow.v1`
//! forward             passes calls from other regions on to the nodes of this one
//! health, reflection  the standard services
//! explain             rewrites the gRPC library's own errors
//! ```

pub(crate) mod explain;
pub(crate) mod forward;
pub(crate) mod health;
mod native;
pub(crate) mod reflection;
pub(crate) mod routes;
pub(crate) mod server;
