//! Attribution of an engine's crash to a request.
//!
//! A crash ends all requests of an engine, so the first one proves nothing. The gateway marks those requests as suspects, and their next
//! engine starts them one at a time: each is *on probation* until its prefill and its first decode steps have passed. If the engine
//! crashes again, the request on probation is the cause, and the others are not.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use helixflow_proto::error::EngineFault;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::calls::{Calls, error_status};
use super::error::EngineError;

/// The events of each sequence after which a probation ends. The suspects behind it wait that long.
const PROBATION_STEPS: u32 = 8;
/// The time in which a dead engine says so: before a probation, and after a failed request.
const CHECK_BEFORE: Duration = Duration::from_millis(250);
const CHECK_AFTER: Duration = Duration::from_secs(2);

/// The probation of one engine process, which all its data-parallel ranks share.
pub(super) struct CrashWatch {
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
pub(super) struct Turn {
    watch: Arc<CrashWatch>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.watch.state.lock().has_probation = false;
    }
}

/// A client's request that the engine has got.
pub(super) struct Attempt {
    watch: Arc<CrashWatch>,
    /// Present while it is on probation.
    turn: Mutex<Option<Turn>>,
    steps: AtomicU32,
    probation_steps: u32,
    /// Whether the engine had crashed before it came.
    found_down: bool,
}

impl CrashWatch {
    async fn wait_for_turn(self: &Arc<Self>) -> Option<Turn> {
        let _permit = Arc::clone(&self.turn).acquire_owned().await.ok()?;
        Some(Turn { watch: Arc::clone(self), _permit })
    }

    fn begin(self: &Arc<Self>, turn: Option<Turn>, sequences: u32) -> Attempt {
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
    fn record_crash(&self) -> bool {
        let State { has_probation, crash } = &mut *self.state.lock();
        *crash.get_or_insert(*has_probation)
    }
}

impl Attempt {
    /// Counts an event of the engine.
    pub(super) fn count_step(&self) {
        let steps = self.steps.fetch_add(1, Relaxed) + 1;
        if steps == 1 && self.found_down {
            // An externally managed engine can return by itself.
            self.watch.state.lock().crash = None;
        }
        if steps == self.probation_steps {
            self.turn.lock().take();
        }
    }

    fn fault(&self, is_down: bool) -> EngineFault {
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

impl Calls {
    /// Waits until no other suspect is on probation. Other requests do not wait.
    pub(super) async fn wait_for_probation(&self, is_suspect: bool) -> Option<Turn> {
        if !is_suspect {
            return None;
        }
        let turn = tokio::select! {
            turn = self.crash_watch.wait_for_turn() => turn,
            _ = self.traffic.stopped() => None,
        };
        // Two engines may have failed together, and the second is not the fault of the first one's requests.
        if Box::pin(self.client.is_down(CHECK_BEFORE)).await {
            self.crash_watch.record_crash();
        }
        turn
    }

    /// Makes these the calls of a client's request, which goes to the engine now.
    pub(super) fn begin_attempt(&mut self, turn: Option<Turn>, sequences: u32) {
        if self.traffic.is_stopped() {
            self.crash_watch.record_crash();
        }
        self.client.attempt = Some(Arc::new(self.crash_watch.begin(turn, sequences)));
    }

    /// Returns the status of a failed request as [`error_status`] does, with what has happened to the engine.
    pub(super) async fn failure_status(
        &self,
        error: &EngineError,
        field: &str,
        is_continued: bool,
    ) -> Status {
        let status = error_status(error, field, is_continued);
        let Some(attempt) = &self.client.attempt else { return status };
        let is_down = match error {
            EngineError::RankLost => return EngineFault::Unavailable.mark(status),
            EngineError::Stopped | EngineError::Stalled | EngineError::CausedStall => true,
            EngineError::Failed(_) => Box::pin(self.client.is_down(CHECK_AFTER)).await,
            _ => return status,
        };
        attempt.fault(is_down).mark(status)
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_second_crash_is_the_fault_of_the_one_suspect_on_probation() {
        let watch = Arc::<CrashWatch>::default();
        let (other, passed) = (watch.begin(None, 1), watch.begin(watch.wait_for_turn().await, 2));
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
