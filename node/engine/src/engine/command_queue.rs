//! The command queue between callers and the engine's thread, with the shared load and progress.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use helixflow_base::LoadReport;

use super::{EngineProgress, Sink, SubmitError};
use crate::kv::CacheSalt;
use crate::schedule::{Request, RequestFailure, RequestNumber};

/// A tenant has few waiting requests below this part of the queue.
const FEW_SHARE: usize = 8;

/// A request that was not yet passed to the scheduler.
pub(super) struct Submission {
    pub(super) number: RequestNumber,
    pub(super) request: Request,
    pub(super) sink: Box<dyn Sink>,
}

/// Commands to execute before the next step.
#[derive(Default)]
pub(super) struct PendingCommands {
    pub(super) submitted: Vec<Submission>,
    pub(super) cancelled: Vec<RequestNumber>,
    pub(super) shut_down: bool,
}

/// How long the engine's thread waits for a command.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wait {
    /// Not at all: there is work.
    None,
    /// Until this time: the next step is delayed.
    Until(Instant),
    /// Without a limit: there is no work.
    Forever,
}

impl PendingCommands {
    fn is_empty(&self) -> bool {
        self.submitted.is_empty() && self.cancelled.is_empty() && !self.shut_down
    }
}

#[derive(Default)]
struct State {
    commands: PendingCommands,
    next_number: u64,
    /// The load as of the last step.
    load: LoadReport,
    /// The waiting requests of each tenant.
    waiting: BTreeMap<CacheSalt, usize>,
    progress: EngineProgress,
    failure: Option<RequestFailure>,
    /// Whether new requests are refused while the others finish.
    is_draining: bool,
}

/// The queue between the engine's handles and its thread.
pub(super) struct CommandQueue {
    state: Mutex<State>,
    changed: Condvar,
    /// Maximum waiting requests. Answers that began elsewhere find room beyond it.
    limit: usize,
}

impl CommandQueue {
    pub(super) fn new(limit: usize, pages: usize) -> Self {
        let pages = u32::try_from(pages).unwrap_or(u32::MAX);
        let load = LoadReport { kv_pages_free: pages, kv_pages_total: pages, ..LoadReport::default() };
        let state = State { load, ..State::default() };
        Self { state: Mutex::new(state), changed: Condvar::new(), limit }
    }

    pub(super) fn submit(&self, request: Request, sink: Box<dyn Sink>) -> Result<RequestNumber, SubmitError> {
        let mut state = self.state.lock();
        if let Some(failure) = &state.failure {
            return Err(SubmitError::Stopped(failure.clone()));
        }
        if state.commands.shut_down || state.is_draining {
            return Err(SubmitError::Stopped(RequestFailure::ShutDown));
        }

        let waiting = state.commands.submitted.len() + state.load.queued as usize;

        // There is as much room again for continued answers, which somebody reads already, and once more for tenants with few
        // requests, so that no other tenant keeps them out.
        let is_new = request.generated.iter().all(Vec::is_empty);
        let own = state.waiting.entry(request.salt).or_default();
        let has_few = *own < (self.limit / FEW_SHARE).max(1);
        let shares = if has_few { 3 } else { 1 + usize::from(!is_new) };
        if waiting >= self.limit * shares {
            return Err(SubmitError::QueueFull { waiting, limit: self.limit });
        }

        *own += 1;
        let number = RequestNumber(state.next_number);
        state.next_number += 1;
        state.commands.submitted.push(Submission { number, request, sink });
        self.changed.notify_one();
        Ok(number)
    }

    pub(super) fn cancel(&self, number: RequestNumber) {
        let mut state = self.state.lock();
        if state.failure.is_none() {
            state.commands.cancelled.push(number);
            self.changed.notify_one();
        }
    }

    pub(super) fn drain(&self) {
        self.state.lock().is_draining = true;
    }

    pub(super) fn shut_down(&self) {
        self.state.lock().commands.shut_down = true;
        self.changed.notify_one();
    }

    /// Returns the pending commands. Waits as long as `wait` allows while there are none.
    pub(super) fn take(&self, wait: Wait) -> PendingCommands {
        let mut state = self.state.lock();
        while state.commands.is_empty() {
            match wait {
                Wait::None => break,
                Wait::Until(end) => {
                    if self.changed.wait_until(&mut state, end).timed_out() {
                        break;
                    }
                }
                Wait::Forever => self.changed.wait(&mut state),
            }
        }

        let commands = std::mem::take(&mut state.commands);
        // The limit includes these requests until the next load is published.
        let received = u32::try_from(commands.submitted.len()).unwrap_or(u32::MAX);
        state.load.queued = state.load.queued.saturating_add(received);
        commands
    }

    /// Publishes the scheduler's load with the waiting requests of each tenant, and the progress since the last call.
    pub(super) fn publish(
        &self,
        load: LoadReport,
        mut waiting: BTreeMap<CacheSalt, usize>,
        done: EngineProgress,
    ) {
        let mut state = self.state.lock();
        for submission in &state.commands.submitted {
            *waiting.entry(submission.request.salt).or_default() += 1;
        }

        state.waiting = waiting;
        state.load = load;
        state.progress.steps += done.steps;
        state.progress.tokens += done.tokens;
    }

    /// Refuses all further requests. Returns the commands that were still pending.
    pub(super) fn close(&self, failure: RequestFailure) -> PendingCommands {
        let mut state = self.state.lock();
        state.failure = Some(failure);
        let pages = state.load.kv_pages_total;
        state.load = LoadReport { kv_pages_total: pages, ..LoadReport::default() };
        std::mem::take(&mut state.commands)
    }

    pub(super) fn load(&self) -> LoadReport {
        let state = self.state.lock();
        let submitted = u32::try_from(state.commands.submitted.len()).unwrap_or(u32::MAX);
        LoadReport { queued: state.load.queued.saturating_add(submitted), ..state.load }
    }

    pub(super) fn progress(&self) -> EngineProgress {
        self.state.lock().progress
    }

    pub(super) fn failure(&self) -> Option<RequestFailure> {
        self.state.lock().failure.clone()
    }
}
