//! The progress within a step, for health checks: a step of a large model can take minutes on a CPU.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the layers that a model has computed. Its clones share the count.
#[derive(Clone, Debug, Default)]
pub struct LayerCounter(Arc<AtomicU64>);

impl LayerCounter {
    /// Returns the layers computed since the model was loaded.
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
