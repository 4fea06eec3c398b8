//! The supervisor's per-GPU state: pending calls, undelivered fault events, and how often this GPU caused the driver
//! process to be replaced.
//!
//! A GPU has one call in flight and a few waiting. A call whose caller has given up is not sent. If it was sent
//! before, its response is dropped, except for fault events: the next reading delivers those.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use helixflow_model::{Backoff, FaultEvent, GpuId, GpuReading};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::device::protocol::{Operation, Request, Response};

/// Calls that may wait for one GPU: its actor makes one at a time, and a command may make another.
const MAX_WAITING: usize = 4;
/// Fault codes that are kept for one GPU: NVIDIA defines about two hundred. Beyond that the earliest are kept, which
/// are closest to the cause.
const MAX_FAULT_CODES: usize = 256;

/// Why a call has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::device) enum CallError {
    /// The process exited.
    #[error("the driver process exited and is being restarted")]
    Exited,
    /// The process was replaced because a driver hung.
    #[error(
        "the driver did not respond, and the driver process was replaced; run `nvidia-smi` to see whether the driver hangs"
    )]
    Replaced,
    /// The process could not be started.
    #[error("the driver process cannot be started: {0}")]
    Start(String),
    /// Too many killed processes remain.
    #[error(
        "{0} driver processes hang and cannot be killed; reset the GPU (`nvidia-smi --gpu-reset`), or restart the machine"
    )]
    TooManyHung(usize),
    /// Too many calls wait.
    #[error("too many calls are queued for this GPU")]
    Busy,
    /// The supervisor has stopped.
    #[error("GPUs are no longer read: the node is stopping, or the drivers found no GPU")]
    Stopped,
}
/// The maximum timeout of a GPU that still hangs after the process was replaced. A permanently broken GPU then
/// interrupts the others for some seconds per hour, and one that is repaired is used again within an hour.
const MAX_GPU_TIMEOUT: Duration = Duration::from_secs(3600);

/// A call to a GPU.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) gpu: GpuId,
    pub(super) operation: Operation,
    pub(super) reply: oneshot::Sender<Result<Response, CallError>>,
}

impl Call {
    fn fail(self, error: CallError) {
        // The caller may have given up.
        let _ = self.reply.send(Err(error));
    }

    /// Sends the response to the caller. A reading also delivers the pending faults; if the caller has given up, all of
    /// them are kept.
    fn respond(self, mut response: Response, faults: &mut UndeliveredFaults) {
        if let Response::Reading(reading) = &mut response {
            faults.move_into(reading);
        }
        if let Err(Ok(Response::Reading(undelivered))) = self.reply.send(Ok(response)) {
            faults.extend(undelivered.faults);
        }
    }
}

struct InFlight {
    id: u64,
    sent_at: Instant,
    call: Call,
}

#[derive(Default)]
struct Queue {
    in_flight: Option<InFlight>,
    waiting: VecDeque<Call>,
}

/// The calls of all GPUs that have no response yet.
#[derive(Default)]
pub(super) struct Calls {
    queues: BTreeMap<GpuId, Queue>,
    /// Separate from the queues, because a GPU that is never called may have faults too.
    faults: BTreeMap<GpuId, UndeliveredFaults>,
    last_id: u64,
}

impl Calls {
    /// Adds a call, or fails it if too many wait for the GPU.
    pub(super) fn add(&mut self, call: Call) {
        let queue = self.queues.entry(call.gpu.clone()).or_default();
        queue.waiting.retain(|waiting| !waiting.reply.is_closed());
        if queue.waiting.len() >= MAX_WAITING {
            call.fail(CallError::Busy);
        } else {
            queue.waiting.push_back(call);
        }
    }

    /// Returns the next request to send: to a GPU that accepts calls and has none in flight.
    pub(super) fn next_request(
        &mut self,
        now: Instant,
        accepts_calls: impl Fn(&GpuId) -> bool,
    ) -> Option<Request> {
        let idle = |(gpu, queue): &(&GpuId, &mut Queue)| queue.in_flight.is_none() && accepts_calls(gpu);
        for (_, queue) in self.queues.iter_mut().filter(idle) {
            while let Some(call) = queue.waiting.pop_front() {
                if call.reply.is_closed() {
                    continue;
                }

                self.last_id += 1;
                let id = self.last_id;
                let request = Request { id, gpu: call.gpu.clone(), operation: call.operation };
                queue.in_flight = Some(InFlight { id, sent_at: now, call });
                return Some(request);
            }
        }

        None
    }

