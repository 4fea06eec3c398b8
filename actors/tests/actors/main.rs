//! Tests of a node's actors with a fake coordinator, fake GPUs and a fake shard host.
//!
//! Time is tokio's paused clock, which advances only while every task waits: pauses of minutes cost nothing.

#![cfg(test)]

mod clocks;
mod coordinator;
mod coordinators;
mod desired_state;
mod gpu;
mod gpus;
mod host;
mod ledger;
mod restart;
mod shutdown;
mod tree;
