//! Disaggregated prefill: the transfer of a prompt's KV cache from a prefill replica (`producer`) to a decode replica (`consumer`).
//!
//! vLLM answers with wrong tokens if a ticket is late, reused, or meant for another prompt. So the decode replica's node gets each ticket
//! itself, for the very body that its engine gets next, and only after the request has left its queue.

mod connect;
mod consumer;
mod lease;
mod peer;
mod producer;
