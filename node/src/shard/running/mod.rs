//! A loaded shard.

pub(super) mod engine_shard;
pub(super) mod generate;
mod health_check;
pub(super) mod node_shard;
mod requests;
mod used_prefixes;
