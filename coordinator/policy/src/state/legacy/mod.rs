//! The positional formats of feature levels 1 to 4, in which a field or variant is known only by its position.
//!
//! They are always read, and written while a coordinator below [`NAMED_FIELDS`](super::NAMED_FIELDS) is a member. Every type
//! has a frozen copy here, so a change of the type cannot change the bytes. The conversions name all fields and variants, and
//! stop compiling when one is added: list a new field under `newer`, and map a new variant to `None`. Never change the rest.

mod commands;
mod frozen;
mod pools;
mod records;

pub use commands::{LegacyCommand, LegacyOutcome};
pub(super) use frozen::Frozen;
pub use records::{LegacyStateV3, LegacyStateV4};
