//! Runs the scheduler and layers of the real engine step by step, on a clock that advances by the duration of each
//! step.

use std::collections::BTreeMap;
use std::time::Instant;

use helixflow_engine::compute::cpu::CpuModel;
use helixflow_engine::compute::{Batch, Compute, ComputeError, Input, Limits, Output, Shape};
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{
    Budget, Request, RequestEvent, RequestLimits, RequestNumber, Scheduler, SinkResponse,
};
use helixflow_model::{Sampling, TokenId};
use helixflow_simulator::{CompletedRequest, Requests, SimulatedRequest};

use crate::Outcome;

/// The clock that measures steps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clock {
    /// Wall time.
    Wall,
    /// CPU time of this thread.
    Thread,
}

impl Clock {
    fn seconds(self, origin: Instant) -> f64 {
        match self {
            Self::Wall => origin.elapsed().as_secs_f64(),
            Self::Thread => on_cpu(),
        }
    }
}

/// CPU seconds of this thread (the first value of Linux's `schedstat`).
fn on_cpu() -> f64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = text.split(' ').next().and_then(|word| word.parse::<f64>().ok());
    nanos.unwrap_or_default() / 1e9
}

/// The content and duration of a step.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MeasuredStep {
    /// Generating sequences.
    pub(crate) generating: usize,
    /// Positions that they attend to.
    pub(crate) context: f64,
    /// Prompt rows.
    pub(crate) prompt_rows: f64,
    /// Positions that prompt rows attend to.
    pub(crate) prompt_positions: f64,
    /// Duration in seconds.
    pub(crate) seconds: f64,
}

/// A model that records the content of each step.
struct RecordingModel {
    model: CpuModel,
    current: MeasuredStep,
}

impl Compute for RecordingModel {
    fn shape(&self) -> &Shape {
        self.model.shape()
    }

    fn limits(&self) -> Limits {
        self.model.limits()
    }

    fn forward(
        &mut self,
        batch: &Batch<'_>,
        input: Input<'_>,
        output: &mut Output,
    ) -> Result<(), ComputeError> {
        self.current = MeasuredStep::default();
        for table in 0..batch.tables.len() {
            let rows = || batch.rows.iter().filter(|row| row.table as usize == table);
            let positions: f64 = rows().map(|row| f64::from(row.position + 1)).sum();
            if rows().count() == 1 {
                self.current.generating += 1;
                self.current.context += positions;
            } else {
                self.current.prompt_rows += rows().count() as f64;
                self.current.prompt_positions += positions;
            }
        }

        self.model.forward(batch, input, output)
    }
}

/// The real engine without its thread.
pub(crate) struct RealEngine {
    layers: RecordingModel,
    budget: Budget,
    clock: Clock,
    origin: Instant,
    steps: Vec<MeasuredStep>,
    /// Number of requests so far. Each gets a different prompt, so that none hits the prefix cache.
    request_count: u64,
}

impl RealEngine {
    pub(crate) fn new(model: CpuModel, sequences: usize, prefill_rows: usize, clock: Clock) -> Self {
        let budget = Budget::new(model.limits(), sequences, prefill_rows);
        let layers = RecordingModel { model, current: MeasuredStep::default() };
        Self { layers, budget, clock, origin: Instant::now(), steps: Vec::new(), request_count: 0 }
    }

    /// Returns the steps since the last call.
    pub(crate) fn take_steps(&mut self) -> Vec<MeasuredStep> {
        std::mem::take(&mut self.steps)
    }

    /// Estimates the requests per second of a full batch.
    pub(crate) fn full_batch_rate(&mut self, requests: &Requests) -> Outcome<f64> {
        let prompt = requests.prompt.median as u32;
        let answer = requests.answer.median as u32;
        let count = 2 * self.budget.sequences;
        let all = vec![SimulatedRequest { arrival: 0.0, prompt, answer, ..Default::default() }; count];
        let completed = self.run(&all)?;
        self.steps.clear();

        let ended = completed.iter().map(|done| done.last_token).fold(0.0, f64::max);
        Ok(count as f64 / ended)
    }

    /// Runs the requests of a trace and returns the completed ones.
    pub(crate) fn run(&mut self, trace: &[SimulatedRequest]) -> Outcome<Vec<CompletedRequest>> {
        let bounds = RequestLimits::new(self.layers.shape(), self.layers.limits());
        let mut scheduler = Scheduler::new(bounds, self.budget);
        let mut now = 0.0;

        let mut open = BTreeMap::new();
        let mut completed = Vec::new();
        let mut coming = trace.iter().peekable();
        loop {
            while let Some(one) = coming.next_if(|request| request.arrival <= now) {
                self.request_count += 1;
                scheduler.submit(RequestNumber(self.request_count), request(one, self.request_count))?;
                open.insert(RequestNumber(self.request_count), (*one, None));
            }

            if !scheduler.has_work() {
                let Some(next) = coming.peek() else { return Ok(completed) };
                now = next.arrival;
                continue;
            }

            now += self.step(&mut scheduler, &mut open, &mut completed, now)?;
        }
    }

    /// Runs a step and records when tokens came.
    fn step(
        &mut self,
        scheduler: &mut Scheduler,
        open: &mut BTreeMap<RequestNumber, (SimulatedRequest, Option<f64>)>,
        completed: &mut Vec<CompletedRequest>,
        now: f64,
    ) -> Outcome<f64> {
        let mut events: Vec<(RequestNumber, bool)> = Vec::new();
        let began = self.clock.seconds(self.origin);
        scheduler.admit(&mut |_, _| SinkResponse::Continue);
        scheduler.step(&mut self.layers, &mut |number, event| {
            events.push((number, matches!(event, RequestEvent::End { .. })));
            SinkResponse::Continue
        })?;

        let seconds = self.clock.seconds(self.origin) - began;
        self.steps.push(MeasuredStep { seconds, ..self.layers.current });
        for (number, is_end) in events {
            let Some((request, first)) = open.get_mut(&number) else { continue };
            let first = *first.get_or_insert(now + seconds);
            if is_end {
                let last_token = now + seconds;
                completed.push(CompletedRequest { request: *request, first_token: first, last_token });
                open.remove(&number);
            }
        }

        Ok(seconds)
    }
}

/// A request of these lengths with pseudo-random tokens.
fn request(lengths: &SimulatedRequest, number: u64) -> Request {
    let token = |at: u32| {
        let mixed = (number * 7919 + u64::from(at) * 104_729).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        TokenId(1000 + (mixed >> 40) as u32 % 20_000)
    };
    Request {
        prompt: (0..lengths.prompt).map(token).collect(),
        generated: Vec::new(),
        sampling: Sampling { max_tokens: lengths.answer, ignore_eos: true, ..Sampling::default() },
        constraints: Vec::new(),
        seed: number,
        eos: Vec::new(),
        salt: CacheSalt(1),
        priority: 0,
    }
}
