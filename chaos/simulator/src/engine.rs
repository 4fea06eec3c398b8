//! One simulated engine with continuous batching: a queue, a batch, and steps that take time.
//!
//! The rules are those of `helixflow-engine`: every generating sequence gets a row in each step, prompts share the
//! remaining rows in order of arrival, pages are reserved at admission, and the queue is bounded. Identical steps are
//! simulated in one go: each sequence stores the step at which it ends, so an arrival or departure costs the logarithm
//! of the batch size, and a token costs nothing. A test compares the result with a simulation of every single step.
//!
//! Left out: priorities, choices and cancelled requests. Which tokens of a prompt are cached is part of the request.

mod step;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use helixflow_model::LoadReport;

use step::Step;
pub use step::StepTime;

/// The capacity of an engine and the duration of its steps.
#[derive(Clone, Debug, PartialEq)]
pub struct EngineSpec {
    /// Maximum number of sequences in the batch.
    pub sequences: usize,
    /// Maximum number of rows in a step.
    pub rows: usize,
    /// Maximum number of prompt rows in a step in which other sequences generate.
    pub prefill_rows: usize,
    /// Maximum number of queued requests.
    pub queue: usize,
    /// KV pages.
    pub pages: u32,
    /// Positions per page.
    pub page_positions: u32,
    /// The duration of steps.
    pub step: StepTime,
}

/// A request to a simulated engine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SimulatedRequest {
    /// Time of arrival, in seconds of the day.
    pub arrival: f64,
    /// Prompt tokens; at least 2.
    pub prompt: u32,
    /// Tokens to generate; at least 1.
    pub answer: u32,
    /// The part of the prompt that the engine has in its prefix cache; less than the prompt.
    pub cached: u32,
    /// The further part that another engine has computed. It takes pages, but no steps.
    pub transferred: u32,
    /// The caller's number for it, which the engine only returns.
    pub number: u32,
}

/// A request that was answered completely.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompletedRequest {
    /// The request.
    pub request: SimulatedRequest,
    /// The time of its first token, in seconds.
    pub first_token: f64,
    /// The time of its last token, in seconds.
    pub last_token: f64,
}

impl CompletedRequest {
    /// Time from the arrival to the first token, in seconds.
    pub fn time_to_first_token(&self) -> f64 {
        self.first_token - self.request.arrival
    }

    /// Mean time between two tokens, in seconds; `None` for a single token.
    pub fn time_per_token(&self) -> Option<f64> {
        let gaps = self.request.answer.checked_sub(1).filter(|gaps| *gaps > 0)?;
        Some((self.last_token - self.first_token) / f64::from(gaps))
    }
}

/// The utilization of a GPU by its engine, in seconds or as shares of a time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Activity {
    /// Time in which steps are computed.
    pub busy: f64,
    /// The part of it in which the compute units wait for memory.
    pub memory_wait: f64,
}

impl Activity {
    fn add(&mut self, memory_wait: f64, seconds: f64) {
        self.busy += seconds;
        self.memory_wait += seconds * memory_wait;
    }
}

/// A sequence whose prompt is being computed.
#[derive(Clone, Copy, Debug)]
struct Prefill {
    request: SimulatedRequest,
    computed: u32,
}

/// A simulated engine.
#[derive(Clone, Debug)]
pub struct SimulatedEngine {
    now: f64,
    queue: VecDeque<SimulatedRequest>,
    prefilling: VecDeque<Prefill>,
    /// Generating sequences: the step at which each ends, and its index in `slots`.
    generating: BinaryHeap<Reverse<(u64, u32)>>,
    /// Requests of the generating sequences, with the time of the first token.
    slots: Vec<(SimulatedRequest, f64)>,
    free_slots: Vec<u32>,
    /// Number of steps so far in which sequences generated.
    steps: u64,
    /// Positions that all generating sequences attend to.
    context: u64,
    pages_free: u32,
    /// The step in progress.
    step: Option<Step>,
    tokens: u64,
    /// Activity since `activity_start`, the time of the last [`SimulatedEngine::take_activity`].
    activity: Activity,
    activity_start: f64,
}

