//! Measures the time per token of an engine in a way that can be compared between replicas.
//!
//! A step that also computes a part of a prompt takes many times as long, so only the steps without one are timed. Each sample says
//! how large the batch was, since the time grows with the sequences and with their tokens.

use std::time::Duration;

use helixflow_model::DecodeSample;

/// The steps of a sample. Speculative decoding sends tokens in bursts, so a single interval says little.
const STEPS: u64 = 16;
/// A sample also ends after this time, or the slowest engines would have too few.
const MAX_TIME: Duration = Duration::from_secs(1);

/// The timer of one engine. Its data-parallel ranks take their steps together, so they share it.
#[derive(Debug, Default)]
pub struct DecodeTimer {
    /// The requests without a first token.
    prompts: u32,
    /// When the last of them ended.
    last_prefill: Duration,
    /// The sequences that generate, and their tokens.
    sequences: u32,
    context_tokens: u64,
    window: Window,
    latest: Option<DecodeSample>,
}

/// The sums over the timed tokens since the last sample.
#[derive(Debug, Default)]
struct Window {
    tokens: u64,
    time: Duration,
    sequences: u64,
    context_tokens: u64,
}

/// A request that the engine has.
#[derive(Debug)]
pub struct TimedRequest {
    sequences: u32,
    tokens: u64,
    last_token: Option<Duration>,
}

impl DecodeTimer {
    /// Records that the engine gets a request.
    pub const fn begin(&mut self, prompt_tokens: u32, sequences: u32) -> TimedRequest {
        self.prompts += 1;
        TimedRequest { sequences, tokens: prompt_tokens as u64, last_token: None }
    }

    /// Records tokens of a request that have arrived together.
    pub fn record(&mut self, request: &mut TimedRequest, tokens: u64, now: Duration) {
        request.tokens += tokens;

        let Some(before) = request.last_token.replace(now) else {
            self.end_prefill(now);
            self.sequences += request.sequences;
            self.context_tokens += request.tokens;
            return;
        };
        self.context_tokens += tokens;

        // The tokens of several choices alternate, so their intervals are shorter than a step.
        if self.prompts == 0 && before >= self.last_prefill && request.sequences == 1 {
            self.add_interval(tokens, now.saturating_sub(before));
        }
    }

    /// Records the end of a request. Call it once.
    pub const fn end(&mut self, request: &TimedRequest, now: Duration) {
        if request.last_token.is_none() {
            return self.end_prefill(now);
        }

        self.sequences -= request.sequences;
        self.context_tokens -= request.tokens;
    }

    /// Returns the latest sample.
    pub const fn latest(&self) -> Option<DecodeSample> {
        self.latest
    }

    const fn end_prefill(&mut self, now: Duration) {
        self.prompts -= 1;
        self.last_prefill = now;
    }

    fn add_interval(&mut self, tokens: u64, time: Duration) {
        self.window.tokens += tokens;
        self.window.time += time;
        self.window.sequences += u64::from(self.sequences) * tokens;
        self.window.context_tokens += self.context_tokens * tokens;

        if self.window.tokens < STEPS * u64::from(self.sequences)
            && self.window.time < MAX_TIME * self.sequences
        {
            return;
        }

        let window = std::mem::take(&mut self.window);
        let micros = u64::try_from(window.time.as_micros()).unwrap_or(u64::MAX);
        self.latest = Some(DecodeSample {
            sequences: u32::try_from(window.sequences / window.tokens).unwrap_or(u32::MAX),
            context_tokens: window.context_tokens / window.tokens,
            token_micros: micros / window.tokens,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An engine with two running requests of 1,000 tokens.
    struct Engine {
        timer: DecodeTimer,
        running: Vec<TimedRequest>,
        now: Duration,
    }

    impl Engine {
        fn new() -> Self {
            let mut timer = DecodeTimer::default();
            let running = vec![timer.begin(1000, 1), timer.begin(1000, 1)];
            Self { timer, running, now: Duration::ZERO }
        }

        fn step(&mut self, steps: u32, millis: u64) {
            for _ in 0..steps {
                self.now += Duration::from_millis(millis);
                self.running.iter_mut().for_each(|request| self.timer.record(request, 1, self.now));
            }
        }
    }

    #[test]
    fn a_sample_has_the_time_of_a_step_with_its_batch() {
        let mut engine = Engine::new();
        engine.step(17, 20);

        let expected = DecodeSample { sequences: 2, context_tokens: 2018, token_micros: 20_000 };
        assert_eq!(engine.timer.latest(), Some(expected));
    }

    #[test]
    fn a_very_slow_engine_has_a_sample_after_each_step() {
        let mut engine = Engine::new();
        engine.step(2, 3000);

        assert_eq!(engine.timer.latest().map(|sample| sample.token_micros), Some(3_000_000));
    }

    #[test]
    fn steps_that_compute_a_prompt_are_not_timed() {
        let mut engine = Engine::new();
        engine.step(8, 20);

        let prompt = engine.timer.begin(200_000, 1);
        engine.step(100, 500);
        engine.timer.end(&prompt, engine.now + Duration::from_millis(1));
        engine.step(1, 500);

        engine.step(10, 20);
        assert_eq!(engine.timer.latest().map(|sample| sample.token_micros), Some(20_000));
    }

    #[test]
    fn a_request_with_several_choices_does_not_make_the_engine_look_fast() {
        let mut engine = Engine::new();
        let mut choices = engine.timer.begin(10, 8);

        for _ in 0..100 {
            (0..8).for_each(|_| engine.timer.record(&mut choices, 1, engine.now));
            engine.step(1, 20);
        }

        let sample = engine.timer.latest().unwrap();
        assert_eq!((sample.sequences, sample.token_micros), (10, 20_000));
    }
}
