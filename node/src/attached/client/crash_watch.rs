//! Attribution of an engine's crash to a request.
//!
//! A crash ends all requests of an engine, so the first one proves nothing. The gateway marks those requests as suspects, and their next
//! engine starts them one at a time: each is *on probation* until its prefill and its first decode steps have passed. If the engine
//! crashes again, the request on probation is the cause, and the others are not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use helixflow_proto::error::EngineFault;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The events of each sequence after which a probation ends. The suspects behind it wait that long.
const PROBATION_STEPS: u32 = 8;

/// The probation of one engine process, which all its data-parallel ranks share.
pub(crate) struct CrashWatch {
    turn: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether the engine has a request on probation.
    has_probation: bool,
    /// Present from a crash until the engine answers again: whether a request was on probation.
    crash: Option<bool>,
}

impl Default for CrashWatch {
    fn default() -> Self {
        Self { turn: Arc::new(Semaphore::new(1)), state: Mutex::default() }
    }
}

/// A suspect's turn at the engine.
pub(crate) struct Turn {
    watch: Arc<CrashWatch>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.watch.state.lock().has_probation = false;
    }
}

/// A client's request that the engine has got.
pub(crate) struct Attempt {
    watch: Arc<CrashWatch>,
    /// Present while the request is on probation.
    turn: Mutex<Option<Turn>>,
    steps: AtomicU32,
    probation_steps: u32,
    /// Whether the engine had crashed before it came.
    found_down: bool,
}

impl CrashWatch {
    pub(crate) async fn wait_for_turn(self: &Arc<Self>) -> Option<Turn> {
        let _permit = Arc::clone(&self.turn).acquire_owned().await.ok()?;
        Some(Turn { watch: Arc::clone(self), _permit })
    }

    pub(crate) fn begin(self: &Arc<Self>, turn: Option<Turn>, sequences: u32) -> Attempt {
        let mut state = self.state.lock();
        state.has_probation |= turn.is_some();
        Attempt {
            watch: Arc::clone(self),
            turn: Mutex::new(turn),
            steps: AtomicU32::new(0),
            probation_steps: PROBATION_STEPS.saturating_mul(sequences.max(1)),
            found_down: state.crash.is_some(),
        }
    }

    /// Returns whether a request was on probation when the crash was first seen.
    pub(crate) fn record_crash(&self) -> bool {
        let State { has_probation, crash } = &mut *self.state.lock();
        *crash.get_or_insert(*has_probation)
    }
}

impl Attempt {
    /// Counts an event of the engine.
    pub(crate) fn count_step(&self) {
        let steps = self.steps.fetch_add(1, Relaxed) + 1;
        if steps == 1 && self.found_down {
            // An externally managed engine can return by itself.
            self.watch.state.lock().crash = None;
        }

        if steps == self.probation_steps {
            self.turn.lock().take();
        }
    }

    pub(crate) fn fault(&self, is_down: bool) -> EngineFault {
        if !is_down {
            return EngineFault::Error;
        }

        let had_probation = self.watch.record_crash();
        match self.turn.lock().is_some() {
            _ if self.found_down && self.steps.load(Relaxed) == 0 => EngineFault::Unavailable,
            true => EngineFault::CrashOnProbation,
            false if had_probation => EngineFault::CrashOfAnother,
            false => EngineFault::Crash,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_second_crash_is_the_fault_of_the_one_suspect_on_probation() {
        let watch = Arc::<CrashWatch>::default();
        let other = watch.begin(None, 1);
        let passed = watch.begin(watch.wait_for_turn().await, 2);
        let [mut second, mut third] = [(); 2].map(|()| Box::pin(watch.wait_for_turn()));
        for _ in 0..2 * PROBATION_STEPS {
            assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
            passed.count_step();
        }
        let culprit = watch.begin(second.await, 1);
        culprit.count_step();
        assert_eq!(
            [culprit.fault(false), culprit.fault(true)],
            [EngineFault::Error, EngineFault::CrashOnProbation]
        );
        drop(culprit);
        assert_eq!([other.fault(true), passed.fault(true)], [EngineFault::CrashOfAnother; 2]);
        assert_eq!(watch.begin(third.await, 1).fault(true), EngineFault::Unavailable);

        let returned = watch.begin(None, 1);
        returned.count_step();
        assert_eq!(returned.fault(true), EngineFault::Crash);
    }
}
