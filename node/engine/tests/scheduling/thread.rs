//! Tests of the engine's thread: queue, cancellation, failures, shutdown.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use helixflow_base::{LayerRange, TokenId};
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::compute::{Batch, Compute, ComputeError, Input, Limits, Output, Shape};
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{Request, RequestEvent, RequestFailure, RequestRefusal, SinkResponse};
use helixflow_engine::{Engine, EngineOptions, EngineProgress, EngineStartError, Sink, SubmitError};

use crate::oracle::streams;
use crate::synthetic::{LAYERS, whole};
use crate::test_scheduler::{AMPLE_LIMITS, RecordedEvents, prompt, request, warm};
use crate::toy_model::{ERROR_TOKEN, PANIC_TOKEN, ToyModel};

/// Makes a hanging test fail.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends every event to the test.
struct Forward(Sender<RequestEvent>);

impl Sink for Forward {
    fn emit(&mut self, event: RequestEvent) -> SinkResponse {
        if self.0.send(event).is_ok() { SinkResponse::Continue } else { SinkResponse::Disconnected }
    }
}

fn sink() -> (Box<dyn Sink>, Receiver<RequestEvent>) {
    let (sender, receiver) = channel();
    (Box::new(Forward(sender)), receiver)
}

/// Records the events of a stream until its end.
fn collect_events(receiver: &Receiver<RequestEvent>) -> RecordedEvents {
    let mut events = RecordedEvents::default();
    while events.end.is_none() {
        let event = receiver.recv_timeout(TIMEOUT).expect("a stream that continues or ends");
        events.record(event, |_| 0);
    }
    events
}

/// Reports the start of each step and waits until the test allows it.
struct SteppedModel {
    toy_model: ToyModel,
    step_started: Sender<()>,
    permits: Receiver<()>,
}

impl Compute for SteppedModel {
    fn shape(&self) -> &Shape {
        self.toy_model.shape()
    }

    fn limits(&self) -> Limits {
        self.toy_model.limits()
    }

    fn forward(
        &mut self,
        batch: &Batch<'_>,
        input: Input<'_>,
        output: &mut Output,
    ) -> Result<(), ComputeError> {
        // The channels close at the end of the test; then steps run freely.
        let _ = self.step_started.send(());
        let _ = self.permits.recv();
        self.toy_model.forward(batch, input, output)
    }
}

struct StepControl {
    step_started: Receiver<()>,
    permits: Sender<()>,
}

impl StepControl {
    fn wait_for_step(&self) {
        self.step_started.recv_timeout(TIMEOUT).expect("a step");
    }

    fn allow_step(&self) {
        self.permits.send(()).expect("a running engine");
    }
}

fn start_stepped(options: &EngineOptions) -> (Engine, StepControl) {
    let (report_start, step_started) = channel();
    let (permits, await_permit) = channel();
    let compute = SteppedModel {
        toy_model: ToyModel::new(AMPLE_LIMITS),
        step_started: report_start,
        permits: await_permit,
    };
    let engine = Engine::start(Box::new(compute), options).expect("it starts");
    (engine, StepControl { step_started, permits })
}

fn start() -> Engine {
    Engine::start(Box::new(ToyModel::new(AMPLE_LIMITS)), &EngineOptions::default()).expect("it starts")
}

#[test]
fn requests_from_many_threads_get_their_own_streams() {
    let engine = Arc::new(start());
    std::thread::scope(|scope| {
        for caller in 0..4 {
            let engine = Arc::clone(&engine);
            scope.spawn(move || {
                for round in 0..5 {
                    let request = request(prompt(caller, 40 + 30 * round), warm(20));
                    let (sink, events) = sink();
                    let _handle = engine.submit(request.clone(), sink).expect("the queue is not full");
                    assert_eq!(collect_events(&events).streams(), streams(&request, None));
                }
            });
        }
    });

    assert_eq!(engine.failure(), None);

    // The progress of the last step is published after its events: wait for the end.
    engine.shutdown();
    assert_eq!(engine.progress().tokens, 4 * 5 * 20);
    assert!(engine.progress().steps >= 20);
}

