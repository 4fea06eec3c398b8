//! Tests of a whole node in one process: a fake coordinator places a small model on it, and gateways send requests.
//!
//! Network and disk are simulated; the model's file, the engine and its threads are real.

#![cfg(test)]

mod chats;
mod continuation;
mod coordinator;
mod describe;
mod fetch;
mod gpus;
mod refusals;
mod running;
mod schemas;
mod streams;
mod test_node;
mod weights;

use helixflow_gguf_reference::byte_model as model;