impl SimulatedEngine {
    /// An idle engine at a time, in seconds.
    pub fn new(spec: &EngineSpec, now: f64) -> Self {
        Self {
            now,
            queue: VecDeque::new(),
            prefilling: VecDeque::new(),
            generating: BinaryHeap::new(),
            slots: Vec::new(),
            free_slots: Vec::new(),
            steps: 0,
            context: 0,
            pages_free: spec.pages,
            step: None,
            tokens: 0,
            activity: Activity::default(),
            activity_start: now,
        }
    }

    /// Queues a request. Returns false when the queue is full, or the request needs more pages than there are.
    pub fn submit(&mut self, spec: &EngineSpec, request: SimulatedRequest) -> bool {
        if self.queue.len() >= spec.queue || pages(spec, &request) > spec.pages {
            return false;
        }
        self.queue.push_back(request);
        true
    }

    /// Simulates until a time, at a speed relative to the highest clock, and reports each completed request.
    pub fn advance(
        &mut self,
        spec: &EngineSpec,
        until: f64,
        speed: f64,
        on_completed: &mut impl FnMut(CompletedRequest),
    ) {
        while speed > 0.0 && self.now < until {
            let Some(mut step) = self.step.take().or_else(|| self.plan(spec)) else { break };
            if !step.has_started && step.prompt_rows == 0 {
                self.skip_identical_steps(spec, &mut step, (until - self.now) * speed, speed);
            }

            step.has_started = true;
            let needed = step.remaining / speed;
            let elapsed = needed.min(until - self.now);
            self.activity.add(step.memory_wait, elapsed);
            if elapsed < needed {
                step.remaining -= elapsed * speed;
                self.step = Some(step);
                break;
            }

            self.now += needed;
            self.complete_step(spec, &step, on_completed);
        }

        self.now = self.now.max(until);
    }

    /// Plans the next step; `None` when there is nothing to compute.
    fn plan(&mut self, spec: &EngineSpec) -> Option<Step> {
        self.admit(spec);
        let generating = self.generating.len();
        let mut rows = spec.rows.saturating_sub(generating);
        if generating > 0 {
            rows = rows.min(spec.prefill_rows);
        }

        let prompts = self
            .prefilling
            .iter()
            .map(|sequence| (sequence.computed, sequence.request.prompt - sequence.computed));
        Step::plan(&spec.step, generating, self.context, rows, prompts)
    }

    fn admit(&mut self, spec: &EngineSpec) {
        while let Some(&request) = self.queue.front() {
            let needed = pages(spec, &request);
            if self.active() >= spec.sequences || needed > self.pages_free {
                break;
            }

            self.pages_free -= needed;
            self.queue.pop_front();
            self.prefilling.push_back(Prefill { request, computed: request.cached + request.transferred });
        }
    }

    /// Skips steps that differ from this one only in the length of the context: up to the last that ends within `work`
    /// seconds at the highest clock and before any sequence ends.
    fn skip_identical_steps(&mut self, spec: &EngineSpec, step: &mut Step, work: f64, speed: f64) {
        let Some(Reverse((end, _))) = self.generating.peek() else { return };

        let rows = self.generating.len() as u64;
        let growth = spec.step.context_position * rows as f64;
        let identical = step.steps_within(work, growth).min(end - self.steps);
        let skipped = identical.saturating_sub(1);
        if skipped == 0 {
            return;
        }

        let elapsed = step.time_of(skipped, growth) / speed;
        self.activity.add(step.memory_wait, elapsed);
        self.now += elapsed;
        self.steps += skipped;
        self.context += rows * skipped;
        self.tokens += rows * skipped;
        step.remaining += growth * skipped as f64;
    }

    fn complete_step(
        &mut self,
        spec: &EngineSpec,
        step: &Step,
        on_completed: &mut impl FnMut(CompletedRequest),
    ) {
        let generating = self.generating.len() as u64;
        self.steps += u64::from(generating > 0);
        self.tokens += generating;
        self.context += generating;

        while let Some(&Reverse((end, slot))) = self.generating.peek() {
            if end > self.steps {
                break;
            }

            self.generating.pop();
            let (request, first_token) = self.slots[slot as usize];
            self.free_slots.push(slot);
            self.context -= u64::from(request.prompt + request.answer);
            self.complete_request(spec, request, first_token, on_completed);
        }

        let mut prompt_rows = step.prompt_rows;
        while let Some(front) = self.prefilling.front_mut() {
            let rows = prompt_rows.min(front.request.prompt - front.computed);
            prompt_rows -= rows;
            front.computed += rows;
            if front.computed < front.request.prompt {
                break;
            }

            let request = front.request;
            self.prefilling.pop_front();
            self.start_generating(spec, request, on_completed);
        }
    }

