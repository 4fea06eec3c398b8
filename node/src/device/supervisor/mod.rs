//! Supervises the driver process: starts it, passes calls and responses, and replaces it when a driver call hangs.
//!
//! A hanging driver can block a call until the machine is restarted, and every later call of the same process with it.
//! The node never makes such calls itself, so it only ever loses a process that it can replace.
//!
//! Everything happens in one task, which sleeps while there are no calls.

mod calls;
mod client;
mod process;
#[cfg(test)]
mod tests;
mod timeouts;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use helixflow_model::GpuId;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::codec::LinesCodecError;

use super::driver::DriverError;
use super::protocol::{Inventory, Message, Request, Response};
use calls::{Call, Calls, Replacements};
use process::{DriverProcess, Launcher, ProcessHandle};

pub(super) use calls::CallError;
pub(super) use client::DriverClient;
pub use process::DriverProgram;
pub use timeouts::Timeouts;

/// How often killed processes are checked for having exited. Seldom, since most that hang never exit.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long writing a request may take. The process has a thread that does nothing but read them.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

enum State {
    /// No process runs until then.
    BackingOff { until: Instant },
    /// A process runs.
    Running(Box<DriverProcess>),
    /// The machine has no GPUs, so there is nothing to supervise.
    NoGpus,
}

enum Event {
    Call(Option<Call>),
    Line(Option<Result<String, LinesCodecError>>),
    Timer,
}

/// Keeps one driver process running.
struct DriverSupervisor {
    launcher: Box<dyn Launcher>,
    timeouts: Timeouts,
    incoming: mpsc::Receiver<Call>,
    inventory: watch::Sender<Option<Inventory>>,
    calls: Calls,
    state: State,
    /// Every GPU that any process has found.
    known_gpus: BTreeSet<GpuId>,
    /// Processes that exited or were replaced since a GPU last responded.
    failures: u32,
    replacements: Replacements,
    /// Processes that were killed and have not exited yet.
    abandoned: Vec<Box<dyn ProcessHandle>>,
}

/// When to replace the process unless it responds, and for which GPU if others do respond.
type Deadline = (Instant, Option<GpuId>);

impl DriverSupervisor {
    fn new(
        launcher: Box<dyn Launcher>,
        timeouts: Timeouts,
        incoming: mpsc::Receiver<Call>,
        inventory: watch::Sender<Option<Inventory>>,
    ) -> Self {
        Self {
            launcher,
            timeouts,
            incoming,
            inventory,
            calls: Calls::default(),
            state: State::BackingOff { until: Instant::now() },
            known_gpus: BTreeSet::new(),
            failures: 0,
            replacements: Replacements::default(),
            abandoned: Vec::new(),
        }
    }

    /// Runs until every client is dropped, or there are no GPUs.
    async fn run(mut self) {
        while !matches!(self.state, State::NoGpus) {
            match self.next_event().await {
                Event::Call(Some(call)) => self.calls.add(call),
                Event::Call(None) => break,
                Event::Line(Some(Ok(line))) => self.handle_line(&line),
                Event::Line(None | Some(Err(_))) => self.abandon_process(&CallError::Exited),
                Event::Timer => {}
            }

            self.abandoned.retain_mut(|process| !process.has_exited());
            self.start_if_due();
            self.finalize_inventory_if_due();
            self.replace_if_due();
            self.send_requests().await;
        }

        self.calls.fail_all(&CallError::Stopped);
    }

