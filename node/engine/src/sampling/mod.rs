//! Samples the next token from logits. Pure: the same logits, parameters and position in the stream give the same token
//! on every CPU.
//!
//! The order of the steps is that of vLLM's V1 sampler: end-of-sequence mask (`min_tokens`), logit bias, penalties,
//! temperature, min-p, top-k, top-p, draw. Temperature 0 selects the likeliest token after the penalties. Reported
//! log-probabilities are those of the model, before any of these steps (vLLM's `raw_logprobs`).
//!
//! Exactness: the exponential is our own, the logarithm that of the pinned crate `libm` (plain Rust; the platform's
//! differ by CPU), sums run in one fixed order in f64, equal logits rank by lower token id, and each random number is a function of
//! (seed, choice, index of the token). Logits that are not finite are ignored.
//!
//! Stop strings are handled by the text layer.

mod argmax;
mod candidates;
mod constraint;
mod draw;
mod earlier_tokens;
mod exp;
mod logprobs;
mod philox;
mod rank;
mod sampler;
mod stop_conditions;

pub use constraint::{ConstraintFailure, TokenConstraint};
pub use earlier_tokens::EarlierTokens;
pub use logprobs::Logprobs;
pub use philox::RandomKey;
pub use sampler::{NoFiniteLogit, SampledToken, Sampler, SamplingContext};
pub use stop_conditions::StopConditions;
