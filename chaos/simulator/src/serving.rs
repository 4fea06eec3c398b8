//! The serving capacity of each product: a language model that fits on one GPU, with continuous batching.
//!
//! Step times follow the roofline model (Williams, Waterman, Patterson, 2009): weights and keys are read at 80 % of the
//! data sheet's bandwidth, and arithmetic runs at about half of its rate for dense matrices. They estimate a good
//! engine; they are not measurements of `helixflow-engine`. The benchmark `simulator_error` measures how well the
//! batching rules match it.

use crate::arrivals::length_moments;
use crate::{EngineSpec, ProductName, Requests, StepTime};

/// Positions per KV page, as in `helixflow-engine`.
const PAGE_POSITIONS: u32 = 64;
/// Maximum number of queued requests per GPU, as in `helixflow-engine`.
const QUEUE: usize = 64;
/// Maximum rows of a step, and maximum prompt rows beside generating sequences: a typical prompt takes three steps.
const ROWS: usize = 2048;
const PREFILL_ROWS: usize = 512;
/// Fixed cost of a step, such as kernel launches and sampling, in seconds.
const OVERHEAD: f64 = 0.003;
/// A good request has a mean time per token of at most this many steps of a full batch at the highest clock: a full
/// batch with occasional prompts is good, one at 80 % of that speed is not.
const TOKEN_STEPS: f64 = 1.2;
/// Its first token comes within the time of this many steps: about two seconds, some three times what the longest
/// prompts take on an idle GPU.
const FIRST_TOKEN_STEPS: f64 = 80.0;

/// A model on a product. Times are in seconds.
struct ModelProfile {
    sequences: usize,
    /// KV positions that fit beside the weights.
    positions: u32,
    /// Time to read the weights once.
    weights: f64,
    /// Arithmetic for one token of one sequence in a batch.
    row: f64,
    /// Arithmetic for one row of a prompt.
    prompt_row: f64,
    /// Time to read the keys and values of one position.
    position: f64,
}

/// 32 billion parameters of 8 bits (33 GB), 64 layers with 8 heads of keys and values of 128, in 8 bits: 131 kB a
/// position. 3.35 TB/s, about 1000 · 10¹² operations a second.
const H100: ModelProfile = ModelProfile {
    sequences: 32,
    positions: 305_000,
    weights: 0.0123,
    row: 0.000_12,
    prompt_row: 0.000_07,
    position: 0.000_000_049,
};
/// The same model. 2.04 TB/s, about 300 · 10¹² operations a second in 8 bits.
const A100: ModelProfile = ModelProfile {
    sequences: 32,
    positions: 305_000,
    weights: 0.0202,
    row: 0.000_25,
    prompt_row: 0.000_21,
    position: 0.000_000_080,
};
/// 70 billion parameters of 8 bits (71 GB), 80 layers, 164 kB a position. 5.3 TB/s, about 1000 · 10¹² operations a
/// second.
const MI300X: ModelProfile = ModelProfile {
    sequences: 40,
    positions: 620_000,
    weights: 0.0168,
    row: 0.000_20,
    prompt_row: 0.000_14,
    position: 0.000_000_039,
};

/// The service level objective of a good request, in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Objective {
    /// Maximum time to first token.
    pub time_to_first_token: f64,
    /// Maximum mean time per token.
    pub time_per_token: f64,
}

/// The engine of a GPU and its capacity.
#[derive(Clone, Debug, PartialEq)]
pub struct Serving {
    /// The engine.
    pub engine: EngineSpec,
    /// The objective of its requests.
    pub objective: Objective,
    /// Requests per second with a full batch at the highest clock: a load of 1.
    pub capacity: f64,
}

impl Serving {
    /// The engine of a product.
    pub(crate) fn engine(product: ProductName) -> EngineSpec {
        let profile = profile(product);
        let step = StepTime {
            generating: StepTime::linear(OVERHEAD + profile.weights, profile.row, profile.sequences),
            weights: profile.weights,
            prompt_row: profile.prompt_row,
            prompt_position: 0.0,
            context_position: profile.position,
        };

        EngineSpec {
            sequences: profile.sequences,
            rows: ROWS,
            prefill_rows: PREFILL_ROWS,
            queue: QUEUE,
            pages: profile.positions / PAGE_POSITIONS,
            page_positions: PAGE_POSITIONS,
            step,
        }
    }

    /// The engine of a product for requests of these lengths.
    pub fn of(product: ProductName, requests: &Requests) -> Self {
        let profile = profile(product);
        let prompt = length_moments(&requests.prompt);
        let answer = length_moments(&requests.answer);

        // Long answers stay in the batch longer, so the mean over running requests weights each by its length.
        let attended = prompt.mean + answer.mean_square / answer.mean / 2.0;
        let batch = profile.sequences as f64;
        let full = OVERHEAD + profile.weights + batch * (profile.row + profile.position * attended);
        let time_per_request = answer.mean * full / batch + prompt.mean * profile.prompt_row;
        let objective =
            Objective { time_to_first_token: FIRST_TOKEN_STEPS * full, time_per_token: TOKEN_STEPS * full };
        Self { engine: Self::engine(product), objective, capacity: 1.0 / time_per_request }
    }
}

const fn profile(product: ProductName) -> ModelProfile {
    match product {
        ProductName::H100 => H100,
        ProductName::A100 => A100,
        ProductName::Mi300x => MI300X,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CompletedRequest, Lengths, SimulatedEngine, SimulatedRequest};

    const REQUESTS: Requests = Requests {
        prompt: Lengths { median: 1200.0, sigma: 0.0, most: 8000 },
        answer: Lengths { median: 1000.0, sigma: 0.0, most: 8000 },
    };

    #[test]
    fn a_busy_engine_serves_requests_at_its_capacity() {
        for product in [ProductName::H100, ProductName::A100, ProductName::Mi300x] {
            let Serving { engine: spec, capacity, .. } = Serving::of(product, &REQUESTS);
            let mut engine = SimulatedEngine::new(&spec, 0.0);
            let request = SimulatedRequest { prompt: 1200, answer: 1000, ..Default::default() };
            let mut done = 0;
            let seconds = 2000;
            for second in 0..seconds {
                let now = f64::from(second);
                while engine.load(&spec).queued < 8
                    && engine.submit(&spec, SimulatedRequest { arrival: now, ..request })
                {}
                engine.advance(&spec, now + 1.0, 1.0, &mut |_: CompletedRequest| done += 1);
            }

            let share = f64::from(done) / f64::from(seconds) / capacity;
            assert!((0.95..1.03).contains(&share), "{product:?} runs at {share} of its capacity");
        }
    }
}
