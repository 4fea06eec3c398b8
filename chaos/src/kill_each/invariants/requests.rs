//! Invariants of the requests: each ends, answers are reproducible, and failures follow only from a kill.

use helixflow_env::cluster_file::ProcessRole;

use super::BrokenInvariant;
use crate::kill_each::history::{History, Kill};
use crate::kill_each::plan::{DEADLINE, FAILURE_WINDOW};
use crate::load::{RequestOutcome, RequestRecord};

/// The code and reason with which streams end when their node dies.
const NODE_FAILURE: (&str, &str) = ("Unavailable", "NO_REPLICA");

/// Every request ends by its deadline, with an answer or an error.
pub(super) fn requests_end(history: &History) -> Vec<BrokenInvariant> {
    let hung = history.requests.iter().filter(|request| request.outcome == RequestOutcome::Hung);
    hung.map(|request| {
        let details = format!(
            "client {} waited {:?} for prompt {}, past its deadline of {DEADLINE:?}",
            request.client,
            request.end.saturating_sub(request.start),
            request.prompt
        );
        BrokenInvariant::new("requests end", details)
    })
    .collect()
}

/// Every complete answer equals, byte for byte, the reference answer of its prompt.
pub(super) fn answers_repeat(history: &History) -> Vec<BrokenInvariant> {
    let mut broken = Vec::new();
    for request in &history.requests {
        let RequestOutcome::Answered(answer) = &request.outcome else { continue };
        let reference = history.references.get(request.prompt);
        if reference != Some(answer) {
            let common = reference.map_or(0, |expected| {
                expected.tokens.iter().zip(&answer.tokens).take_while(|(a, b)| a == b).count()
            });
            let details = format!(
                "client {} got another answer to prompt {}: the first {common} of its {} tokens match the reference",
                request.client,
                request.prompt,
                answer.tokens.len()
            );
            broken.push(BrokenInvariant::new("answers repeat", details));
        }
    }

    broken
}

/// A request fails only shortly after a kill, and in the way that the kill explains.
///
/// A node that dies ends its streams with `UNAVAILABLE`, reason `NO_REPLICA`. A coordinator that dies breaks the
/// connections of its clients; a client that had not received anything yet retries on another coordinator instead of
/// failing.
pub(super) fn failures_have_a_cause(history: &History) -> Vec<BrokenInvariant> {
    let is_explained = |request: &RequestRecord| history.kills.iter().any(|kill| explains(kill, request));
    let failed = history.requests.iter().filter(|request| is_failure(&request.outcome));
    failed
        .filter(|request| !is_explained(request))
        .map(|request| unexplained_failure(request, &history.kills))
        .collect()
}

/// Hung requests are covered by [`requests_end`].
fn is_failure(outcome: &RequestOutcome) -> bool {
    matches!(outcome, RequestOutcome::Refused { .. } | RequestOutcome::ConnectionLost { .. })
}

fn explains(kill: &Kill, request: &RequestRecord) -> bool {
    let in_time = request.end >= kill.at && request.end <= kill.at + FAILURE_WINDOW;
    let is_consequence = match &request.outcome {
        RequestOutcome::Refused { code, reason, .. } => {
            kill.victim.role == ProcessRole::Node && (code.as_str(), reason.as_str()) == NODE_FAILURE
        }
        RequestOutcome::ConnectionLost { endpoint, response_started } => {
            kill.victim.role == ProcessRole::Coordinator && *endpoint == kill.victim.grpc && *response_started
        }
        RequestOutcome::Answered(_) | RequestOutcome::Hung => false,
    };
    in_time && is_consequence
}

fn unexplained_failure(request: &RequestRecord, kills: &[Kill]) -> BrokenInvariant {
    let last = kills.iter().rfind(|kill| kill.at <= request.end);
    let when = last.map_or_else(
        || "before any kill".to_owned(),
        |kill| format!("{:?} after {} was killed", request.end.saturating_sub(kill.at), kill.victim.id),
    );
    BrokenInvariant::new(
        "failures have a cause",
        format!("client {} failed {when}: {:?}", request.client, request.outcome),
    )
}

