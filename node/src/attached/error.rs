//! Errors of an attached engine.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, stall_status, status};
use tonic::Status;

use helixflow_actors::ShardError;
use helixflow_model::GpuId;
use serde_json::Value;

/// Why an engine did not compute a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EngineError {
    /// The engine has too many requests.
    #[error("the engine is full: {0}")]
    Busy(String),
    /// The request is at fault.
    #[error("the engine refuses the request: {0}")]
    Refused(String),
    /// A chat that the engine renders exceeds the context.
    #[error("{0}")]
    Overflow(String),
    /// The engine rejects the node's key. The engine's message is left out, because it may quote the key.
    #[error(
        "the engine rejects the node's API key: put the engine's key into the file that `api_key_file` names"
    )]
    Unauthorized,
    /// The engine rejects the node's key on a route for sleep or adapters.
    #[error(
        "the engine rejects the node's admin key: an admin must remove the engine's own admin key from its `command`"
    )]
    AdminUnauthorized,
    /// The engine lacks the route or the model.
    #[error(
        "the engine lacks the route or the model ({0}): check its `dialect`, and the model that it was started with"
    )]
    NotFound(String),
    /// An externally managed engine has changed its model.
    #[error(
        "the engine serves {found} instead of {expected}: restart it with that model, or set `served_model_name` in its \
         configuration if only the name has changed"
    )]
    WrongModel { found: String, expected: String },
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
    /// The engine cannot go on after the tokens of another replica.
    #[error("the engine cannot continue the response, because {0}; retry for a new response")]
    CannotContinue(String),
    /// The node has ended the engine, or its group, after a failure.
    #[error("the engine has stopped; send the request again")]
    Stopped,
    /// The request has outlasted the drain of its replica.
    #[error("the replica was stopped before the request had finished; send the request again")]
    Drained,
    /// Another node of the engine's group is silent.
    #[error("a member of the replica does not answer; send the request again")]
    MemberLost,
    /// The node could not open a connection, which says nothing about the engine.
    #[error("the node has no free file descriptor for a connection to its engine; send the request again")]
    OutOfFiles,
    /// The engine has stalled while it had the request.
    #[error("the engine has stalled; send the request again")]
    Stalled,
    /// The engine has held the request for its stall limit without working on it, while it served later ones.
    #[error("the engine has not worked on the request, although it serves others; send the request again")]
    Parked,
}

impl EngineError {
    pub(super) fn unfinished() -> Self {
        Self::Failed("the engine's stream ended in the middle of the response".to_owned())
    }

    pub(super) fn on_admin_route(self) -> Self {
        if self == Self::Unauthorized { Self::AdminUnauthorized } else { self }
    }

    /// Blames the request if the engine lacks a route that the startup probe has not tried. The replica still serves its other routes.
    pub(super) fn on_optional_route(self) -> Self {
        match self {
            Self::NotFound(text) => {
                Self::Refused(format!("it has no such route for this model ({text}); use another model"))
            }
            Self::Refused(text) if text.contains("tool-call-parser") => Self::Refused(format!(
                "{text}; an admin must name a parser in `tool_call_parsers` of the engine's configuration"
            )),
            other => other,
        }
    }
}

/// The end of an engine's process.
#[derive(Clone, Debug)]
pub(super) struct EngineExit {
    /// The cause and the next step, for a person.
    pub(super) description: String,
    /// Whether the engine has found that its context does not fit into its memory.
    pub(super) is_context_too_long: bool,
}

/// Why an engine cannot be attached.
#[derive(Debug, thiserror::Error)]
pub(super) enum LaunchError {
    #[error("the engine {0} cannot be started")]
    Start(String, #[source] io::Error),
    #[error("the api_key_file {path} of the engine {name} cannot be used")]
    KeyFile { name: String, path: PathBuf, source: io::Error },
    #[error("the engine {name} cannot be used")]
    Unfit { name: String, source: EngineError },
    #[error(
        "the engine {name} needs {needed} GPUs of one kind, but this node has {found}: lower `gpus` in its configuration"
    )]
    TooFewGpus { name: String, needed: usize, found: usize },
    #[error(
        "the GPU {gpu} is divided into partitions, which the node cannot assign: turn MIG off, set the compute partition to \
         SPX, or name a partition in {variable} in the engine's `environment`"
    )]
    Partitioned { gpu: GpuId, variable: String },
    #[error("the engine {name} {}", exit.description)]
    Ended { name: String, exit: EngineExit },
    #[error(
        "the engine {name} generated no token within {limit:?}: {last}; raise start_limit_s if it needs longer"
    )]
    TimedOut { name: String, limit: Duration, last: String },
    #[error(
        "the engine {name} made no progress for {limit:?} while it started: {last}; raise start_stall_limit_s if it is silent for longer"
    )]
    Stalled { name: String, limit: Duration, last: String },
}

