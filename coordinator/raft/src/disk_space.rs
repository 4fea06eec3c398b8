//! Free disk space: when it is low, the leader refuses writes and no coordinator makes a snapshot.
//!
//! Writes accepted before still fit the log segments that are allocated already. So operators learn of a full disk
//! while they can still free space, and no process ends. Free space is measured on a thread that may block, never on
//! Raft's own.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Disk;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Space for the next segments, and for a new snapshot while the previous one still exists.
const LOW_WATER_BYTES: u64 = 64 << 20;
/// How long a measurement is used, so that not every write causes one.
const MAX_AGE: Duration = Duration::from_millis(200);

/// The free space under one folder. Clones share the last measurement.
#[derive(Clone)]
pub(crate) struct DiskSpace {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    runtime: Handle,
    last: Arc<Mutex<Measurement>>,
}

#[derive(Clone, Copy)]
struct Measurement {
    at: Instant,
    is_low: bool,
}

impl Measurement {
    /// Asks the disk, which may block. A disk that reports an error counts as not low: the next write shows its state.
    fn take(disk: &dyn Disk, folder: &Path) -> Self {
        let is_low = disk.free_space(folder).is_ok_and(|free| free < LOW_WATER_BYTES);
        Self { at: Instant::now(), is_low }
    }
}

impl DiskSpace {
    /// Measures once at once; later measurements block a thread of `runtime`.
    pub(super) fn new(disk: Arc<dyn Disk>, folder: PathBuf, runtime: Handle) -> Self {
        let last = Arc::new(Mutex::new(Measurement::take(disk.as_ref(), &folder)));
        Self { disk, folder, runtime, last }
    }

    /// Returns whether a write has to be refused. While space was not low, this answers from the last measurement and
    /// renews it in the background: the few writes accepted meanwhile fit the allocated segments. Low space is measured
    /// again before a write is refused, since an operator may have freed some.
    pub(super) async fn is_low(&self) -> bool {
        {
            let mut last = self.last.lock();
            if last.at.elapsed() < MAX_AGE {
                return last.is_low;
            }

            if !last.is_low {
                // Counts as new from here, so that only one measurement runs at a time.
                last.at = Instant::now();
                drop(self.start_measurement());
                return false;
            }
        }

        self.measure().await
    }

    /// Measures now, and returns whether space is low.
    pub(super) async fn measure(&self) -> bool {
        // A runtime that has ended measures nothing: the process is stopping.
        self.start_measurement().await.unwrap_or(false)
    }

    fn start_measurement(&self) -> tokio::task::JoinHandle<bool> {
        let Self { disk, folder, last, .. } = self.clone();
        self.runtime.spawn(async move {
            let measurement = Measurement::take(disk.as_ref(), &folder);
            *last.lock() = measurement;
            measurement.is_low
        })
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::disk::{DiskFaults, MemoryDisk};
    use tokio::time::advance;

    use super::*;

    fn fill(disk: &MemoryDisk, full: bool) {
        disk.set_faults(DiskFaults { full, ..DiskFaults::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_fills_up_is_noticed_after_the_measurement_has_aged() {
        let disk = MemoryDisk::default();
        let space = DiskSpace::new(Arc::new(disk.clone()), "/".into(), Handle::current());
        fill(&disk, true);
        assert!(!space.is_low().await);

        advance(MAX_AGE).await;
        assert!(!space.is_low().await, "this write starts the next measurement");

        tokio::task::yield_now().await;
        assert!(space.is_low().await);
    }

    #[tokio::test(start_paused = true)]
    async fn no_write_is_refused_for_an_old_measurement() {
        let disk = MemoryDisk::default();
        fill(&disk, true);

        let space = DiskSpace::new(Arc::new(disk.clone()), "/".into(), Handle::current());
        assert!(space.is_low().await);

        fill(&disk, false);
        advance(MAX_AGE).await;
        assert!(!space.is_low().await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_does_not_answer_delays_no_write() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().build().expect("a runtime that never runs");
        let space = DiskSpace::new(Arc::new(MemoryDisk::default()), "/".into(), runtime.handle().clone());
        for _ in 0..3 {
            advance(MAX_AGE).await;
            assert_eq!(futures::FutureExt::now_or_never(space.is_low()), Some(false));
        }

        runtime.shutdown_background();
    }
}
