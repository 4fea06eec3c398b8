//! Request records, as a client observed them. Times are durations since the start of the experiment.

use std::time::Duration;

use helixflow_model::Fence;

/// A complete answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompleteAnswer {
    /// The token ids.
    pub tokens: Vec<u32>,
    /// Their text.
    pub text: String,
}

/// One request of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestRecord {
    /// The client's number.
    pub client: u16,
    /// The prompt's index.
    pub prompt: usize,
    /// When it was sent.
    pub start: Duration,
    /// When its last event, its error or its timeout came.
    pub end: Duration,
    /// The longest time between two tokens.
    pub longest_gap: Duration,
    /// What its stream has told.
    pub stream: StreamRecord,
    /// How it ended.
    pub outcome: RequestOutcome,
}

/// What a client learns from a stream beside its tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamRecord {
    /// The replica at which it began.
    pub fence: Option<Fence>,
    /// The calendar time of its coordinator then, in milliseconds since 1970.
    pub began_unix_ms: Option<i64>,
    /// The time from the request to each token.
    pub token_times: Vec<Duration>,
    /// Whether tokens were computed again after the loss of a node or a coordinator.
    pub was_continued: bool,
    /// What it had sent when it failed; empty after a complete answer.
    pub partial: CompleteAnswer,
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// With a complete answer.
    Answered(CompleteAnswer),
    /// With an error of the service.
    Refused {
        /// The gRPC code, for instance `Unavailable`.
        code: String,
        /// The machine-readable reason, for instance `NO_REPLICA`.
        reason: String,
        /// The error text.
        message: String,
    },
    /// The connection to this coordinator broke.
    ConnectionLost {
        /// Its address.
        endpoint: String,
        /// Whether the response had begun; if not, the client must retry on another coordinator.
        response_started: bool,
    },
    /// It was still open long after its deadline.
    Hung,
}

impl RequestOutcome {
    /// The outcome in tables: `OK`, or the reason of the failure.
    #[must_use]
    pub fn label(&self) -> &str {
        match self {
            Self::Answered(_) => "OK",
            Self::Refused { reason, .. } => reason,
            Self::ConnectionLost { .. } => "CONNECTION_LOST",
            Self::Hung => "HUNG",
        }
    }
}
