//! The APIs. Each converts its requests for the request core, and the answers back.
//!
//! ```text
//! grpc            the gRPC port, with the native service
//! open_inference  the Open Inference Protocol on that port
//! http            OpenAI's and Anthropic's interfaces, and the web page
//! operations      the routes of all three that do work
//! answer          the messages of a stream as one answer
//! ```

mod answer;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod open_inference;
pub(crate) mod operations;
