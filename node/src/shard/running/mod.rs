//! A loaded shard.

pub(super) mod adapter_trials;
pub(super) mod engine_shard;
pub(super) mod follower;
pub(super) mod generate;
mod health_check;
pub(super) mod node_shard;
mod requests;
mod used_prefixes;
mod warm_up;
