//! Reads what earlier releases have stored. Nothing here is written any more.
//!
//! Releases 0.1.0 to 0.1.2 stored commands and the state by position, so that a field or variant is known only by its place. Each of
//! those types has a frozen copy here. The conversions name all fields, and stop compiling when one is added: list it under `newer`.
//! Never change the rest.

mod commands;
mod frozen;
mod pools;
mod records;
mod rollout_checks;
mod rules;

pub use commands::LegacyCommand;
pub use records::{LegacyStateV3, LegacyStateV4};
pub(super) use rollout_checks::CheckRecords;
