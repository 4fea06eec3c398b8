//! Maps errors to gRPC statuses, the same for every service.
//!
//! Each status has a machine-readable reason (`google.rpc.ErrorInfo`, domain `helixflow`). Where it applies, it also names
//! the invalid field (`BadRequest`) or the time after which to retry (`RetryInfo`).

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The domain of every `ErrorInfo` of this service.
pub const DOMAIN: &str = "helixflow";

/// How long a client should wait before it repeats a refused request, unless a status says otherwise.
pub const RETRY_AFTER: Duration = Duration::from_millis(500);

/// When clients may send a call again, in milliseconds; never if it is negative.
const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Key in the metadata of an error that marks it as the result of a stalled engine.
const STALLED: &str = "stalled";

/// Key in the metadata of a refusal that lasts only until a node has pulled an image.
const PULLING: &str = "pulling";

/// The metadata of a node's error that has its [`EngineFault`].
const ENGINE_FAULT: &str = "helixflow-engine-fault";

/// The engine fault behind a failed request. Only gateways see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum EngineFault {
    /// The engine was down before it got the request, or has lost one of its machines.
    Unavailable,
    /// The engine has failed the request, and still runs.
    Error,
    /// The engine has crashed, and any of its requests may be the cause.
    Crash,
    /// The engine has crashed while this request was on probation.
    CrashOnProbation,
    /// The engine has crashed while another request was on probation.
    CrashOfAnother,
}

impl EngineFault {
    /// Adds the fault to the status of a request.
    pub fn mark(self, mut status: Status) -> Status {
        status.metadata_mut().insert(ENGINE_FAULT, MetadataValue::from_static(self.into()));
        status
    }

    /// Returns the fault in a status, if it has one.
    pub fn of(status: &Status) -> Option<Self> {
        status.metadata().get(ENGINE_FAULT)?.to_str().ok()?.parse().ok()
    }
}

/// The reason why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[warn(missing_docs)]
pub enum Reason {
    /// No model with this name or version is served.
    ///
    /// Next step: list the models with `helixflow status` or `GET /v1/models`.
    UnknownModel,
    /// The coordinator knows no request, file or batch with this id.
    ///
    /// Next step: check the id. For a request, ask the coordinator that served it, soon after it has ended.
    UnknownRequest,
    /// A parameter is invalid or unsupported.
    ///
    /// Next step: correct the field that the error names.
    InvalidParameter,
    /// The model has no LoRA adapter of that name, or the adapter cannot be loaded.
    ///
    /// Next step: check the name with `GET /v1/models`, or correct the adapter's files and add it again.
    UnknownAdapter,
    /// The prompt and the answer exceed the model's context length.
    ///
    /// Next step: shorten the prompt, lower `max_tokens`, or roll the model out with a larger `--context`.
    PromptTooLong,
    /// The caller belongs to another cluster.
    ///
    /// Next step: compare `cluster` and the coordinators' addresses in the configurations.
    WrongCluster,
    /// The other process has sent no handshake, or its release is too old.
    ///
    /// Next step: upgrade the cluster with a stop, as `docs/operate/upgrading.md` describes.
    ProtocolMismatch,
    /// The model has no ready replica.
    ///
    /// Next step: `helixflow status` and `helixflow plan` show why.
    NoReplica,
    /// The model is being downloaded or loaded.
    ///
    /// Next step: retry; `helixflow status` shows the progress.
    ModelLoading,
    /// The server is shutting down.
    ///
    /// Next step: retry, or call another coordinator.
    Draining,
    /// This coordinator may not serve the request: it is outside the tenant's regions, partitioned, or still catching up.
    ///
    /// Next step: call another coordinator.
    WrongCoordinator,
    /// Writes are impossible because no majority of the coordinators responds.
    ///
    /// Next step: start the missing coordinators.
    NoQuorum,
    /// The outcome of a write is unknown, and it may still take effect.
    ///
    /// Next step: check with `helixflow status` before you repeat the command.
    OutcomeUnknown,
    /// The queue of waiting requests is full.
    ///
    /// Next step: retry with backoff, or add replicas with `helixflow model scale`.
    QueueFull,
    /// The tenant, user or API key has reached a rate limit or its concurrency limit.
    ///
    /// Next step: retry after the time that the error names, or ask an admin to raise the limit.
    RateLimitExceeded,
    /// The monthly token quota is used up.
    ///
    /// Next step: ask an admin to raise the quota.
    InsufficientQuota,
    /// The rate limit counters are unavailable, so the request was refused.
    ///
    /// Next step: retry; check Redis, or that the coordinators have a leader.
    QuotaUnknown,
    /// The disk of the Raft log is nearly full.
    ///
    /// Next step: free disk space in the coordinator's `data_dir`.
    DiskLow,
    /// The node runs another generation of the replica.
    ///
    /// Next step: retry.
    StaleGeneration,
    /// The stream lost its replica, and no other one could continue the answer.
    ///
    /// Next step: send the request again.
    CannotResume,
    /// Another running process is the same node, as after cloning a disk.
    ///
    /// Next step: stop the clone, delete its `data_dir` and its configuration, and join it with a new token.
    DuplicateNode,
    /// The state of the cluster does not allow the command.
    ///
    /// Next step: follow the message, which names the conflict.
    Refused,
    /// The value has changed since the revision that a compare-and-set expects.
    ///
    /// Next step: read the value again, then repeat the write.
    RevisionDiffers,
    /// The write session has expired.
    ///
    /// Next step: open a new session.
    SessionExpired,
    /// The change is new in this release, and a coordinator or a node is not upgraded yet.
    ///
    /// Next step: upgrade and start the process that the message names, or remove it.
    LevelTooLow,
    /// The deadline has passed.
    ///
    /// Next step: raise the timeout; `helixflow explain` shows where a request spent its time.
    DeadlineExceeded,
    /// The method or extension is not supported.
    ///
    /// Next step: see `docs/reference/api.md` for what is supported.
    NotServed,
    /// The caller sent no valid certificate, API key or access token.
    ///
    /// Next step: create an API key with `helixflow key create`, or check that the credential has not expired or been
    /// revoked.
    Unauthenticated,
    /// The caller has no permission for this call.
    ///
    /// Next step: use an admin certificate.
    NotAllowed,
    /// A bug or an internal fault of the service.
    ///
    /// Next step: search the logs of the coordinator and the node for the request id.
    Internal,
    /// Engines have crashed or stalled repeatedly on this request, or on an earlier turn of its conversation, so it is refused for an hour.
    ///
    /// Next step: go back before that turn, or begin a new conversation. An admin can read the engine's error with `helixflow logs`, and lift
    /// the block with `helixflow model unblock`.
    RequestCrashesEngine,
}

