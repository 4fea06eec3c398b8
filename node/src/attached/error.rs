//! Errors of an attached engine.

use serde_json::Value;

/// Why an engine did not compute a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EngineError {
    /// It has too many.
    #[error("the engine is full: {0}")]
    Busy(String),
    /// The request is at fault.
    #[error("the engine refuses the request: {0}")]
    Refused(String),
    /// The engine left tokens out that cannot be found.
    #[error("the engine omitted tokens of a multi-token character; retry with another seed")]
    Incomplete,
    /// The engine is at fault.
    #[error("{0}")]
    Failed(String),
    /// The engine has generated something else than the replica that the stream comes from.
    #[error(
        "the engine did not reproduce the response so far: token {position} differs; retry for a new response"
    )]
    Differs { position: usize },
}

/// Returns the message of an error object, or all of it.
pub(super) fn error_text(error: &Value) -> String {
    error.get("message").and_then(Value::as_str).map_or_else(|| error.to_string(), str::to_owned)
}
