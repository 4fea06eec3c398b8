//! Error responses of the HTTP API, in one format that both OpenAI and Anthropic clients can read.

use std::time::Duration;

use axum::Json;
use axum::http::header::{CONTENT_LENGTH, RETRY_AFTER};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use helixflow_proto::error::Reason;
use schemars::JsonSchema;
use serde::Serialize;
use tonic::Code;

use super::wording::{CONTEXT_OVERFLOW, with_overflow_phrases};
use crate::request::error::RequestError;

/// OpenAI's own libraries prefer it to `Retry-After`, which has only whole seconds.
const RETRY_AFTER_MS: HeaderName = HeaderName::from_static("retry-after-ms");

/// Tells OpenAI's and Anthropic's libraries not to send the request again.
const SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");

/// OpenAI's error code for a failed response whose request must not be repeated.
const INVALID_PROMPT: &str = "invalid_prompt";

/// Anthropic's error code for a thread that the server does not have.
const THREAD_NOT_FOUND: &str = "thread_not_found";

/// An error as clients read it.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ErrorBody {
    #[serde(rename = "type")]
    kind: &'static str,
    error: ErrorObject,
}

#[derive(Debug, PartialEq, Serialize, JsonSchema)]
struct ErrorObject {
    /// What is wrong, and what to do next.
    message: String,
    #[serde(rename = "type")]
    kind: &'static str,
    /// The parameter that is wrong.
    param: Option<String>,
    /// The reason, the same as by gRPC, unless the coordinator has `openai_error_codes`.
    code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    details: Option<ErrorDetails>,
}

/// The code where Anthropic's SDK looks for it.
#[derive(Debug, PartialEq, Serialize, JsonSchema)]
struct ErrorDetails {
    error_code: &'static str,
}

/// A refused or failed request.
#[derive(Clone, Debug)]
pub(super) struct ApiError {
    code: StatusCode,
    error: RequestError,
    /// The `code` of the body.
    name: &'static str,
}

impl ApiError {
    /// Answers with another code than that of the reason.
    pub(super) fn with_code(code: StatusCode, error: RequestError) -> Self {
        let name = openai_code(error.reason).filter(|_| error.has_openai_code);
        Self { code, name: name.unwrap_or(error.reason.as_str()), error }
    }

    pub(super) fn thread_not_found() -> Self {
        let error = RequestError::invalid("thread", "threads are not stored: send the whole conversation");
        Self::with_code(StatusCode::NOT_FOUND, error).named(THREAD_NOT_FOUND)
    }

    /// Gives OpenAI's codes to the errors that a repetition cannot cure, since Codex reads only the code. The other APIs keep their own.
    pub(super) fn for_responses(mut self) -> Self {
        if self.error.reason == Reason::PromptTooLong {
            self.name = CONTEXT_OVERFLOW;

            // After status 413, Codex ignores the code and sends the same request again.
            self.code = StatusCode::BAD_REQUEST;
        }

        if self.error.reason == Reason::RequestCrashesEngine {
            self.name = INVALID_PROMPT;
        }

        self
    }

    /// Adds the status to the message of an error that a repetition may cure. A stream has sent status 200 already, and the agent pi
    /// decides by the words of the message whether to try again.
    pub(super) fn in_stream(mut self) -> Self {
        let is_limit =
            self.code == StatusCode::TOO_MANY_REQUESTS && self.error.reason != Reason::InsufficientQuota;
        if is_limit || self.code == StatusCode::SERVICE_UNAVAILABLE {
            self.error.message = format!("{} ({})", self.error.message, self.code);
        }

        self
    }

    /// Reports a chat beyond a limit on its size as a prompt that is too long, after which agents compact their history.
    pub(super) fn for_chat(self) -> Self {
        if self.code != StatusCode::PAYLOAD_TOO_LARGE {
            return self;
        }
        Self::with_code(self.code, RequestError { reason: Reason::PromptTooLong, ..self.error })
    }

    /// Gives it a code that OpenAI's clients know.
    pub(super) const fn named(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    pub(super) const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the code of a failed response. OpenAI's SDKs accept only a few, and Codex needs the one for a context overflow.
    pub(super) fn failure_code(&self) -> &'static str {
        match self.code {
            _ if self.name == CONTEXT_OVERFLOW => CONTEXT_OVERFLOW,
            StatusCode::TOO_MANY_REQUESTS => "rate_limit_exceeded",
            StatusCode::BAD_REQUEST => INVALID_PROMPT,
            _ => "server_error",
        }
    }

