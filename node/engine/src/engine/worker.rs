//! The engine's thread: executes commands, runs steps and sends events.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use helixflow_base::LoadReport;

use super::command_queue::{CommandQueue, PendingCommands, Submission, Wait};
use super::pace::{Throttle, delay_after_step};
use super::rate::TokenRate;
use super::{EngineProgress, Sink};
use crate::compute::Compute;
use crate::lower_priority;
use crate::schedule::{RequestEvent, RequestFailure, RequestNumber, Scheduler, SinkResponse, StepError};

/// The state of the engine's thread.
pub(super) struct Worker {
    commands: Arc<CommandQueue>,
    compute: Box<dyn Compute>,
    scheduler: Scheduler,
    sinks: BTreeMap<RequestNumber, Box<dyn Sink>>,
    rate: TokenRate,
    pace: Box<dyn Throttle>,
    /// When the next step may start; `None` for immediately.
    next_step_at: Option<Instant>,
}

/// Starts the thread. Simulations use a model of the engine instead of engine threads.
pub(super) fn spawn(worker: Worker) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name("engine".to_owned()).spawn(|| {
        lower_priority();
        worker.run();
    })
}

impl Worker {
    pub(super) fn new(
        commands: Arc<CommandQueue>,
        compute: Box<dyn Compute>,
        scheduler: Scheduler,
        pace: Box<dyn Throttle>,
    ) -> Self {
        let sinks = BTreeMap::new();
        let rate = TokenRate::default();
        Self { commands, compute, scheduler, sinks, rate, pace, next_step_at: None }
    }

    /// Runs until shutdown or failure, then ends every stream.
    fn run(mut self) {
        let failure = match catch_unwind(AssertUnwindSafe(|| self.serve())) {
            Ok(Ok(())) => RequestFailure::ShutDown,
            Ok(Err(error)) => error.into(),
            Err(_) => RequestFailure::Panicked,
        };

        let pending = self.commands.close(failure.clone());
        let sinks =
            self.sinks.into_values().chain(pending.submitted.into_iter().map(|submission| submission.sink));
        for mut sink in sinks {
            // A panic in one sink must not prevent the others from receiving the event.
            drop(catch_unwind(AssertUnwindSafe(|| sink.emit(RequestEvent::Failed(failure.clone())))));
        }
    }

    fn serve(&mut self) -> Result<(), StepError> {
        loop {
            let commands = self.commands.take(self.wait());
            let shut_down = commands.shut_down;
            self.execute(commands);
            if shut_down {
                return Ok(());
            }

            if self.is_step_due() {
                self.step()?;
            }
        }
    }

    fn wait(&self) -> Wait {
        if !self.scheduler.has_work() {
            return Wait::Forever;
        }
        self.next_step_at.map_or(Wait::None, Wait::Until)
    }

    /// Returns whether the next step may start. A command interrupts the wait, but does not shorten the delay.
    fn is_step_due(&mut self) -> bool {
        if self.next_step_at.is_some_and(|next| now() < next) {
            return false;
        }
        self.next_step_at = None;
        true
    }

    fn execute(&mut self, commands: PendingCommands) {
        // Register all sinks first, so that every request gets its last event even if another one fails.
        let mut requests = Vec::with_capacity(commands.submitted.len());
        for Submission { number, request, sink } in commands.submitted {
            self.sinks.insert(number, sink);
            requests.push((number, request));
        }

        for (number, request) in requests {
            // `Engine::submit` has validated the request. If it is refused here anyway, its stream must end.
            if self.scheduler.submit(number, request).is_err() {
                self.fail(number, RequestFailure::PageAccounting);
            }
        }

        for number in commands.cancelled {
            if self.scheduler.cancel(number) {
                self.fail(number, RequestFailure::Cancelled);
            }
        }
    }

    fn fail(&mut self, number: RequestNumber, failure: RequestFailure) {
        if let Some(mut sink) = self.sinks.remove(&number) {
            sink.emit(RequestEvent::Failed(failure));
        }
    }

    fn step(&mut self) -> Result<(), StepError> {
        let sinks = &mut self.sinks;
        let mut deliver = |number, event| {
            let is_last = matches!(event, RequestEvent::End { .. } | RequestEvent::Failed(_));
            let response = sinks
                .get_mut(&number)
                .map_or(SinkResponse::Disconnected, |sink: &mut Box<dyn Sink>| sink.emit(event));
            if is_last || response == SinkResponse::Disconnected {
                sinks.remove(&number);
            }

            response
        };

        let started = now();
        self.scheduler.admit(&mut deliver);

        // The queue may have free slots again: publish this before the step, which may take long.
        publish(&self.commands, &self.scheduler, &self.rate, EngineProgress::default());

        let step = self.scheduler.step(&mut *self.compute, &mut deliver)?;
        let tokens = step.tokens as u64;
        let duration;
        (duration, self.next_step_at) = delay_after_step(&mut *self.pace, step, started, now());
        self.rate.observe(tokens, duration);

        let progress =
            EngineProgress { steps: u64::from(step.rows > 0), tokens, ..EngineProgress::default() };
        publish(&self.commands, &self.scheduler, &self.rate, progress);
        Ok(())
    }
}

fn publish(commands: &CommandQueue, scheduler: &Scheduler, rate: &TokenRate, done: EngineProgress) {
    let load = LoadReport { millitokens_per_second: rate.millitokens_per_second(), ..scheduler.load() };
    commands.publish(load, scheduler.waiting_by_tenant(), done);
}

#[expect(clippy::disallowed_methods, reason = "engine threads are not simulated")]
pub(super) fn now() -> Instant {
    Instant::now()
}