impl From<LaunchError> for ShardError {
    fn from(error: LaunchError) -> Self {
        match error {
            LaunchError::TooFewGpus { .. } | LaunchError::Partitioned { .. } => Self::permanent(error),
            // Each further attempt would load the weights again, and end the same way.
            LaunchError::Ended { exit: EngineExit { is_context_too_long: true, .. }, .. } => {
                Self::permanent(error)
            }
            _ => Self::transient(error),
        }
    }
}

/// The places of the message in the errors of the engines, and of FastAPI, on which two of them are built.
const MESSAGE_POINTERS: [&str; 7] =
    ["/error/message", "/message", "/error_message", "/error", "/detail", "/detail/0/msg", ""];

/// Returns only the message of an error. The other members may describe the engine's state, such as the adapters of other tenants.
pub(super) fn error_text(error: &Value) -> String {
    let message = MESSAGE_POINTERS.into_iter().find_map(|pointer| error.pointer(pointer)?.as_str());
    message.unwrap_or("an error without a message, for which an admin can read `helixflow logs`").to_owned()
}

/// The parameters that have the same name at the engine, which may allow a smaller range.
const PARAMETERS: [&str; 7] =
    ["temperature", "repetition_penalty", "top_p", "top_k", "min_p", "min_tokens", "max_tokens"];

/// Returns the status for the client, or for the gateway, which asks another replica. `field` is blamed for a refusal that
/// names no parameter.
pub(super) fn error_status(error: &EngineError, field: &str, is_continued: bool) -> Status {
    let text = error.to_string();
    match error {
        // With tokens, a gateway takes a full queue for that of a client that does not read.
        EngineError::Busy(_) if !is_continued => status(Reason::QueueFull, text),
        EngineError::Busy(_)
        | EngineError::Failed(_)
        | EngineError::Stopped
        | EngineError::MemberLost
        | EngineError::OutOfFiles
        | EngineError::Parked
        | EngineError::Unauthorized
        | EngineError::AdminUnauthorized
        | EngineError::NotFound(_) => status(Reason::NoReplica, text),
        // The replica now waits for its model, which takes an operator, so the gateway must not wait for the replica.
        EngineError::WrongModel { .. } => status(Reason::ModelLoading, text),
        // Another engine has accepted the request, so it is not the client's fault.
        EngineError::Refused(_) | EngineError::Overflow(_) if is_continued => {
            status(Reason::CannotResume, text)
        }
        EngineError::Refused(_) => invalid_argument(refused_parameter(&text).unwrap_or(field), text),
        EngineError::Overflow(_) => invalid_argument_because(Reason::PromptTooLong, field, text),
        EngineError::Drained => status(Reason::Draining, text),
        EngineError::Incomplete => status(Reason::Internal, text),
        EngineError::Differs { .. } | EngineError::CannotContinue(_) => status(Reason::CannotResume, text),
        EngineError::Stalled => stall_status(Reason::NoReplica, text),
    }
}

/// Returns the parameter that an engine's message, such as "temperature must be in [0, 2]", is about.
fn refused_parameter(message: &str) -> Option<&'static str> {
    PARAMETERS.into_iter().find(|name| message.contains(&format!("{name} must ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_message_of_an_error_is_passed_on() {
        for error in [
            json!("why"),
            json!({ "error": "why" }),
            json!({ "error": { "message": "why", "param": "secret" } }),
            json!({ "object": "error", "message": "why" }),
            json!({ "success": false, "error_message": "why", "loaded_adapters": { "secret": "/secret" } }),
            json!({ "detail": "why" }),
            json!({ "detail": [{ "msg": "why", "input": "secret" }] }),
        ] {
            assert_eq!(error_text(&error), "why", "{error}");
        }

        assert!(!error_text(&json!({ "error": { "state": "secret" } })).contains("secret"));
    }

    #[test]
    fn a_refusal_names_the_parameter_that_is_out_of_the_engines_range() {
        for (message, parameter) in [
            ("400 Bad Request: temperature must be in [0, 2], got 3.0.", Some("temperature")),
            ("repetition_penalty must be in (0, 2] (1.0 = no penalty), got 3.0.", Some("repetition_penalty")),
            ("the schema's property temperature has no type", None),
        ] {
            assert_eq!(refused_parameter(message), parameter);
        }
    }
}
