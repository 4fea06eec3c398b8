//! CPU and memory pressure on the machine. Threads of the harness generate the pressure, so it ends with the harness.

use std::hint::{black_box, spin_loop};
use std::io;
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use parking_lot::Mutex;
use procfs::{Current, Meminfo};
use rustix::time::{ClockId, clock_gettime};

use crate::experiment::FaultKind;

/// The threads end once this is dropped.
#[derive(Debug)]
pub(super) struct Pressure(Arc<()>);

impl Pressure {
    /// Each thread adds its CPU time to `spent` when it ends.
    pub(super) fn start(kind: FaultKind, spent: &Arc<Mutex<Duration>>) -> io::Result<Self> {
        let (threads, mib) = match kind {
            FaultKind::CpuPressure { threads } => (threads, 0),
            FaultKind::MemoryPressure { mib } => (1, mib),
            _ => (0, 0),
        };

        let pressure = Self(Arc::new(()));
        for _ in 0..threads {
            let lasts = Arc::downgrade(&pressure.0);
            let spent = Arc::clone(spent);
            Builder::new().name("pressure".to_owned()).spawn(move || {
                let mut memory = vec![0_u8; (mib as usize) << 20];
                while lasts.strong_count() > 0 {
                    // Pages that are written again and again are not swapped out.
                    black_box(&mut memory).fill(1);
                    spin_loop();
                }

                *spent.lock() +=
                    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
            })?;
        }

        Ok(pressure)
    }
}

/// The memory that the machine can give without killing a process.
pub(super) fn available_mib() -> Option<u64> {
    Some(Meminfo::current().ok()?.mem_available? >> 20)
}