/// After every kill, some request that started after it is answered.
pub(super) fn service_continues(history: &History) -> Vec<BrokenInvariant> {
    let next_kills = history.kills.iter().skip(1).map(|kill| Some(kill.at)).chain([None]);
    let outages = history.kills.iter().zip(next_kills).filter(|(kill, next)| {
        let is_between = |at| at >= kill.at && next.is_none_or(|next| at < next);
        let mut answered =
            history.requests.iter().filter(|request| matches!(request.outcome, RequestOutcome::Answered(_)));
        !answered.any(|request| is_between(request.start))
    });

    let broken = outages.map(|(kill, _)| {
        let details =
            format!("no request was answered after {} was killed in round {}", kill.victim.id, kill.round);
        BrokenInvariant::new("service goes on", details)
    });
    broken.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::kill_each::invariants::sample;
    use crate::load::CompleteAnswer;

    #[test]
    fn a_hung_request_breaks_the_invariant() {
        let mut history = sample::healthy();
        assert_eq!(requests_end(&history), []);
        history.requests[0].outcome = RequestOutcome::Hung;
        assert_eq!(requests_end(&history).len(), 1);
    }

    #[test]
    fn one_different_token_or_byte_breaks_the_invariant() {
        let history = sample::healthy();
        assert_eq!(answers_repeat(&history), []);

        for change in [
            |answer: &mut CompleteAnswer| answer.tokens[1] += 1,
            |answer: &mut CompleteAnswer| answer.text.push('!'),
        ] {
            let mut other = history.clone();
            let RequestOutcome::Answered(answer) = &mut other.requests[0].outcome else {
                panic!("it was answered")
            };
            change(answer);
            assert_eq!(answers_repeat(&other).len(), 1);
        }
    }

    fn refused(reason: &str) -> RequestOutcome {
        let code = "Unavailable".to_owned();
        let reason = reason.to_owned();
        RequestOutcome::Refused { code, reason, message: String::new() }
    }

    fn connection_lost(endpoint: &str, response_started: bool) -> RequestOutcome {
        RequestOutcome::ConnectionLost { endpoint: endpoint.to_owned(), response_started }
    }

    /// Counts the violations when one request ends with this outcome, so long after a process of this role was killed.
    fn violations(role: ProcessRole, outcome: RequestOutcome, after: Duration) -> usize {
        let mut history = sample::healthy();
        history.kills[0].victim.role = role;
        history.requests[0].end = history.kills[0].at + after;
        history.requests[0].outcome = outcome;
        failures_have_a_cause(&history).len()
    }

    #[test]
    fn only_failures_that_a_kill_explains_may_follow_it() {
        let node = ProcessRole::Node;
        let coordinator = ProcessRole::Coordinator;
        let soon = Duration::from_secs(1);
        assert_eq!(violations(node, refused("NO_REPLICA"), soon), 0);
        assert_eq!(violations(node, refused("INTERNAL"), soon), 1);
        assert_eq!(violations(coordinator, refused("NO_REPLICA"), soon), 1);
        assert_eq!(violations(coordinator, connection_lost(sample::ADDRESS, true), soon), 0);

        assert_eq!(
            violations(coordinator, connection_lost(sample::ADDRESS, false), soon),
            1,
            "the client should have retried on another coordinator"
        );

        assert_eq!(
            violations(coordinator, connection_lost("127.0.0.1:9", true), soon),
            1,
            "another coordinator"
        );
        assert_eq!(violations(node, connection_lost(sample::ADDRESS, true), soon), 1);
    }

    #[test]
    fn no_request_may_fail_long_after_a_kill() {
        assert_eq!(violations(ProcessRole::Node, refused("NO_REPLICA"), Duration::from_secs(6)), 1);
    }

    #[test]
    fn a_kill_after_which_no_request_is_answered_breaks_the_invariant() {
        let mut history = sample::healthy();
        assert_eq!(service_continues(&history), []);
        history.requests.clear();
        assert_eq!(service_continues(&history).len(), 1);
    }
}
