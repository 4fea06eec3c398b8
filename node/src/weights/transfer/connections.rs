//! The number of connections of a model's download, which adapts to the speed of the link.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Bounds of the ranges of one model that are under way or wait to be written.
const MIN_CONNECTIONS: usize = 4;
pub(crate) const MAX_CONNECTIONS: usize = 32;
/// Connections are added while ranges arrive within this time. On a slow link, more would only delay the first progress.
const FAST_RANGE: Duration = Duration::from_secs(5);

/// The connections of one model's download.
pub(crate) struct Connections {
    pub(crate) free: Semaphore,
    count: Mutex<usize>,
}

impl Default for Connections {
    fn default() -> Self {
        Self { free: Semaphore::new(MIN_CONNECTIONS), count: Mutex::new(MIN_CONNECTIONS) }
    }
}

impl Connections {
    /// Frees the connection of a range that has taken this time.
    pub(crate) fn release(&self, permit: SemaphorePermit<'_>, time: Duration) {
        let mut count = self.count.lock();
        if time <= FAST_RANGE {
            let more = (MAX_CONNECTIONS - *count).min(2);
            *count += more;
            self.free.add_permits(more);
        } else if *count > MIN_CONNECTIONS {
            *count -= 1;
            permit.forget();
        }
    }
}
