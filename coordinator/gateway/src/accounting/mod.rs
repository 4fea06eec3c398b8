//! The measurements and records of requests.
//!
//! ```text
//! meter, usage, cost       a request's metrics, its record, and its regions and energy
//! request_log              the decisions for the latest requests
//! traffic_log              the counts of prompts from which capacity is forecast
//! ```

pub(crate) mod cost;
pub(crate) mod meter;
pub(crate) mod request_log;
pub(crate) mod traffic_log;
pub(crate) mod usage;
