//! The gateway's view of the nodes, and its connections to them.
//!
//! ```text
//! telemetry           the latest report of each node
//! table               builds the routing table from state and reports
//! own_requests        how many requests were at each replica when it reported
//! prefixes            where prompts are cached
//! snapshot            the current table, channels to nodes, requests in flight
//! catch_up            brings the snapshot up to date before a model is called unknown
//! channels, upstream  calls to nodes, and the connections that they go over
//! detours             whether the calls to a node go through another gateway
//! replies             reads the messages of such a call
//! refusal             a node's errors, and which of them another replica may avoid
//! explanations        asks the other coordinators about a request
//! circuit_breaker     avoids nodes that did not respond recently
//! silence_timer       the idle timeout of a stream from a node
//! when_woken          keeps timers out of the way of tokens
//! ```

pub(crate) mod catch_up;
pub(crate) mod channels;
pub(crate) mod circuit_breaker;
pub(crate) mod coordinators;
mod detours;
pub(crate) mod explanations;
mod own_requests;
pub(crate) mod prefixes;
pub(crate) mod refusal;
pub(crate) mod replies;
pub(crate) mod silence_timer;
pub(crate) mod snapshot;
pub(crate) mod table;
pub mod telemetry;
pub(crate) mod upstream;
pub(crate) mod when_woken;
