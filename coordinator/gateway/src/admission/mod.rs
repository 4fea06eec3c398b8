//! The limits and queues that a request passes before it is sent to a replica.
//!
//! ```text
//! ticket         a request from its authentication until it runs, with its share of the memory
//! active         counts it until it ends, for a coordinator that stops
//! decompression  decompresses its body on another thread
//! quotas         admits it within the rate limits of its tenant
//! wake           holds it until its model has started
//! ```

pub(crate) mod active;
pub(crate) mod decompression;
pub mod quotas;
pub(crate) mod ticket;
pub(crate) mod wake;
