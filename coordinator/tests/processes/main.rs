//! Tests of coordinators as real processes: killed, restarted, and on a machine whose cores are all busy.
#![expect(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test stops at the first failure, and prints what it measured"
)]

mod clients;
mod coordinators;
mod history;
mod kill;
mod restart;
mod steady;
mod tally;
