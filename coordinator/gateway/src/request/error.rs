//! The protocol-independent error of an inference request. The gRPC and HTTP APIs each convert it to their own format.

use std::time::Duration;

use helixflow_policy::attempts::AttemptFailure;
use helixflow_proto::error::{
    EngineFault, RETRY_AFTER, Reason, invalid_argument_because, invalid_field, is_stall, quota_exceeded,
    status,
};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

/// The length of a message, which may quote a request. gRPC sends it in headers, of which clients accept 8 KiB.
const MAX_MESSAGE_BYTES: usize = 2048;
const MAX_FIELD_BYTES: usize = 256;

/// A refused or failed request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct RequestError {
    pub(crate) reason: Reason,
    /// What is wrong, and what to do next.
    pub(crate) message: String,
    /// The field of the request that is wrong; `Some("")` for the request as a whole.
    pub(crate) field: Option<String>,
    /// What to tell about the quota that it exceeds.
    pub(crate) quota: Option<Box<QuotaDetails>>,
    /// The charge to the request's retry budget, if a replica had accepted the request.
    pub(crate) attempt_failure: Option<AttemptFailure>,
    /// Whether no other replica may be tried, whatever the reason.
    pub(crate) is_final: bool,
    /// Whether the HTTP API gives it OpenAI's code in place of its reason.
    pub(crate) has_openai_code: bool,
}

/// A quota that a request exceeds.
#[derive(Clone, Debug)]
pub(crate) struct QuotaDetails {
    /// Who has it.
    pub(crate) subject: String,
    /// When a request fits again, if that is soon.
    pub(crate) retry_after: Option<Duration>,
    /// How much is left, as `x-ratelimit-*` headers.
    pub(crate) headers: MetadataMap,
}

impl RequestError {
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: abridge(message.into(), MAX_MESSAGE_BYTES),
            field: None,
            quota: None,
            attempt_failure: None,
            is_final: false,
            has_openai_code: false,
        }
    }

    /// The error of a request with an invalid field.
    pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Self {
        Self {
            field: Some(abridge(field.to_owned(), MAX_FIELD_BYTES)),
            ..Self::new(Reason::InvalidParameter, message)
        }
    }

    /// Returns how long a client should wait before it sends the request again, if that may help.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match &self.quota {
            Some(quota) => quota.retry_after,
            None => self.reason.is_retryable().then_some(RETRY_AFTER),
        }
    }
}

/// Leaves out the middle of a long text, so that the next step at its end remains.
fn abridge(text: String, limit: usize) -> String {
    if text.len() <= limit {
        return text;
    }
    let start = text.floor_char_boundary(limit / 2);
    let end = text.ceil_char_boundary(text.len() - limit / 2);
    format!("{}…{}", &text[..start], &text[end..])
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        let RequestError { reason, message, field, quota, .. } = error;
        match (field, quota) {
            (Some(field), _) => invalid_argument_because(reason, &field, message),
            (None, Some(quota)) => {
                let mut status = quota_exceeded(reason, &quota.subject, message, quota.retry_after);
                status.metadata_mut().as_mut().extend(quota.headers.into_headers());
                status
            }
            (None, None) => status(reason, message),
        }
    }
}

impl From<Status> for RequestError {
    fn from(status: Status) -> Self {
        let reason = Reason::of(&status).and_then(|name| name.parse().ok());
        let reason = reason.unwrap_or_else(|| closest_reason(status.code()));
        Self {
            field: invalid_field(&status),
            attempt_failure: attempt_failure(&status),
            ..Self::new(reason, status.message())
        }
    }
}

fn attempt_failure(status: &Status) -> Option<AttemptFailure> {
    Some(match EngineFault::of(status) {
        None | Some(EngineFault::Crash) if is_stall(status) => AttemptFailure::Stall,
        None => return None,
        Some(EngineFault::Unavailable) => AttemptFailure::Loss,
        Some(EngineFault::Error | EngineFault::CrashOfAnother) => AttemptFailure::Failure,
        Some(EngineFault::Crash) => AttemptFailure::Crash,
        Some(EngineFault::CrashOnProbation) => AttemptFailure::CrashOnProbation,
    })
}

/// Returns a reason for an error that has none, or one that only a newer build knows.
const fn closest_reason(code: Code) -> Reason {
    match code {
        Code::InvalidArgument | Code::OutOfRange => Reason::InvalidParameter,
        Code::NotFound => Reason::UnknownModel,
        Code::Unavailable | Code::Aborted => Reason::NoReplica,
        Code::ResourceExhausted => Reason::QueueFull,
        Code::DeadlineExceeded => Reason::DeadlineExceeded,
        Code::Unimplemented => Reason::NotServed,
        Code::Unauthenticated => Reason::Unauthenticated,
        Code::PermissionDenied => Reason::NotAllowed,
        Code::FailedPrecondition => Reason::Refused,
        _ => Reason::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_the_same_after_a_call() {
        for error in [
            RequestError::new(Reason::QueueFull, "the queue is full"),
            RequestError::invalid("temperature", "temperature must be a number"),
            RequestError { reason: Reason::PromptTooLong, ..RequestError::invalid("prompt", "too long") },
        ] {
            let reason = error.reason;
            let field = error.field.clone();
            let text = error.message.clone();
            let received = RequestError::from(Status::from(error));
            assert_eq!((received.reason, received.field, received.message), (reason, field, text));
        }
    }

    #[test]
    fn a_reason_that_only_a_newer_build_knows_is_read_by_its_code() {
        for (code, reason) in [
            (Code::ResourceExhausted, Reason::QueueFull),
            (Code::Unavailable, Reason::NoReplica),
            (Code::DataLoss, Reason::Internal),
        ] {
            assert_eq!(RequestError::from(Status::new(code, "")).reason, reason);
        }
    }
}
