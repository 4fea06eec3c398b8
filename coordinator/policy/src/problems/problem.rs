//! One problem of a cluster.

use std::fmt;

use helixflow_model::{ModelId, NodeId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::ProblemKind;

/// The longest cause. It has room for the longest error that a node reports.
const MAX_CAUSE_BYTES: usize = 1500;

/// How urgent a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum ProblemSeverity {
    /// Advice. Nobody is notified.
    Info,
    /// Requests are answered, but an admin should act.
    Warning,
    /// Requests or writes fail, or will do so soon.
    Critical,
}

/// Something that an admin should mend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterProblem {
    /// The name of its [`ProblemKind`]. It is a string, so that a new kind needs no feature level.
    pub name: String,
    /// The thing that the problem concerns, such as a model or a node. Name and subject together identify a problem.
    pub subject: String,
    /// How urgent it is.
    pub severity: ProblemSeverity,
    /// When it began.
    pub since: UnixMillis,
    /// The problem's cause, as a sentence that names the subject.
    pub cause: String,
    /// The step that an admin should take.
    pub next_step: String,
    /// How often it has happened since it began.
    pub count: u32,
    /// The model under which its events are listed.
    pub model: Option<ModelId>,
    /// The node under which its events are listed.
    pub node: Option<NodeId>,
}

impl ClusterProblem {
    /// Returns a problem with the usual severity of its kind. Until it is listed, its beginning is unknown, and lies in the future.
    pub(crate) fn new(
        kind: ProblemKind,
        subject: impl fmt::Display,
        cause: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Self {
        let mut cause = cause.into();
        cause.truncate(cause.floor_char_boundary(MAX_CAUSE_BYTES));

        Self {
            name: kind.to_string(),
            subject: subject.to_string(),
            severity: kind.severity(),
            since: UnixMillis(u64::MAX),
            cause,
            next_step: next_step.into(),
            count: 1,
            model: None,
            node: None,
        }
    }

    pub(super) fn of_model(
        kind: ProblemKind,
        model: &ModelId,
        cause: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Self {
        Self { model: Some(model.clone()), ..Self::new(kind, model, cause, next_step) }
    }

    pub(super) fn of_node(
        kind: ProblemKind,
        node: NodeId,
        cause: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Self {
        Self { node: Some(node), ..Self::new(kind, node, cause, next_step) }
    }

    /// Returns the problem's kind; `None` if a later release has recorded it.
    pub fn kind(&self) -> Option<ProblemKind> {
        self.name.parse().ok()
    }

    /// Whether both are the same problem, perhaps at different times.
    pub fn is_same(&self, other: &Self) -> bool {
        self.name == other.name && self.subject == other.subject
    }
}

impl fmt::Display for ClusterProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.next_step)
    }
}
