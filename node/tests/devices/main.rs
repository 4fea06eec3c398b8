//! Tests of a node's GPUs, read through a driver process from an NVML stub or a fake sysfs.
//!
//! The driver process is this same test program, running one test (`driver_process.rs`). Every wait is bounded, and the
//! process ends with the test that started it. `real.rs` reads the machine's own GPUs if there are any.

#![cfg(test)]

mod amd;
mod clocks;
mod driver_process;
mod faults;
mod hangs;
mod machine;
mod mig;
mod node;
#[path = "../../../tests/src/nvml_stub.rs"]
#[expect(unreachable_pub, reason = "the file is a public module of another crate, and used here by its path")]
mod nvml_stub;
mod real;
mod sensors;
mod start;
mod stub;
