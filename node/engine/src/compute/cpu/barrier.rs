//! A barrier for a few threads that synchronize hundreds of times per token: it spins for a limited time, then sleeps.
//!
//! A phase of a layer takes microseconds, so waking a sleeping thread each time would cost more than the work. But a
//! thread that spins for long may block the core of the thread it waits for, and an idle engine must use no CPU.

use std::hint::spin_loop;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex};

/// Maximum spins before sleeping: 20 to 200 µs, depending on the CPU's pause instruction. Longer than a phase of a layer
/// and than sampling a token, and too short for people to notice.
const MAX_SPINS: u32 = 4000;

/// A thread of the team has failed, so the team cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TeamFailed;

/// A counter on its own cache line, to avoid false sharing.
#[repr(align(64))]
struct PaddedCounter(AtomicUsize);

/// A reusable barrier for the threads of a team.
pub(super) struct Barrier {
    parties: usize,
    arrived: PaddedCounter,
    generation: PaddedCounter,
    sleepers: PaddedCounter,
    failed: AtomicBool,
    sleep: Mutex<()>,
    wake: Condvar,
}

impl Barrier {
    pub(super) fn new(parties: usize) -> Self {
        let counter = || PaddedCounter(AtomicUsize::new(0));
        Self {
            parties,
            arrived: counter(),
            generation: counter(),
            sleepers: counter(),
            failed: AtomicBool::new(false),
            sleep: Mutex::new(()),
            wake: Condvar::new(),
        }
    }

    /// Waits until all threads have called this. Writes before the barrier are visible to all threads after it.
    pub(super) fn wait(&self) -> Result<(), TeamFailed> {
        let generation = self.generation.0.load(Ordering::SeqCst);
        let last = self.arrived.0.fetch_add(1, Ordering::SeqCst) + 1 == self.parties;
        if last {
            self.arrived.0.store(0, Ordering::SeqCst);
            self.generation.0.store(generation.wrapping_add(1), Ordering::SeqCst);
            if self.sleepers.0.load(Ordering::SeqCst) > 0 {
                self.wake_all();
            }
        } else {
            self.wait_for_others(generation);
        }

        if self.failed.load(Ordering::SeqCst) { Err(TeamFailed) } else { Ok(()) }
    }

    /// Makes all current and future waits return [`TeamFailed`].
    pub(super) fn fail(&self) {
        self.failed.store(true, Ordering::SeqCst);
        self.wake_all();
    }

    fn is_released(&self, generation: usize) -> bool {
        self.generation.0.load(Ordering::SeqCst) != generation || self.failed.load(Ordering::Relaxed)
    }

    fn wait_for_others(&self, generation: usize) {
        for _ in 0..MAX_SPINS {
            if self.is_released(generation) {
                return;
            }
            spin_loop();
        }

        let mut sleep = self.sleep.lock();
        self.sleepers.0.fetch_add(1, Ordering::SeqCst);
        while !self.is_released(generation) {
            self.wake.wait(&mut sleep);
        }

        self.sleepers.0.fetch_sub(1, Ordering::SeqCst);
    }

    /// The lock ensures that a thread either sees the change before it sleeps, or is woken.
    fn wake_all(&self) {
        drop(self.sleep.lock());
        self.wake.notify_all();
    }
}