    /// Completes the call with this id, and returns its GPU; `None` if no such call is in flight.
    pub(super) fn complete(&mut self, id: u64, response: Response) -> Option<GpuId> {
        let has_id = |queue: &&mut Queue| queue.in_flight.as_ref().is_some_and(|sent| sent.id == id);
        let InFlight { call, .. } = self.queues.values_mut().find(has_id)?.in_flight.take()?;
        let gpu = call.gpu.clone();
        call.respond(response, self.faults.entry(gpu.clone()).or_default());
        Some(gpu)
    }

    /// Keeps a fault event for the GPU's next reading, which another process may give.
    pub(super) fn add_fault(&mut self, gpu: GpuId, event: FaultEvent) {
        self.faults.entry(gpu).or_default().extend([event]);
    }

    /// Fails the calls in flight, after the process that would have responded is gone.
    pub(super) fn fail_in_flight(&mut self, error: &CallError) {
        for sent in self.queues.values_mut().filter_map(|queue| queue.in_flight.take()) {
            sent.call.fail(error.clone());
        }
    }

    /// Fails every call.
    pub(super) fn fail_all(&mut self, error: &CallError) {
        self.fail_in_flight(error);
        for call in self.queues.values_mut().flat_map(|queue| queue.waiting.drain(..)) {
            call.fail(error.clone());
        }
    }

    /// Returns whether the GPU was ever called. One that became available after the node's start never is.
    pub(super) fn is_in_use(&self, gpu: &GpuId) -> bool {
        self.queues.contains_key(gpu)
    }

    /// Returns when the GPU's call in flight was sent.
    pub(super) fn in_flight_since(&self, gpu: &GpuId) -> Option<Instant> {
        self.queues.get(gpu)?.in_flight.as_ref().map(|sent| sent.sent_at)
    }

    /// Returns since when none of these GPUs has responded: the time of the latest call, if every GPU in use has
    /// one in flight.
    pub(super) fn all_in_flight_since<'b>(&self, gpus: impl Iterator<Item = &'b GpuId>) -> Option<Instant> {
        let in_use = gpus.filter(|gpu| self.is_in_use(gpu));
        let sent: Option<Vec<Instant>> = in_use.map(|gpu| self.in_flight_since(gpu)).collect();
        sent?.into_iter().max()
    }
}

/// The fault events of one GPU since the last reading that reached a caller, with one entry for each code. The driver
/// reports each event once, so they are kept until a reading delivers them, whichever process gives it.
#[derive(Debug, Default)]
struct UndeliveredFaults(Vec<FaultEvent>);

impl UndeliveredFaults {
    fn extend(&mut self, events: impl IntoIterator<Item = FaultEvent>) {
        for event in events {
            if let Some(known) = self.0.iter_mut().find(|recorded| recorded.code == event.code) {
                known.count = known.count.saturating_add(event.count);
            } else if self.0.len() < MAX_FAULT_CODES {
                self.0.push(event);
            }
        }
    }

    /// Moves the events into a reading, before its own.
    fn move_into(&mut self, reading: &mut GpuReading) {
        self.extend(std::mem::take(&mut reading.faults));
        reading.faults = std::mem::take(&mut self.0);
    }
}

/// How often the process was replaced for each GPU while others responded, and how long such a GPU may take the
/// next time.
///
/// A new process may end a hanging call, or find a GPU that works again, but it interrupts the other GPUs. So a
/// GPU's timeout doubles with each replacement, until the GPU responds again.
#[derive(Default)]
pub(super) struct Replacements(BTreeMap<GpuId, u32>);

impl Replacements {
    /// Returns the GPU's timeout, given that of a GPU without replacements.
    pub(super) fn timeout(&self, gpu: &GpuId, initial: Duration) -> Duration {
        let replacements = self.0.get(gpu).copied().unwrap_or_default();
        let backoff = Backoff { first: initial, longest: MAX_GPU_TIMEOUT.max(initial) };
        backoff.pause(replacements.saturating_add(1))
    }

