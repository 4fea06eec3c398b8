//! The options of a benchmark and the outcome of each request.

use serde::{Deserialize, Serialize};

/// Rates are measured in so many parts of the time.
pub(super) const PARTS: usize = 10;

/// What to send, and what counts as a good answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BenchmarkOptions {
    /// The model.
    pub model: String,
    /// Requests per second.
    pub rate: f64,
    /// The seconds in which measured requests arrive.
    pub duration: u32,
    /// The seconds before that, whose requests are not measured.
    pub warm_up: u32,
    /// The number of words in each prompt.
    pub prompt_words: u32,
    /// The number of tokens in each answer.
    pub answer_tokens: u32,
    /// A good answer begins within so many milliseconds.
    pub first_token_limit: u32,
    /// A good answer takes at most so many milliseconds for each further token, on average.
    pub token_limit: u32,
    /// A request without a complete answer after so many seconds has failed.
    pub timeout: u32,
    /// The seed of the arrival times and the prompts.
    pub seed: u64,
}

/// How long an answer took, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct MeasuredAnswer {
    pub(super) first_token: f64,
    /// The mean time between two tokens.
    pub(super) per_token: f64,
    pub(super) total: f64,
    pub(super) tokens: u32,
    pub(super) prompt_tokens: u32,
}

/// The outcome of a measured request: its answer, or why there is none.
pub(super) type Outcome = Result<MeasuredAnswer, String>;
