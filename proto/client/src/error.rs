//! Errors of the client. Each message says what to do next.

use helixflow_env::net::InvalidAddress;
use helixflow_proto::hello::{RELEASE, RELEASE_KEY};
use tonic::{Code, Status};

use crate::transport::{causes, is_connection_error, is_protocol_error};

/// An API key with characters that no key has.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the API key is damaged: copy it again as `helixflow key create` printed it")]
pub struct InvalidKey;

/// A call that failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No coordinator address was given.
    #[error("no endpoint was given: name at least one coordinator as host:port")]
    NoEndpoint,
    /// An address has none of the known forms.
    #[error("the endpoint cannot be used")]
    BadEndpoint {
        /// The address as given.
        address: String,
        /// What is wrong with it.
        #[source]
        source: InvalidAddress,
    },
    /// The service answered with an error, or no coordinator answered.
    #[error("{}", explain(.status, .endpoint, *.attempts))]
    Call {
        /// The last answer.
        status: Box<Status>,
        /// The coordinator that was called last.
        endpoint: String,
        /// The number of attempts.
        attempts: u32,
    },
    /// The stream ended before it was complete.
    #[error("the stream from {endpoint} ended early; send the request again")]
    Truncated {
        /// The coordinator that sent it.
        endpoint: String,
    },
}

impl ClientError {
    /// Converts the status that ended a stream.
    pub(crate) fn from_stream(status: Status, endpoint: String) -> Self {
        if is_connection_error(&status) {
            return Self::Truncated { endpoint };
        }
        Self::Call { status: Box::new(status), endpoint, attempts: 1 }
    }

    /// Returns the status of a failed call.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Call { status, .. } => Some(status),
            _ => None,
        }
    }
}

/// Returns the service's own message, or a hint when the error comes from the transport.
fn explain(status: &Status, endpoint: &str, attempts: u32) -> String {
    let has_reason = helixflow_proto::error::Reason::of(status).is_some();
    let tries = if attempts == 1 { String::new() } else { format!(" (tried {attempts} times)") };
    let release = status.metadata().get(RELEASE_KEY).and_then(|value| value.to_str().ok());

    match status.code() {
        Code::Unimplemented if let Some(release) = release.filter(|release| *release != RELEASE) => format!(
            "the coordinator at {endpoint} runs HelixFlow {release}, which lacks this call of {RELEASE}: finish the upgrade, and try again"
        ),
        _ if !has_reason && has_source(status, "UnknownIssuer") => format!(
            "the certificate of {endpoint} is from an unknown CA. With an API key, set HELIXFLOW_AUTHORITIES to a file with the output of `helixflow certificate authorities`; otherwise join with a new token of this cluster"
        ),
        Code::Unavailable if !has_reason => {
            format!("no coordinator answers at {endpoint}: is the cluster up? ({}){tries}", status.message())
        }
        _ if is_connection_error(status) && !is_protocol_error(status) => {
            let refused = if attempts == 1 {
                ""
            } else {
                "; if that fails too, and you call with a certificate, it may be revoked: join again with a new token"
            };
            format!(
                "the connection to {endpoint} broke before the answer came, so the request may have taken effect: check `helixflow status` before you repeat it{refused}{tries}"
            )
        }
        Code::DeadlineExceeded | Code::Cancelled if !has_reason => {
            format!(
                "{endpoint} did not answer in time: call another coordinator, or raise the timeout{tries}"
            )
        }
        _ if has_reason => format!("{}{tries}", status.message()),
        code => format!(
            "{endpoint} does not answer like a coordinator: give the address of its gRPC port ({code:?}, {:?}){tries}",
            status.message()
        ),
    }
}

/// Whether one of the errors behind a status says this.
fn has_source(status: &Status, text: &str) -> bool {
    status.to_string().contains(text) || causes(status).any(|cause| cause.to_string().contains(text))
}

#[cfg(test)]
mod tests {
    use helixflow_proto::error::{Reason, status};

    use super::*;

    #[test]
    fn an_interrupted_stream_is_truncated_and_an_error_of_the_service_keeps_its_message() {
        let message = |status| ClientError::from_stream(status, "a:1".to_owned()).to_string();
        let broken = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset)));
        assert_eq!(message(broken), "the stream from a:1 ended early; send the request again");
        assert_eq!(message(status(Reason::NoReplica, "node-1 is gone")), "node-1 is gone");
    }

    #[test]
    fn a_call_that_another_release_lacks_is_explained_by_the_upgrade() {
        let mut refusal = status(Reason::NotServed, "unknown method");
        refusal.metadata_mut().insert(RELEASE_KEY, "0.1.6".parse().unwrap());

        let message = explain(&refusal, "a:1", 1);
        assert!(message.contains("runs HelixFlow 0.1.6, which lacks this call"), "{message}");
    }
}
