//! The output of commands.
//!
//! - `terminal` prints text and tables, and `progress` draws progress bars.
//! - `time` parses and formats times.
//! - `revocation` describes what has ended with a person.
//! - `exit_code` has the exit codes.

pub(crate) mod exit_code;
pub(crate) mod gpu_cell;
pub(crate) mod problems;
pub(crate) mod progress;
pub(crate) mod revocation;
pub(crate) mod terminal;
pub(crate) mod time;
