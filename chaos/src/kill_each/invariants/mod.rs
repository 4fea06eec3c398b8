//! The invariants of an experiment: pure functions of its history.

mod cluster;
mod requests;
#[cfg(test)]
pub(crate) mod sample;

use std::fmt;

use serde::Serialize;

use crate::kill_each::history::History;

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BrokenInvariant {
    /// The invariant's name.
    pub invariant: &'static str,
    /// What was observed instead.
    #[serde(rename = "seen")]
    pub details: String,
}

impl BrokenInvariant {
    fn new(invariant: &'static str, details: impl Into<String>) -> Self {
        Self { invariant, details: details.into() }
    }
}

impl fmt::Display for BrokenInvariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.details)
    }
}

/// Returns all violations; empty when every invariant holds.
#[must_use]
pub fn check(history: &History) -> Vec<BrokenInvariant> {
    let all = [
        requests::requests_end,
        requests::answers_repeat,
        requests::failures_have_a_cause,
        requests::service_continues,
        cluster::processes_return,
        cluster::state_is_sound,
    ];
    all.iter().flat_map(|check| check(history)).collect()
}