    pub(super) fn body(&self) -> ErrorBody {
        let RequestError { reason, message, .. } = &self.error;
        let message = match reason {
            Reason::PromptTooLong => with_overflow_phrases(message),
            _ => message.clone(),
        };

        let error = ErrorObject {
            message,
            kind: kind(self.code),
            param: self.error.field.clone().filter(|field| !field.is_empty()),
            code: self.name,
            details: (self.name == THREAD_NOT_FOUND).then_some(ErrorDetails { error_code: self.name }),
        };
        ErrorBody { kind: "error", error }
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        Self::with_code(http_code(error.reason.code()), error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut reply = (self.code, Json(self.body())).into_response();

        // For the record of the refusal.
        reply.extensions_mut().insert(self.error.reason);
        reply.extensions_mut().insert(self.clone());

        let retry_after = self.error.retry_after();
        if let Some(quota) = self.error.quota {
            reply.headers_mut().extend(quota.headers.into_headers());
        }
        if self.error.reason == Reason::InsufficientQuota {
            reply.headers_mut().insert(SHOULD_RETRY, HeaderValue::from_static("false"));
        }

        if let Some(after) = retry_after {
            let seconds = after.as_millis().div_ceil(Duration::from_secs(1).as_millis()) as u64;
            reply.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
            reply.headers_mut().insert(RETRY_AFTER_MS, HeaderValue::from(after.as_millis() as u64));
        }

        reply
    }
}

/// With `has_openai_codes`, gives a refusal OpenAI's code for its reason, if there is one.
pub(super) fn with_codes(mut response: Response, has_openai_codes: bool) -> Response {
    let error = response.extensions_mut().remove::<ApiError>().filter(|_| has_openai_codes);
    if let Some((name, error)) = error.and_then(|error| Some((openai_code(error.error.reason)?, error))) {
        response.headers_mut().remove(CONTENT_LENGTH);
        *response.body_mut() = Json(error.named(name).body()).into_response().into_body();
    }
    response
}

const fn openai_code(reason: Reason) -> Option<&'static str> {
    match reason {
        Reason::PromptTooLong => Some(CONTEXT_OVERFLOW),
        Reason::UnknownModel => Some("model_not_found"),
        Reason::RateLimitExceeded => Some("rate_limit_exceeded"),
        Reason::InsufficientQuota => Some("insufficient_quota"),
        _ => None,
    }
}

/// Returns the HTTP status for the gRPC code of a reason.
const fn http_code(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::FailedPrecondition => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        // Agents repeat a request after `overloaded_error`, also in the middle of a stream.
        Code::Unavailable | Code::Aborted | Code::DataLoss => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Names the kind of error, as both interfaces do.
const fn kind(code: StatusCode) -> &'static str {
    match code {
        StatusCode::UNAUTHORIZED => "authentication_error",
        StatusCode::FORBIDDEN => "permission_error",
        StatusCode::NOT_FOUND => "not_found_error",
        StatusCode::PAYLOAD_TOO_LARGE => "request_too_large",
        StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
        StatusCode::SERVICE_UNAVAILABLE => "overloaded_error",
        code if code.as_u16() < 500 => "invalid_request_error",
        _ => "api_error",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_its_reason_its_parameter_and_when_to_try_again() {
        let bad = ApiError::from(RequestError::invalid("temperature", "temperature must be a number"));
        assert_eq!(bad.code, StatusCode::BAD_REQUEST);

        let expected = ErrorObject {
            message: "temperature must be a number".to_owned(),
            kind: "invalid_request_error",
            param: Some("temperature".to_owned()),
            code: "INVALID_PARAMETER",
            details: None,
        };
        assert_eq!(bad.body().error, expected);

        let busy = ApiError::from(RequestError::new(Reason::QueueFull, "try again")).into_response();
        assert_eq!(busy.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(busy.headers()[RETRY_AFTER], "1");
        assert_eq!(busy.headers()[RETRY_AFTER_MS], "500");
    }
}
