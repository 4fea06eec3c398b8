//! The limits and queues that a request passes before it is sent to a replica.
//!
//! ```text
//! quotas  admits a request within the rate limits of its tenant
//! wake    holds requests until their model has started
//! ```

pub mod quotas;
pub(crate) mod wake;
