//! The events of a running request, and the receiver's responses.

use helixflow_base::{FinishReason, TokenId, Usage};

use crate::compute::ComputeError;
use crate::sampling::{ConstraintFailure, Logprobs, NoFiniteLogit, SampledToken};

/// An event of one request. [`RequestEvent::End`] or [`RequestEvent::Failed`] is the last one.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestEvent {
    /// The prompt's tokens with their log-probabilities, if requested. The first token has none. This event precedes all others, and
    /// a continuation with generated tokens does not repeat it.
    Prompt(Vec<SampledToken>),
    /// A choice has a new token. The end-of-sequence token that ends a choice is not reported.
    Token {
        /// Index of the choice.
        choice: u32,
        /// Index of the token in the choice, including the tokens of an earlier stream.
        index: u32,
        /// The token.
        token: TokenId,
        /// Log-probabilities, if requested.
        logprobs: Option<Logprobs>,
    },
    /// A choice has ended.
    ChoiceEnd {
        /// Index of the choice.
        choice: u32,
        /// Why it ended.
        finish: FinishReason,
    },
    /// All choices have ended.
    End {
        /// The token usage. `generated` includes the tokens of an earlier stream, so that a continued request is billed
        /// the same.
        usage: Usage,
    },
    /// The request has failed.
    Failed(RequestFailure),
}

/// The receiver's response to an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkResponse {
    /// Continue the request.
    Continue,
    /// The token completed a stop string: end the choice in this step. Only valid for [`RequestEvent::Token`].
    Stop,
    /// The client has disconnected: drop the request in this step, without another event.
    Disconnected,
}

/// The request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestFailure {
    /// The request was cancelled, or its deadline passed.
    #[error("the request was cancelled")]
    Cancelled,
    /// The model returned no finite logit.
    #[error(transparent)]
    Logits(#[from] NoFiniteLogit),
    /// A constraint failed.
    #[error(transparent)]
    Constraint(#[from] ConstraintFailure),
    /// The layers could not be computed. The engine has stopped.
    #[error("the engine has failed and must be loaded again; send the request to another replica")]
    Compute(#[from] ComputeError),
    /// The scheduler's page accounting is inconsistent. The engine has stopped.
    #[error(
        "the engine's page accounting is inconsistent; report this, and send the request to another replica"
    )]
    PageAccounting,
    /// A step panicked. The engine has stopped.
    #[error("the engine panicked and must be loaded again; send the request to another replica")]
    Panicked,
    /// The engine was shut down.
    #[error("the engine was shut down; send the request to another replica")]
    ShutDown,
}
