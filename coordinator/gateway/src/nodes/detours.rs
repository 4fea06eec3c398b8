//! Remembers whether the calls to a node go through another gateway, so that `status` can name the broken link.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Without requests, nothing shows that the link has been repaired. So a detour is forgotten after this time.
const MEMORY: Duration = Duration::from_mins(5);

/// The last call to a node that took a detour, unless a direct one has followed it.
#[derive(Debug, Default)]
pub(crate) struct Detours {
    /// Apart from the time, so that a direct call takes no lock.
    is_in_use: AtomicBool,
    last: Mutex<Option<Instant>>,
}

impl Detours {
    pub(crate) fn record_detour(&self) {
        *self.last.lock() = Some(Instant::now());
        self.is_in_use.store(true, Relaxed);
    }

    pub(crate) fn record_direct_call(&self) {
        if self.is_in_use.load(Relaxed) {
            self.is_in_use.store(false, Relaxed);
        }
    }

    pub(crate) fn are_needed(&self) -> bool {
        self.is_in_use.load(Relaxed) && self.last.lock().is_some_and(|last| last.elapsed() < MEMORY)
    }
}
