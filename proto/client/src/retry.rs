//! The retry policy: decides when a call is safe to retry.

use std::time::Duration;

use helixflow_model::Backoff;
use helixflow_proto::error::Reason;
use tonic::{Code, Status};

use crate::transport::{is_connection_error, is_unprocessed};

/// Rounds over all coordinators before a call fails: enough to outlast a leader election.
const ROUNDS: u32 = 4;
/// The pause between two rounds.
const PAUSE: Backoff = Backoff { first: Duration::from_millis(200), longest: Duration::from_millis(800) };

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// Try the next coordinator after this pause.
    Retry(Duration),
    /// Return the error to the caller.
    GiveUp,
}

/// What a call changes, which decides whether it may be sent twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// It changes nothing and may always be repeated.
    ReadOnly,
    /// The same, for a stream that has begun: it would be lost, so every coordinator is asked.
    Continuation,
    /// A read whose response is a stream that cannot be resumed, such as a backup.
    Download,
    /// The service would apply it twice, so it is repeated only while it cannot have taken effect. An unknown outcome is left
    /// to the caller.
    UnnumberedWrite,
    /// An unnumbered write that reports its progress in a stream.
    LongWrite,
    /// The service applies it once, however often it is sent.
    NumberedWrite,
}

impl CallKind {
    /// Whether the call may be sent again after an unknown outcome.
    pub(crate) const fn is_idempotent(self) -> bool {
        !matches!(self, Self::UnnumberedWrite | Self::LongWrite)
    }

    /// Whether the response is a stream that no other coordinator can continue.
    pub(crate) const fn is_bound_to_coordinator(self) -> bool {
        matches!(self, Self::Download | Self::LongWrite)
    }
}

/// Whether a coordinator has taken a call and could not tell what came of it.
pub(crate) fn is_outcome_unknown(status: &Status) -> bool {
    is_connection_error(status) || Reason::of(status).as_deref() == Some(Reason::OutcomeUnknown.as_str())
}

/// Decides what to do after a failed attempt. `attempts` is the number of attempts including this one, `endpoints` the number
/// of coordinators.
pub(crate) fn next_step(status: &Status, kind: CallKind, attempts: u32, endpoints: u32) -> NextStep {
    // Without a reason the status comes from the transport: nothing answers at this address. A missed ping counts too, although a
    // stalled coordinator may still apply the call: otherwise every stall of a second would fail a write.
    let is_unreachable = status.code() == Code::Unavailable && Reason::of(status).is_none();
    let is = |reason: Reason| Reason::of(status).as_deref() == Some(reason.as_str());

    // A coordinator without a quorum has waited for longer than an election takes, and one in the wrong region stays there.
    let stays_so = is(Reason::NoQuorum) || is(Reason::WrongCoordinator);
    let may_work_elsewhere =
        stays_so || is(Reason::Draining) || (kind == CallKind::Continuation && is(Reason::QueueFull));
    let may_always_repeat = is_unreachable || is_unprocessed(status) || may_work_elsewhere;
    let may_repeat = may_always_repeat || (is_outcome_unknown(status) && kind.is_idempotent());

    let rounds = if stays_so && kind != CallKind::Continuation { 1 } else { ROUNDS };
    if !may_repeat || attempts >= rounds.saturating_mul(endpoints) {
        return NextStep::GiveUp;
    }
    if !attempts.is_multiple_of(endpoints) {
        return NextStep::Retry(Duration::ZERO);
    }

    NextStep::Retry(PAUSE.pause(attempts / endpoints))
}

#[cfg(test)]
mod tests {
    use helixflow_proto::error::status;

    use super::*;

    #[test]
    fn an_unreachable_coordinator_is_skipped_and_each_round_waits_longer() {
        let unreachable = Status::unavailable("connection refused");
        let steps: Vec<NextStep> =
            (1..=6).map(|attempts| next_step(&unreachable, CallKind::UnnumberedWrite, attempts, 3)).collect();
        let now = Duration::ZERO;
        let first = PAUSE.first;
        let second = PAUSE.first * 2;
        let expected = [now, now, first, now, now, second].map(NextStep::Retry);
        assert_eq!(steps, expected);
        assert_eq!(next_step(&unreachable, CallKind::UnnumberedWrite, 12, 3), NextStep::GiveUp);
    }

    #[test]
    fn an_error_that_any_coordinator_would_return_is_not_retried() {
        for reason in
            [Reason::UnknownModel, Reason::InvalidParameter, Reason::QueueFull, Reason::OutcomeUnknown]
        {
            assert_eq!(
                next_step(&status(reason, "no"), CallKind::UnnumberedWrite, 1, 3),
                NextStep::GiveUp,
                "{reason:?}"
            );
        }
    }

    #[test]
    fn each_coordinator_is_asked_once_if_one_lacks_a_quorum_or_is_the_wrong_one() {
        for refusal in [Reason::NoQuorum, Reason::WrongCoordinator].map(|reason| status(reason, "no")) {
            let steps = [1, 2, 3].map(|attempts| next_step(&refusal, CallKind::UnnumberedWrite, attempts, 3));
            assert_eq!(
                steps,
                [NextStep::Retry(Duration::ZERO), NextStep::Retry(Duration::ZERO), NextStep::GiveUp]
            );
        }
    }

    #[test]
    fn after_a_broken_connection_only_repeatable_calls_are_retried() {
        let broken = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::BrokenPipe)));
        let expired = Status::from_error(Box::new(tonic::TimeoutExpired(())));
        for (kind, next) in [
            (CallKind::ReadOnly, NextStep::Retry(Duration::ZERO)),
            (CallKind::NumberedWrite, NextStep::Retry(Duration::ZERO)),
            (CallKind::Download, NextStep::Retry(Duration::ZERO)),
            (CallKind::UnnumberedWrite, NextStep::GiveUp),
            (CallKind::LongWrite, NextStep::GiveUp),
        ] {
            assert_eq!(next_step(&broken, kind, 1, 3), next, "{kind:?}");
            assert_eq!(next_step(&expired, kind, 1, 3), NextStep::GiveUp, "{kind:?}, after its deadline");
        }
    }

    #[test]
    fn a_numbered_write_is_retried_when_its_outcome_is_unknown() {
        let unknown = status(Reason::OutcomeUnknown, "no answer");
        assert_eq!(next_step(&unknown, CallKind::NumberedWrite, 1, 3), NextStep::Retry(Duration::ZERO));
        assert_eq!(next_step(&unknown, CallKind::NumberedWrite, 12, 3), NextStep::GiveUp);
        let expired = status(Reason::SessionExpired, "gone");
        assert_eq!(next_step(&expired, CallKind::NumberedWrite, 1, 3), NextStep::GiveUp);
    }
}
