//! Client-facing request errors, and which of them can be retried on another replica.

use std::time::Duration;

use helixflow_model::{ModelId, NodeId, in_words};
use helixflow_policy::attempts::AttemptFailure;
use helixflow_policy::routing::NoReplica;
use helixflow_proto::error::Reason;
use tonic::Status;

use crate::request::error::RequestError;

/// Reasons that may apply to one replica but not to another, from the least to the most specific: a full queue is more
/// specific than a missing replica.
const TRANSIENT: [Reason; 6] = [
    Reason::NoReplica,
    Reason::CannotResume,
    Reason::UnknownAdapter,
    Reason::Draining,
    Reason::ModelLoading,
    Reason::QueueFull,
];

/// Reasons between gateway and node that a client can do nothing about.
const INTERNAL: [Reason; 3] = [Reason::StaleGeneration, Reason::WrongCluster, Reason::ProtocolMismatch];

/// Returns the error of a request that no replica can take.
pub(crate) fn no_replica(why: &NoReplica) -> RequestError {
    let reason = match why {
        NoReplica::UnknownModel { .. } | NoReplica::UnknownVersion { .. } => Reason::UnknownModel,
        NoReplica::Loading { .. } => Reason::ModelLoading,
        NoReplica::Draining { .. } => Reason::Draining,
        NoReplica::OtherGateway { .. } | NoReplica::Stale { .. } => Reason::WrongCoordinator,
        NoReplica::NoneReady { .. }
        | NoReplica::Failed { .. }
        | NoReplica::NoAdapter { .. }
        | NoReplica::Quarantined { .. }
        | NoReplica::OtherRegions { .. }
        | NoReplica::AllTried { .. } => Reason::NoReplica,
    };
    RequestError::new(reason, why.to_string())
}

/// Returns the error of a request for a model whose fixed number of replicas is 0.
pub(crate) fn scaled_to_zero(model: &ModelId) -> RequestError {
    let text = format!(
        "model {model} is scaled to 0 replicas: `helixflow model scale {model} 1` starts it, and with `--min 0 --max 1` requests do"
    );
    RequestError::new(Reason::NoReplica, text)
}

/// Returns the error of a request for a model whose first replica needs about this long to be ready.
pub(crate) fn starting(model: &ModelId, left: Duration) -> RequestError {
    let time = in_words(left);
    let text = format!("model {model} is still loading, and should be ready in about {time}: retry then");
    RequestError::new(Reason::ModelLoading, text)
}

/// Returns the error of a request whose node does not answer, or whose stream broke off.
pub(crate) fn lost(node: NodeId) -> RequestError {
    RequestError::new(Reason::NoReplica, format!("{node} does not answer: send the request again"))
}

/// The same for a request that the node had accepted.
pub(crate) fn broken_off(node: NodeId, is_silent: bool) -> RequestError {
    RequestError {
        attempt_failure: Some(if is_silent { AttemptFailure::Loss } else { AttemptFailure::Disconnection }),
        ..lost(node)
    }
}

/// Returns the error of a stream that only replicas of another numerics class could continue.
pub(crate) fn other_class(class: &str) -> RequestError {
    let text =
        format!("no replica of numerics class {class:?} can continue the stream: send the request again");
    RequestError::new(Reason::CannotResume, text)
}

/// Whether another replica may accept a request that failed with this error before the first token.
pub(crate) fn is_retryable(error: &RequestError) -> bool {
    TRANSIENT.contains(&error.reason) && !error.is_final
}

/// Whether a stream that ended with this error, after the client has got so many tokens, can go on at another replica.
pub(crate) fn is_movable(error: &RequestError, sent_tokens: u32) -> bool {
    // Before the first token the replica was full. Later it is the client that reads too slowly, and would do so elsewhere too.
    is_retryable(error) && (sent_tokens == 0 || error.reason != Reason::QueueFull)
}

/// Whether a replica has accepted a request and then found that it lacks the model or the adapter. Such a request has lost nothing, so it does
/// not wait for a replica any more than a new request does.
pub(crate) fn is_late_refusal(error: &RequestError, sent_tokens: u32) -> bool {
    sent_tokens == 0 && matches!(error.reason, Reason::ModelLoading | Reason::UnknownAdapter)
}

/// Whether a node's error tells that its replica is at fault, and neither the request nor the load.
pub(crate) fn is_replica_fault(status: &Status) -> bool {
    let reason = Reason::of(status).and_then(|name| name.parse().ok());
    matches!(reason, Some(Reason::NoReplica | Reason::Internal))
}

/// Returns the error of a call to a node as clients see it: only a node gives a reason, the connection does not.
pub(crate) fn node_error(status: Status, node: NodeId) -> RequestError {
    let has_reason = Reason::of(&status).is_some();
    let error = RequestError::from(status);
    if has_reason && !INTERNAL.contains(&error.reason) { error } else { lost(node) }
}

/// Returns the more specific of two replicas' errors.
pub(crate) fn most_specific(one: RequestError, other: RequestError) -> RequestError {
    let rank = |error: &RequestError| {
        TRANSIENT.iter().position(|transient| *transient == error.reason).unwrap_or(TRANSIENT.len())
    };
    if rank(&one) > rank(&other) { one } else { other }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::error::status;
    use tonic::Code;

    use super::*;

    #[test]
    fn an_unknown_model_is_not_found_and_a_missing_replica_is_unavailable() {
        let model = ModelId::new("m").expect("a valid name");
        let unknown = no_replica(&NoReplica::UnknownModel { model: model.clone() });
        assert_eq!(unknown.reason.code(), Code::NotFound);
        let tried = no_replica(&NoReplica::AllTried { model });
        assert_eq!((tried.reason, tried.reason.code()), (Reason::NoReplica, Code::Unavailable));
    }

    #[test]
    fn only_errors_that_another_replica_may_avoid_are_retried() {
        let is_retried = |status| is_retryable(&node_error(status, NodeId(1)));
        for reason in TRANSIENT.iter().chain(&INTERNAL) {
            assert!(is_retried(status(*reason, "")), "{reason:?}");
        }

        for reason in
            [Reason::InvalidParameter, Reason::PromptTooLong, Reason::Internal, Reason::DeadlineExceeded]
        {
            assert!(!is_retried(status(reason, "")), "{reason:?}");
        }

        assert!(is_retried(Status::unknown("connection reset")));
    }

    #[test]
    fn errors_between_gateway_and_node_are_hidden_from_clients() {
        for reason in INTERNAL {
            assert_eq!(node_error(status(reason, ""), NodeId(1)).reason, Reason::NoReplica, "{reason:?}");
        }
        let busy = node_error(status(Reason::QueueFull, "full"), NodeId(1));
        assert_eq!((busy.reason, busy.message.as_str()), (Reason::QueueFull, "full"));
    }

    #[test]
    fn a_full_queue_says_more_than_a_lost_node_and_an_error_of_the_request_most() {
        let by_rank = [Reason::NoReplica, Reason::QueueFull, Reason::PromptTooLong];
        for (less, more) in by_rank.into_iter().zip(by_rank.into_iter().skip(1)) {
            for (first, second) in [(less, more), (more, less)] {
                let error = most_specific(RequestError::new(first, ""), RequestError::new(second, ""));
                assert_eq!(error.reason, more);
            }
        }
    }
}
