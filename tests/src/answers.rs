//! Runs requests together on an engine and collects every event of each, in order.

use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use helixflow_engine::schedule::{Request, RequestEvent, SinkResponse};
use helixflow_engine::{Engine, Sink};
use helixflow_model::Usage;

/// The longest time between two events: a scalar step of a large batch on a busy machine takes seconds.
const EVENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The events of one request: its tokens with their log-probabilities, and its usage.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Answer {
    /// All events except the last.
    pub events: Vec<RequestEvent>,
    /// From the last event. The number of cached tokens depends on earlier requests, so comparisons leave it out.
    pub usage: Usage,
}

struct ChannelSink {
    request: usize,
    events: Sender<(usize, RequestEvent)>,
}

impl Sink for ChannelSink {
    fn emit(&mut self, event: RequestEvent) -> SinkResponse {
        match self.events.send((self.request, event)) {
            Ok(()) => SinkResponse::Continue,
            Err(_) => SinkResponse::Disconnected,
        }
    }
}

/// Submits all requests at once and waits for all answers.
///
/// # Errors
/// When a request is refused or fails, or the engine sends no event in time.
pub fn run_requests(engine: &Engine, requests: &[Request]) -> Result<Vec<Answer>> {
    let (events, received) = channel();
    let mut handles = Vec::new();
    for (number, request) in requests.iter().enumerate() {
        let sink = ChannelSink { request: number, events: events.clone() };
        handles.push(engine.submit(request.clone(), Box::new(sink))?);
    }

    let mut answers = vec![Answer::default(); requests.len()];
    let mut open = requests.len();
    while open > 0 {
        let (number, event) =
            received.recv_timeout(EVENT_TIMEOUT).context("the engine sent no event in time")?;
        match event {
            RequestEvent::End { usage } => {
                answers[number].usage = usage;
                open -= 1;
            }
            RequestEvent::Failed(failure) => bail!("request {number} failed: {failure}"),
            event => answers[number].events.push(event),
        }
    }

    Ok(answers)
}
