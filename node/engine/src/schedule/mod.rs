//! The scheduler: continuous batching with chunked prefill over one [`crate::compute::Compute`].
//!
//! A [`Scheduler`] is a state machine without threads, clocks or randomness. [`Scheduler::admit`] adds requests to the
//! batch, [`Scheduler::step`] runs one batch and sends the events. Requests can join and leave at every step.
//!
//! - **Memory is reserved at admission**, for the prompt and up to [`Budget::reserved_tokens`] of the response. A longer
//!   response takes more pages as it grows. If none is free, it returns to the queue and is computed again from the prefix
//!   cache, with the same tokens. No other sequence is ever preempted.
//! - **Decoding goes first.** Each step runs one token of every decoding sequence and then a limited number of prompt
//!   tokens (chunked prefill).
//! - **Spare rows verify drafts.** A step that decodes few sequences can give each of them several tokens.
//! - **The order** within a priority: first the answers that began on another replica, then each tenant in turn, then first come,
//!   first served. A request that does not fit yet is not overtaken by those of its tenant, so that large ones are not starved.
//! - **Choices** of a request share its prompt: the first one computes it, the others start when its full pages are in
//!   the prefix cache, and compute only the partly filled last page themselves.

mod admission;
mod draft;
mod event;
mod plan;
mod prompt_logprobs;
mod request;
mod results;
mod scheduler;
mod sequence;
mod tenants;
mod turns;

pub use draft::{Drafter, NgramDrafter};
pub use event::{RequestEvent, RequestFailure, SinkResponse};
pub use plan::Budget;
pub use request::{Request, RequestLimits, RequestNumber, RequestRefusal};
pub use scheduler::{Scheduler, StepError, StepStats};
