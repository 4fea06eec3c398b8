//! The layers of a model that one shard runs.

use serde::{Deserialize, Serialize};

/// A contiguous range of model layers, from `first` up to but not including `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LayerRange {
    /// The first layer.
    pub first: u32,
    /// One past the last layer.
    pub end: u32,
}

impl LayerRange {
    /// Returns the number of layers.
    pub fn count(&self) -> u32 {
        self.end.saturating_sub(self.first)
    }

    /// Returns whether the ranges have a layer in common.
    pub const fn overlaps(&self, other: Self) -> bool {
        self.first < other.end && other.first < self.end
    }
}
