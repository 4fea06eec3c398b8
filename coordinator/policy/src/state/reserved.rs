//! Reserved enum variants in the stored formats: placeholders for region health, which no release ever wrote.
//!
//! bincode numbers the variants of an enum. What follows a removed variant therefore keeps its position only if something stays
//! in its place.

use serde::{Deserialize, Serialize};

/// The payload of a removed variant. It has no value, so bytes that name the variant are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reserved {}
