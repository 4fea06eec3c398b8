//! The responses of a shard.

pub(super) mod choice;
pub(super) mod embedding;
pub(super) mod own_requests;
pub(super) mod replica_metrics;
pub(super) mod sink;
pub(super) mod stream;
pub(super) mod stream_hold;
pub(super) mod transcription;