impl Reason {
    /// Returns the reason as clients see it.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the gRPC code of the reason.
    pub const fn code(self) -> Code {
        match self {
            Self::UnknownModel | Self::UnknownRequest => Code::NotFound,
            Self::InvalidParameter
            | Self::UnknownAdapter
            | Self::PromptTooLong
            | Self::RequestCrashesEngine => Code::InvalidArgument,
            Self::WrongCluster
            | Self::ProtocolMismatch
            | Self::Refused
            | Self::RevisionDiffers
            | Self::DuplicateNode
            | Self::SessionExpired
            | Self::LevelTooLow => Code::FailedPrecondition,
            Self::NoReplica
            | Self::ModelLoading
            | Self::Draining
            | Self::WrongCoordinator
            | Self::NoQuorum
            | Self::QuotaUnknown => Code::Unavailable,
            Self::OutcomeUnknown => Code::Unknown,
            Self::QueueFull | Self::DiskLow | Self::RateLimitExceeded | Self::InsufficientQuota => {
                Code::ResourceExhausted
            }
            Self::StaleGeneration => Code::Aborted,
            Self::CannotResume => Code::DataLoss,
            Self::DeadlineExceeded => Code::DeadlineExceeded,
            Self::NotServed => Code::Unimplemented,
            Self::Unauthenticated => Code::Unauthenticated,
            Self::NotAllowed => Code::PermissionDenied,
            Self::Internal => Code::Internal,
        }
    }

    /// Whether the same request may succeed when repeated later.
    pub const fn is_retryable(self) -> bool {
        matches!(self.code(), Code::Unavailable | Code::ResourceExhausted | Code::Aborted)
    }

    /// Returns the reason in a status, if it has one.
    pub fn of(status: &Status) -> Option<String> {
        status.get_details_error_info().filter(|info| info.domain == DOMAIN).map(|info| info.reason)
    }
}

/// Returns the field of the request that a status names; an empty one for the request as a whole.
pub fn invalid_field(status: &Status) -> Option<String> {
    status.get_details_bad_request()?.field_violations.into_iter().next().map(|violation| violation.field)
}

/// Returns how long a client should wait before it repeats the call, if that may help.
pub fn retry_after(status: &Status) -> Option<Duration> {
    status.get_details_retry_info()?.retry_delay
}

