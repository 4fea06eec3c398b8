//! Disaggregated prefill: the transfer of a prompt's KV cache from a prefill replica to a decode replica.
//!
//! ```text
//! producer  computes a prompt for another replica, and issues its ticket
//! peer      asks a prefill replica for a ticket
//! handoff   gives that ticket to this node's engine, or does without it
//! lease     keeps a late transfer from reaching any answer
//! ```
//!
//! vLLM answers with wrong tokens if a ticket is late, reused, or meant for another prompt. So the decode replica's node gets each ticket
//! itself, for the very body that its engine gets next, and only after the request has left its queue.

mod handoff;
mod lease;
mod peer;
mod producer;

pub(super) use handoff::{EngineInput, Handoff};