    /// Counts a replacement for this GPU.
    pub(super) fn record(&mut self, gpu: GpuId) {
        let replacements = self.0.entry(gpu).or_default();
        *replacements = replacements.saturating_add(1);
    }

    /// Resets the timeout of a GPU that responded, if its process has run for at least that timeout. Otherwise a
    /// GPU that responds once and hangs again would interrupt the others after each initial timeout.
    pub(super) fn record_response(&mut self, gpu: &GpuId, uptime: Duration, initial: Duration) {
        if uptime >= self.timeout(gpu, initial) {
            self.0.remove(gpu);
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_control::ReadDepth;

    use super::*;

    type PendingResponse = oneshot::Receiver<Result<Response, CallError>>;

    const INITIAL: Duration = Duration::from_secs(120);

    fn gpu(name: &str) -> GpuId {
        GpuId::new(name).expect("a valid id")
    }

    fn any(_: &GpuId) -> bool {
        true
    }

    fn call(calls: &mut Calls, name: &str) -> PendingResponse {
        let (reply, response) = oneshot::channel();
        calls.add(Call { gpu: gpu(name), operation: Operation::Read(ReadDepth::Everything), reply });
        response
    }

    fn reading(events: impl IntoIterator<Item = (u32, u32)>) -> GpuReading {
        let faults = events.into_iter().map(|(code, count)| FaultEvent { code, count }).collect();
        GpuReading { faults, ..GpuReading::default() }
    }

    #[test]
    fn a_gpu_has_one_call_in_flight_and_other_gpus_do_not_wait_for_it() {
        let mut calls = Calls::default();
        let now = Instant::now();
        let _first = call(&mut calls, "a");
        let mut second = call(&mut calls, "a");
        let _other = call(&mut calls, "b");

        let sent = [calls.next_request(now, any), calls.next_request(now, any)]
            .map(|request| request.map(|request| (request.id, request.gpu)));
        assert_eq!(sent, [Some((1, gpu("a"))), Some((2, gpu("b")))]);
        assert_eq!(calls.next_request(now, any), None);
        assert_eq!(calls.complete(1, Response::Done), Some(gpu("a")));
        assert_eq!(calls.complete(1, Response::Done), None, "a call has one response");
        assert_eq!(calls.next_request(now, any).map(|request| request.id), Some(3));
        assert_eq!(calls.complete(3, Response::Done), Some(gpu("a")));
        assert!(matches!(second.try_recv(), Ok(Ok(Response::Done))));
    }

    #[test]
    fn faults_of_a_reading_whose_caller_has_given_up_are_delivered_by_the_next_one() {
        let mut calls = Calls::default();
        let now = Instant::now();
        let with_fault = |code| Response::Reading(Box::new(reading([(code, 1)])));
        for (id, code) in [(1, 79), (2, 48)] {
            let given_up = call(&mut calls, "a");
            calls.next_request(now, any);
            drop(given_up);
            assert!(calls.complete(id, with_fault(code)).is_some());
        }

        let mut response = call(&mut calls, "a");
        calls.next_request(now, any);
        assert!(calls.complete(3, with_fault(45)).is_some());

        let Ok(Ok(Response::Reading(delivered))) = response.try_recv() else { panic!("no reading") };
        assert_eq!(delivered.faults.iter().map(|event| event.code).collect::<Vec<_>>(), [79, 48, 45]);
    }

    #[test]
    fn a_call_whose_caller_has_given_up_is_not_sent() {
        let mut calls = Calls::default();
        drop(call(&mut calls, "a"));
        assert_eq!(calls.next_request(Instant::now(), any), None);
    }

    #[test]
    fn more_calls_than_may_wait_are_refused_at_once() {
        let mut calls = Calls::default();
        let waiting: Vec<PendingResponse> = (0..MAX_WAITING).map(|_| call(&mut calls, "a")).collect();
        let mut refused = call(&mut calls, "a");
        assert!(matches!(refused.try_recv(), Ok(Err(CallError::Busy))));

        drop(waiting);
        let mut accepted = call(&mut calls, "a");
        assert!(accepted.try_recv().is_err(), "callers that gave up do not count");
    }

    #[test]
    fn a_gpu_that_does_not_accept_calls_yet_keeps_its_call() {
        let mut calls = Calls::default();
        let now = Instant::now();
        let _response = call(&mut calls, "a");
        assert_eq!(calls.next_request(now, |_| false), None);
        assert_eq!(calls.next_request(now, |open| *open == gpu("a")).map(|request| request.id), Some(1));
    }

    #[test]
    fn all_are_late_only_when_no_gpu_has_responded() {
        let mut calls = Calls::default();
        let start = Instant::now();
        let gpus = [gpu("a"), gpu("b")];
        let second = Duration::from_secs(1);
        let _a = call(&mut calls, "a");
        let _b = call(&mut calls, "b");

        while let Some(request) = calls.next_request(start, any) {
            if request.gpu == gpu("b") {
                calls.complete(request.id, Response::Done);
            }
        }

        assert_eq!([&gpus[0], &gpus[1]].map(|gpu| calls.in_flight_since(gpu)), [Some(start), None]);
        assert_eq!(calls.all_in_flight_since(gpus.iter()), None);

        let _b = call(&mut calls, "b");
        calls.next_request(start + second, any);
        assert_eq!(calls.all_in_flight_since(gpus.iter()), Some(start + second));
        assert_eq!(calls.all_in_flight_since([].iter()), None);
    }

    #[test]
    fn a_gpu_that_is_never_called_does_not_keep_the_others_from_being_late() {
        let mut calls = Calls::default();
        let start = Instant::now();
        let _a = call(&mut calls, "a");
        calls.next_request(start, any);
        calls.add_fault(gpu("new"), FaultEvent { code: 79, count: 1 });
        assert_eq!(calls.all_in_flight_since([gpu("a"), gpu("new")].iter()), Some(start));
    }

    #[test]
    fn undelivered_faults_come_before_new_ones_with_one_entry_for_each_code() {
        let mut faults = UndeliveredFaults::default();
        faults.extend(reading([(79, 1)]).faults);
        faults.extend(reading([(48, 1), (79, 1)]).faults);

        let mut next = reading([(45, 1), (48, 2)]);
        faults.move_into(&mut next);
        assert_eq!(next, reading([(79, 2), (48, 3), (45, 1)]));

        let mut next = reading([]);
        faults.move_into(&mut next);
        assert_eq!(next, reading([]), "each is delivered once");
    }

    #[test]
    fn undelivered_fault_codes_are_bounded_and_the_earliest_are_kept() {
        let mut faults = UndeliveredFaults::default();
        for code in 0..1000 {
            faults.extend(reading([(code, 1)]).faults);
        }

        let mut next = reading([]);
        faults.move_into(&mut next);
        let codes: Vec<u32> = next.faults.iter().map(|event| event.code).collect();
        assert_eq!(codes, (0..256).collect::<Vec<_>>());
    }

    #[test]
    fn the_timeout_of_a_gpu_doubles_with_each_replacement_up_to_an_hour() {
        let mut replacements = Replacements::default();
        let mut timeouts = Vec::new();
        for _ in 0..7 {
            timeouts.push(replacements.timeout(&gpu("a"), INITIAL).as_secs());
            replacements.record(gpu("a"));
        }

        assert_eq!(timeouts, [120, 240, 480, 960, 1920, 3600, 3600]);
        assert_eq!(replacements.timeout(&gpu("b"), INITIAL), INITIAL, "other GPUs keep the initial one");
    }

    #[test]
    fn a_timeout_is_reset_once_the_gpu_responds_in_a_process_older_than_it() {
        let mut replacements = Replacements::default();
        replacements.record(gpu("a"));
        replacements.record_response(&gpu("a"), Duration::from_secs(239), INITIAL);
        assert_eq!(replacements.timeout(&gpu("a"), INITIAL), 2 * INITIAL, "it may hang again at once");
        replacements.record_response(&gpu("a"), Duration::from_secs(240), INITIAL);
        assert_eq!(replacements.timeout(&gpu("a"), INITIAL), INITIAL);
    }
}
