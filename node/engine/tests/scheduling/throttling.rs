//! Tests of the throttled engine: delays reduce the reported speed, and commands interrupt them.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use helixflow_engine::schedule::{RequestEvent, RequestFailure, SinkResponse, StepStats};
use helixflow_engine::{Engine, EngineOptions, RequestHandle, Sink, Throttle};

use crate::test_scheduler::{AMPLE_LIMITS, RecordedEvents, prompt, request, warm};
use crate::toy_model::ToyModel;

/// Makes a hanging test fail.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the timeout: a delay that is not interrupted fails the test.
const LONG_DELAY: Duration = Duration::from_secs(2 * 60);

/// A throttle with a given delay that records each step.
struct RecordingThrottle<F> {
    delay: F,
    steps: Sender<(StepStats, Duration)>,
}

impl<F: FnMut(StepStats) -> Duration + Send> Throttle for RecordingThrottle<F> {
    fn delay(&mut self, step: StepStats, worked: Duration) -> Duration {
        // The receiver may be dropped.
        let _ = self.steps.send((step, worked));
        (self.delay)(step)
    }
}

type Steps = Receiver<(StepStats, Duration)>;

fn start(delay: impl FnMut(StepStats) -> Duration + Send + 'static) -> (Engine, Steps) {
    let (steps, recorded_steps) = channel();
    let pace = Box::new(RecordingThrottle { delay, steps });
    let options = EngineOptions::default();
    (
        Engine::start_throttled(Box::new(ToyModel::new(AMPLE_LIMITS)), &options, pace).expect("it starts"),
        recorded_steps,
    )
}

struct Forward(Sender<RequestEvent>);

impl Sink for Forward {
    fn emit(&mut self, event: RequestEvent) -> SinkResponse {
        if self.0.send(event).is_ok() { SinkResponse::Continue } else { SinkResponse::Disconnected }
    }
}

fn submit(engine: &Engine, tokens: u32) -> (RequestHandle, Receiver<RequestEvent>) {
    let (sender, events) = channel();
    let request = request(prompt(1, 5), warm(tokens));
    (engine.submit(request, Box::new(Forward(sender))).expect("the request is accepted"), events)
}

fn collect_events(receiver: &Receiver<RequestEvent>) -> RecordedEvents {
    let mut events = RecordedEvents::default();
    while events.end.is_none() {
        events.record(receiver.recv_timeout(TIMEOUT).expect("a stream that continues or ends"), |_| 0);
    }
    events
}

#[test]
fn the_throttle_is_called_after_every_step() {
    let (engine, steps) = start(|_| Duration::ZERO);
    let (_handle, events) = submit(&engine, 20);
    collect_events(&events);
    engine.shutdown();

    let steps: Vec<StepStats> = steps.iter().map(|(step, _)| step).collect();
    assert_eq!(steps.iter().map(|step| step.tokens).sum::<usize>(), 20);
    assert!(steps.iter().all(|step| step.rows >= step.tokens), "{steps:?}");
}

/// Returns the engine's reported speed with this delay after each step that generates a token.
fn speed(delay: Duration) -> u64 {
    let (engine, _steps) = start(move |step| if step.tokens > 0 { delay } else { Duration::ZERO });
    let (_handle, events) = submit(&engine, 40);
    collect_events(&events);
    engine.load().millitokens_per_second
}

#[test]
fn the_reported_speed_includes_the_delays() {
    // The toy model is fast, so the delays determine the speed: at most 50 and 25 tokens per second. A busy
    // machine can only make that less.
    let fast = speed(Duration::from_millis(20));
    let slow = speed(Duration::from_millis(40));
    assert!(fast > 0 && fast <= 50_000, "{fast}");
    assert!(slow > 0 && slow <= 25_000, "{slow}");
}

#[test]
fn shutdown_interrupts_a_delay() {
    let (engine, steps) = start(|_| LONG_DELAY);
    let (_handle, events) = submit(&engine, 400);
    steps.recv_timeout(TIMEOUT).expect("a first step");
    std::thread::scope(|scope| {
        scope.spawn(|| engine.shutdown());
        assert_eq!(collect_events(&events).end, Some(Err(RequestFailure::ShutDown)));
    });

    assert_eq!(steps.iter().count(), 0, "no step runs during a delay");
}

#[test]
fn commands_are_executed_during_a_delay() {
    let (engine, steps) = start(|_| LONG_DELAY);
    let (handle, events) = submit(&engine, 400);
    steps.recv_timeout(TIMEOUT).expect("a first step");
    drop(handle);
    assert_eq!(collect_events(&events).end, Some(Err(RequestFailure::Cancelled)));
    assert!(steps.try_recv().is_err(), "the cancelled request is removed before the next step");
}

#[test]
fn the_next_step_starts_after_the_delay() {
    let (engine, _steps) = start(|_| Duration::from_millis(1));
    let (_handle, events) = submit(&engine, 20);
    assert_eq!(collect_events(&events).usage().generated, 20);
}
