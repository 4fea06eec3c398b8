//! The view model of a problem.

use serde::Serialize;

use crate::v1::{self, ProblemSeverity};

/// Something that an admin should mend.
#[derive(Debug, Serialize)]
pub struct ShownProblem {
    /// The stable name of its kind, such as `ModelUnavailable`.
    pub name: String,
    pub subject: String,
    /// "critical", "warning" or "info".
    pub severity: &'static str,
    pub since_unix_ms: u64,
    pub cause: String,
    pub next_step: String,
}

impl From<v1::ClusterProblem> for ShownProblem {
    fn from(wire: v1::ClusterProblem) -> Self {
        let severity = match wire.severity() {
            ProblemSeverity::Critical => "critical",
            ProblemSeverity::Warning | ProblemSeverity::Unspecified => "warning",
            ProblemSeverity::Info => "info",
        };

        let v1::ClusterProblem { name, subject, since_unix_ms, cause, next_step, .. } = wire;
        Self { name, subject, severity, since_unix_ms, cause, next_step }
    }
}
