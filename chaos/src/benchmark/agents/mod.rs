//! Closed-loop benchmark with the conversations of coding agents: searches for the most agents that meet the latency targets.
//!
//! ```text
//! workload    conversations as sizes and pauses, and their messages
//! generator   conversations that follow the figures of real ones
//! trace       conversations from a trace in Mooncake's format
//! load        runs a number of agents and measures each request
//! report      the search, its results and their comparison
//! page        the report as HTML, with plots
//! ```

mod generator;
mod load;
mod page;
mod report;
mod trace;
mod workload;

pub use load::{AgentsError, run_agents};
pub use report::{AgentLevel, AgentOptions, AgentReport};
pub use trace::{AgentTrace, TraceError};
