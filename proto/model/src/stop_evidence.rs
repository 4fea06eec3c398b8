//! The evidence on which a ready engine may be stopped.

use std::fmt;

/// Why a ready engine is stopped. Its next start may take half an hour and begins with an empty cache, so a suspicion is not among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopEvidence {
    /// An admin has ordered it, or has set a policy that demands it, such as a priority, a rollout or autoscaling.
    Order,
    /// The engine has exited, or another engine of its group has.
    Exited,
    /// The engine has failed every probe for its whole stall limit.
    FailedProbes,
    /// The engine keeps failing a check that its version has passed, also with empty caches.
    FailedChecks,
    /// One of its GPUs has failed or overheated.
    FailedGpu,
    /// Another replica is ready in its place.
    ReadySuccessor,
    /// The process of its node has ended, and has not returned within the node's `orphan_timeout_s`.
    AbsentNode,
}

impl fmt::Display for StopEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Order => "an admin's order or policy",
            Self::Exited => "an exited engine",
            Self::FailedProbes => "failed probes",
            Self::FailedChecks => "failed checks",
            Self::FailedGpu => "a failed GPU",
            Self::ReadySuccessor => "a ready successor",
            Self::AbsentNode => "an absent node",
        })
    }
}

impl StopEvidence {
    /// Adds the evidence to the message of an event.
    pub fn annotate(self, message: &str) -> String {
        format!("{message} (evidence: {self})")
    }
}
