//! Tests of Raft as a whole: openraft's own suite on the store, small groups on a network in memory, and the formats on disk.

mod bare;
mod decoding;
mod formats;
mod group;
mod released;
mod store;
mod upgrade;