#[test]
fn a_full_queue_refuses_requests() {
    let (engine, control) =
        start_stepped(&EngineOptions { sequences: 1, queue: 2, ..EngineOptions::default() });
    let submit = || {
        let (sink, events) = sink();
        engine.submit(request(prompt(1, 5), warm(1)), sink).map(|handle| (handle, events))
    };
    let first = submit().expect("it runs");
    control.wait_for_step();

    let waiting = [submit().expect("the first that waits"), submit().expect("the second that waits")];
    let full = submit().map(|_| ()).expect_err("the queue is full");
    assert_eq!(full, SubmitError::QueueFull { waiting: 2, limit: 2 });
    assert_eq!((engine.load().active, engine.load().queued), (1, 2));

    let continued = Request { generated: vec![vec![TokenId(5)]], ..request(prompt(1, 5), warm(2)) };
    engine.submit(continued, sink().0).map(drop).expect("room for an answer that began elsewhere");
    let continued = Request { generated: vec![vec![TokenId(5)]], ..request(prompt(1, 5), warm(2)) };
    engine.submit(continued, sink().0).map(drop).expect("room for a second one, which fills that room");

    let other = Request { salt: CacheSalt(2), ..request(prompt(1, 5), warm(2)) };
    let waits = engine.submit(other.clone(), sink().0).expect("room for another tenant");
    let many = engine.submit(other, sink().0).map(drop).expect_err("but not for many of its requests");
    assert_eq!(many, SubmitError::QueueFull { waiting: 5, limit: 2 });

    drop(waits);
    control.allow_step();
    control.wait_for_step();

    let late = submit().expect("the queue is not full any more");
    drop(control);
    for (_handle, events) in [first].into_iter().chain(waiting).chain([late]) {
        assert_eq!(collect_events(&events).usage().generated, 1);
    }
}

#[test]
fn an_engine_that_drains_refuses_requests_and_finishes_the_others() {
    let (engine, control) = start_stepped(&EngineOptions::default());
    let submit = || {
        let (sink, events) = sink();
        engine.submit(request(prompt(1, 5), warm(3)), sink).map(|handle| (handle, events))
    };
    let (_handle, events) = submit().expect("it runs");
    control.wait_for_step();
    engine.drain();

    let refused = submit().map(|_| ()).expect_err("no further request is taken");
    assert_eq!(refused, SubmitError::Stopped(RequestFailure::ShutDown));

    drop(control);
    assert_eq!(collect_events(&events).usage().generated, 3);
}

#[test]
fn a_dropped_handle_cancels_within_one_step() {
    let (engine, control) = start_stepped(&EngineOptions::default());
    let (sink, events) = sink();
    let handle = engine.submit(request(prompt(1, 5), warm(100)), sink).expect("the request is accepted");
    control.wait_for_step();
    drop(handle);
    control.allow_step();

    let events = collect_events(&events);
    assert_eq!(events.end, Some(Err(RequestFailure::Cancelled)));
    assert_eq!(events.tokens.get(&0).map(Vec::len), Some(1), "the token of the step that was under way");
}

#[test]
fn the_request_of_a_disconnected_client_is_dropped() {
    let (engine, control) = start_stepped(&EngineOptions::default());
    let (sink, events) = sink();
    let _handle = engine.submit(request(prompt(1, 5), warm(100)), sink).expect("the request is accepted");
    control.wait_for_step();
    drop(events);
    control.allow_step();

    // Were the first request still there, the batch of the next step would hold both.
    let (sink, events) = self::sink();
    let _other = engine.submit(request(prompt(1, 5), warm(1)), sink).expect("the request is accepted");
    control.wait_for_step();
    assert_eq!((engine.load().active, engine.load().queued), (1, 0));

    drop(control);
    collect_events(&events);
}

/// Runs two streams and a third request that makes the engine fail.
fn fail_engine(last: TokenId) -> (Engine, Vec<RecordedEvents>) {
    let (engine, control) = start_stepped(&EngineOptions::default());
    let mut streams = Vec::new();
    let fatal = request(vec![TokenId(4), last], warm(5));
    for request in [request(prompt(1, 5), warm(400)), request(prompt(2, 5), warm(400)), fatal] {
        let (sink, events) = sink();
        streams.push((engine.submit(request, sink).expect("the request is accepted"), events));
    }

    // No step runs before this, so the first streams cannot finish before the last request arrives.
    drop(control);

    let events = streams.iter().map(|(_, events)| collect_events(events)).collect();
    (engine, events)
}