    async fn next_event(&mut self) -> Event {
        let wake_at = self.wake_at(Instant::now());
        let Self { incoming, state, .. } = self;
        let line = async {
            match state {
                State::Running(process) => process.messages.next().await,
                State::BackingOff { .. } | State::NoGpus => std::future::pending().await,
            }
        };

        let timer = async {
            match wake_at {
                Some(wake_at) => sleep_until(wake_at).await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            call = incoming.recv() => Event::Call(call),
            line = line => Event::Line(line),
            () = timer => Event::Timer,
        }
    }

    /// Returns when there is something to do even if no call and no message arrives.
    fn wake_at(&self, now: Instant) -> Option<Instant> {
        let next = match &self.state {
            State::BackingOff { until } => Some(*until),
            State::Running(process) => {
                let is_final = process.final_inventory().is_some();
                let final_at = if is_final { None } else { process.final_at(&self.timeouts) };
                self.deadline(process).map(|(at, _)| at).into_iter().chain(final_at).min()
            }
            State::NoGpus => None,
        };

        let exit_check = (!self.abandoned.is_empty()).then(|| now + EXIT_CHECK_INTERVAL);
        next.into_iter().chain(exit_check).min()
    }

    /// Returns when the process is to be replaced: the drivers do not open, no GPU responds, or one takes too long.
    fn deadline(&self, process: &DriverProcess) -> Option<Deadline> {
        if process.final_inventory().is_none() {
            return Some((process.started_at + self.timeouts.open, None));
        }

        let late_from = process.late_from(&self.timeouts);
        let all_sent = self.calls.all_in_flight_since(process.gpus());
        let all = all_sent.map(|sent| (sent.max(late_from) + self.timeouts.all_gpus, None));
        all.into_iter().chain(self.deadline_for_one_gpu(process, late_from)).min()
    }

    /// Returns the deadline of the first single GPU: its call hangs, or an earlier process had it and this one does
    /// not.
    ///
    /// There is none while a killed process has not exited: whatever blocks that one would block the next as well, and
    /// each counts towards the limit at which no GPU is read any more.
    fn deadline_for_one_gpu(&self, process: &DriverProcess, late_from: Instant) -> Option<Deadline> {
        if !self.abandoned.is_empty() {
            return None;
        }

        let in_use = self.known_gpus.iter().filter(|gpu| self.calls.is_in_use(gpu));
        let deadlines = in_use.filter_map(|gpu| {
            let since = if process.has_gpu(gpu) {
                self.calls.in_flight_since(gpu)?.max(late_from)
            } else {
                process.started_at
            };

            let timeout = self.replacements.timeout(gpu, self.timeouts.one_gpu);
            Some((since + timeout, Some(gpu.clone())))
        });
        deadlines.min()
    }

    fn handle_line(&mut self, line: &str) {
        match serde_json::from_str(line) {
            Ok(Message::Response(id, response)) => self.handle_response(id, response),
            // No driver was called, so this says nothing about the driver's health.
            Ok(Message::Rejected(id, reason)) => {
                self.calls.complete(id, Response::Error(DriverError::Failed(reason)));
            }
            Ok(Message::Fault(gpu, event)) => self.calls.add_fault(gpu, event),
            Ok(Message::Inventory(inventory)) => self.handle_inventory(inventory),
            // The drivers' libraries may print to standard output.
            Err(_) => tracing::debug!(line, "ignored unknown output of the driver process"),
        }
    }

    fn handle_response(&mut self, id: u64, response: Response) {
        let gpu = self.calls.complete(id, response);
        if let Some(gpu) = gpu
            && let State::Running(process) = &self.state
        {
            self.failures = 0;
            let uptime = process.started_at.elapsed();
            self.replacements.record_response(&gpu, uptime, self.timeouts.one_gpu);
        }
    }

    fn handle_inventory(&mut self, inventory: Inventory) {
        let State::Running(process) = &mut self.state else { return };
        self.known_gpus.extend(inventory.gpus.iter().map(|info| info.gpu.clone()));
        process.update(inventory, Instant::now());
        if let Some(inventory) = process.final_inventory() {
            self.inventory.send_replace(Some(inventory.clone()));
        }
    }

    /// Publishes the inventory once it is final.
    fn finalize_inventory_if_due(&mut self) {
        let State::Running(process) = &mut self.state else { return };
        let is_new = process.finalize_if_due(&self.timeouts, Instant::now());
        let Some(inventory) = process.final_inventory().filter(|_| is_new) else { return };
        let has_gpus = !inventory.gpus.is_empty();
        let has_errors = !inventory.errors.is_empty();
        self.inventory.send_replace(Some(inventory.clone()));

        if !has_gpus {
            self.abandon_process(&CallError::Exited);
            // GPUs that were there before may come back: a driver that is being reloaded lists none for a while.
            if !has_errors && self.known_gpus.is_empty() {
                self.state = State::NoGpus;
            }
        }
    }

    fn start_if_due(&mut self) {
        let now = Instant::now();
        let hung = self.abandoned.len();
        let State::BackingOff { until } = &mut self.state else { return };
        if hung >= self.timeouts.max_abandoned {
            *until = now + EXIT_CHECK_INTERVAL;
            self.calls.fail_all(&CallError::TooManyHung(hung));
            return;
        }

        if now < *until {
            return;
        }

        match self.launcher.launch() {
            Ok(process) => self.state = State::Running(Box::new(DriverProcess::new(process, now))),
            Err(error) => {
                tracing::warn!(%error, "driver process could not be started");
                self.back_off(now);
                self.calls.fail_all(&CallError::Start(error.to_string()));
            }
        }
    }

    fn replace_if_due(&mut self) {
        let now = Instant::now();
        let State::Running(process) = &self.state else { return };
        let Some((_, gpu)) = self.deadline(process).filter(|(at, _)| now >= *at) else { return };
        match gpu {
            None => tracing::warn!("GPU driver does not respond; replacing the driver process"),
            Some(gpu) => {
                tracing::warn!(%gpu, "GPU does not respond; replacing the driver process");
                self.replacements.record(gpu);
            }
        }

        self.abandon_process(&CallError::Replaced);
    }

    /// Kills the process, also one that has closed its output, and fails the calls that it has not answered.
    fn abandon_process(&mut self, error: &CallError) {
        let now = Instant::now();
        if let State::Running(mut process) = self.back_off(now) {
            process.handle.kill();
            self.abandoned.push(process.handle);
        }
        self.calls.fail_in_flight(error);
    }

    /// Delays the next start; returns the state until now.
    fn back_off(&mut self, now: Instant) -> State {
        self.failures = self.failures.saturating_add(1);
        let until = now + self.timeouts.backoff.pause(self.failures);
        std::mem::replace(&mut self.state, State::BackingOff { until })
    }

    async fn send_requests(&mut self) {
        let State::Running(process) = &mut self.state else { return };
        while let Some(request) = self.calls.next_request(Instant::now(), |gpu| process.accepts_calls(gpu)) {
            let written = timeout(WRITE_TIMEOUT, write(&mut process.requests, &request)).await;
            if !matches!(written, Ok(Ok(()))) {
                self.abandon_process(&CallError::Exited);
                return;
            }
        }
    }
}

async fn write(requests: &mut (dyn AsyncWrite + Send + Unpin), request: &Request) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    requests.write_all(&line).await?;
    requests.flush().await
}