/// Creates a status with a reason.
pub fn status(reason: Reason, message: impl Into<String>) -> Status {
    with_metadata(reason, message, BTreeMap::new())
}

/// Creates the status of a change that has to be repeated once a node has pulled its image.
pub fn pull_status(message: impl Into<String>) -> Status {
    with_metadata(Reason::Refused, message, BTreeMap::from([(PULLING.to_owned(), true.to_string())]))
}

/// Returns whether a status is one of [`pull_status`].
pub fn awaits_pull(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.metadata.contains_key(PULLING))
}

/// Creates the status of a request whose engine has stalled.
pub fn stall_status(reason: Reason, message: impl Into<String>) -> Status {
    with_metadata(reason, message, BTreeMap::from([(STALLED.to_owned(), true.to_string())]))
}

/// Returns whether a status is from [`stall_status`].
pub fn is_stall(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.metadata.contains_key(STALLED))
}

/// Creates a status with a reason and machine-readable metadata.
pub fn with_metadata(
    reason: Reason,
    message: impl Into<String>,
    metadata: BTreeMap<String, String>,
) -> Status {
    let mut details = ErrorDetails::new();
    details.set_error_info(reason.as_str(), DOMAIN, unordered(metadata));
    if reason.is_retryable() {
        details.set_retry_info(Some(RETRY_AFTER));
    }

    let mut status = Status::with_error_details(reason.code(), message, details);
    if reason.code() == Code::ResourceExhausted {
        let pushback = MetadataValue::from(RETRY_AFTER.as_millis() as u64);
        status.metadata_mut().insert(PUSHBACK, pushback);
    }

    status
}

/// Creates the status of a request that exceeds a quota. `subject` has the quota, and `retry_after` tells when a request fits again, if that is
/// soon.
pub fn quota_exceeded(
    reason: Reason,
    subject: &str,
    message: impl Into<String>,
    retry_after: Option<Duration>,
) -> Status {
    let message = message.into();
    let mut details = ErrorDetails::new();
    details.set_error_info(reason.as_str(), DOMAIN, unordered(BTreeMap::new()));
    details.add_quota_failure_violation(subject, message.as_str());

    let mut pushback = MetadataValue::from_static("-1");
    if let Some(delay) = retry_after {
        details.set_retry_info(Some(delay));
        pushback = MetadataValue::from(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
    }

    let mut status = Status::with_error_details(reason.code(), message, details);
    status.metadata_mut().insert(PUSHBACK, pushback);
    status
}

/// Creates an `INVALID_ARGUMENT` status that names the field.
pub fn invalid_argument(field: &str, message: impl Into<String>) -> Status {
    invalid_argument_because(Reason::InvalidParameter, field, message)
}

/// Creates an `INVALID_ARGUMENT` status that names the field, with another reason than `INVALID_PARAMETER`.
pub fn invalid_argument_because(reason: Reason, field: &str, message: impl Into<String>) -> Status {
    let message = message.into();
    let mut details = ErrorDetails::new();
    let metadata = BTreeMap::from([("field".to_owned(), field.to_owned())]);
    details.set_error_info(reason.as_str(), DOMAIN, unordered(metadata));
    details.add_bad_request_violation(field, message.as_str());
    Status::with_error_details(Code::InvalidArgument, message, details)
}

#[expect(
    clippy::disallowed_types,
    reason = "the library's type for this field; nothing iterates over it here"
)]
fn unordered(metadata: BTreeMap<String, String>) -> std::collections::HashMap<String, String> {
    metadata.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_has_a_reason_and_a_retry_delay() {
        let busy = status(Reason::QueueFull, "the queue is full; try again shortly");
        assert_eq!(busy.code(), Code::ResourceExhausted);
        assert_eq!(Reason::of(&busy).as_deref(), Some("QUEUE_FULL"));
        assert_eq!(busy.get_details_retry_info().and_then(|r| r.retry_delay), Some(RETRY_AFTER));
        assert_eq!(busy.metadata().get("grpc-retry-pushback-ms").and_then(|v| v.to_str().ok()), Some("500"));
    }

    #[test]
    fn an_invalid_field_is_named() {
        let bad = invalid_argument("temperature", "temperature must be a number from 0 to 100, got -1");
        let violations =
            bad.get_details_bad_request().map(|details| details.field_violations).unwrap_or_default();
        assert_eq!(violations.first().map(|v| v.field.as_str()), Some("temperature"));
        assert!(!Reason::InvalidParameter.is_retryable());
    }
}