#[test]
fn a_panic_ends_every_stream_and_is_reported() {
    let (engine, events) = fail_engine(PANIC_TOKEN);
    assert!(events.iter().all(|events| events.end == Some(Err(RequestFailure::Panicked))));
    assert_eq!(engine.failure(), Some(RequestFailure::Panicked));
    let (sink, _events) = sink();
    let result = engine.submit(request(prompt(1, 5), warm(1)), sink).map(|_| ());
    assert_eq!(result, Err(SubmitError::Stopped(RequestFailure::Panicked)));
}

#[test]
fn a_compute_error_ends_every_stream_with_its_cause() {
    let (engine, events) = fail_engine(ERROR_TOKEN);
    let lost = RequestFailure::Compute(ComputeError::Lost);
    assert!(events.iter().all(|events| events.end == Some(Err(lost.clone()))));
    assert_eq!(engine.failure(), Some(lost));
}

/// Keeps a step open at its first token, until the test drops the other end of `release`.
struct BlockingSink {
    reached: Sender<()>,
    release: Receiver<()>,
}

impl Sink for BlockingSink {
    fn emit(&mut self, event: RequestEvent) -> SinkResponse {
        if matches!(event, RequestEvent::Token { .. }) {
            let _ = self.reached.send(());
            let _ = self.release.recv();
        }
        SinkResponse::Continue
    }
}

#[test]
fn progress_shows_before_a_step_on_the_cpu_ends() {
    let compute = whole(&CpuOptions { threads: 2, ..CpuOptions::default() });
    let engine = Engine::start(compute, &EngineOptions::default()).expect("it starts");
    let before = engine.progress();
    let (reached, first_token) = channel();
    let (_release, release) = channel();
    let sink = Box::new(BlockingSink { reached, release });
    let _handle = engine.submit(request(prompt(1, 5), warm(1)), sink).expect("the request is accepted");

    first_token.recv_timeout(TIMEOUT).expect("a token");
    assert_eq!(engine.progress(), EngineProgress { layers: LAYERS.into(), ..before });
}

/// Panics at its first event.
struct PanickingSink;

impl Sink for PanickingSink {
    fn emit(&mut self, _: RequestEvent) -> SinkResponse {
        panic!("a failing sink");
    }
}

#[test]
fn a_panicking_sink_does_not_block_others() {
    let (engine, control) = start_stepped(&EngineOptions::default());
    let (sink, events) = sink();
    let _handle = engine.submit(request(prompt(1, 5), warm(400)), sink).expect("the request is accepted");
    let _panicking = engine
        .submit(request(prompt(2, 5), warm(400)), Box::new(PanickingSink))
        .expect("the request is accepted");

    drop(control);
    assert_eq!(collect_events(&events).end, Some(Err(RequestFailure::Panicked)));
}

#[test]
fn shutdown_ends_streams_and_refuses_requests() {
    let (engine, control) = start_stepped(&EngineOptions::default());
    let (sink, events) = sink();
    let _handle = engine.submit(request(prompt(1, 5), warm(400)), sink).expect("the request is accepted");
    control.wait_for_step();

    let submit = || engine.submit(request(prompt(1, 5), warm(1)), self::sink().0).map(|_| ());
    let refused = Err(SubmitError::Stopped(RequestFailure::ShutDown));
    std::thread::scope(|scope| {
        scope.spawn(|| engine.shutdown());
        // The step goes on only once the shutdown has begun: otherwise a slow machine would finish the stream first.
        while submit() != refused {
            std::thread::yield_now();
        }
        drop(control);
    });

    assert_eq!(collect_events(&events).end, Some(Err(RequestFailure::ShutDown)));
    assert_eq!(submit(), refused);
}

#[test]
fn a_request_that_can_never_run_is_refused() {
    let (sink, _events) = sink();
    let empty = Request { prompt: Vec::new(), ..request(prompt(1, 5), warm(1)) };
    let result = start().submit(empty, sink).map(|_| ());
    assert_eq!(result, Err(SubmitError::Refused(RequestRefusal::EmptyPrompt)));
}

#[test]
fn an_engine_needs_all_layers_and_memory() {
    let options = EngineOptions::default();
    let part = ToyModel::new(AMPLE_LIMITS).holding(LayerRange { first: 1, end: 1 });
    assert!(matches!(Engine::start(Box::new(part), &options), Err(EngineStartError::PartialModel { .. })));
    let bare = ToyModel::new(Limits { pages: 0, ..AMPLE_LIMITS });
    assert!(matches!(Engine::start(Box::new(bare), &options), Err(EngineStartError::NoMemory)));
}