    /// The step that completes a prompt also yields its first token.
    fn start_generating(
        &mut self,
        spec: &EngineSpec,
        request: SimulatedRequest,
        on_completed: &mut impl FnMut(CompletedRequest),
    ) {
        self.tokens += 1;
        if request.answer <= 1 {
            return self.complete_request(spec, request, self.now, on_completed);
        }

        self.context += u64::from(request.prompt) + 1;
        let entry = (request, self.now);
        let slot = match self.free_slots.pop() {
            Some(slot) => {
                self.slots[slot as usize] = entry;
                slot
            }
            None => {
                self.slots.push(entry);
                self.slots.len() as u32 - 1
            }
        };
        self.generating.push(Reverse((self.steps + u64::from(request.answer) - 1, slot)));
    }

    fn complete_request(
        &mut self,
        spec: &EngineSpec,
        request: SimulatedRequest,
        first_token: f64,
        on_completed: &mut impl FnMut(CompletedRequest),
    ) {
        self.pages_free += pages(spec, &request);
        on_completed(CompletedRequest { request, first_token, last_token: self.now });
    }

    /// The number of sequences in the batch.
    fn active(&self) -> usize {
        self.prefilling.len() + self.generating.len()
    }

    /// The number of requests that have not ended.
    pub fn open_requests(&self) -> usize {
        self.queue.len() + self.active()
    }

    /// The time until a request that arrived now would end at the highest clock, if no other one followed.
    pub fn expected(&self, spec: &EngineSpec, prompt: u32, answer: u32) -> f64 {
        let step =
            spec.step.of_generating(self.active() + 1) + spec.step.context_position * self.context as f64;
        let backlog: u32 = self.queue.iter().map(|request| request.prompt - request.cached).sum::<u32>()
            + self.prefilling.iter().map(|sequence| sequence.request.prompt - sequence.computed).sum::<u32>();

        // The batch is full until this many of its sequences have ended.
        let to_end = (self.open_requests() + 1).saturating_sub(spec.sequences);
        let mut ends: Vec<u64> = Vec::new();
        if to_end > 0 {
            ends.extend(self.generating.iter().map(|Reverse((end, _))| end - self.steps));
            ends.sort_unstable();
        }

        let wait =
            to_end.checked_sub(1).map_or(0, |nth| ends.get(nth).or(ends.last()).copied().unwrap_or_default());
        step * (wait + u64::from(answer)) as f64 + f64::from(backlog + prompt) * spec.step.prompt_row
    }

    /// The number of requests without a first token.
    pub fn without_first_token(&self) -> u32 {
        (self.queue.len() + self.prefilling.len()) as u32
    }

    /// The number of generated tokens.
    pub fn tokens(&self) -> u64 {
        self.tokens
    }

    /// Returns the activity since the last call, as shares of that time.
    pub fn take_activity(&mut self) -> Activity {
        let Activity { busy, memory_wait } = std::mem::take(&mut self.activity);
        let span = self.now - self.activity_start;
        self.activity_start = self.now;
        if span > 0.0 {
            Activity { busy: (busy / span).min(1.0), memory_wait: (memory_wait / span).min(1.0) }
        } else {
            Activity::default()
        }
    }

    /// The engine's load report; the speed and the smoothed figures are left at 0.
    pub fn load(&self, spec: &EngineSpec) -> LoadReport {
        let queued = self.queue.iter().map(|request| request.prompt - request.transferred);
        let active = self.prefilling.iter().map(|sequence| sequence.request.prompt - sequence.computed);
        LoadReport {
            queued: self.queue.len() as u32,
            active: self.active() as u32,
            kv_pages_free: self.pages_free,
            kv_pages_total: spec.pages,
            prefill_backlog: queued.chain(active).sum(),
            millitokens_per_second: 0,
            busy_milli: 0,
            sequences: spec.sequences as u32,
        }
    }
}

/// The number of pages that a request reserves, besides those that it shares.
fn pages(spec: &EngineSpec, request: &SimulatedRequest) -> u32 {
    (request.prompt + request.answer - request.cached).div_ceil(spec.page_positions)
}
