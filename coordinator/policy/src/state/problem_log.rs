//! The log of the problems that have lasted, and of how far each webhook has been told.
//!
//! The leader keeps the log in its memory, and sends from there, so that a full or slow disk silences nothing. It replicates each
//! change, so that the next leader repeats at most the message that was under way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{ModelId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{ClusterEvent, ClusterState, CommandOutcome};
use crate::problems::{ClusterProblem, ProblemSeverity};

/// The most ended problems that wait for a webhook. Beyond it, the oldest is dropped.
const MAX_ENDED: usize = 64;

/// The open problems, and the ended ones that a webhook has yet to learn of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemLog {
    /// Rises with every change.
    pub revision: u64,
    /// The problems that last.
    pub open: Vec<Incident>,
    /// The problems that have ended, the oldest first.
    pub ended: Vec<Incident>,
    /// The revision up to which each webhook has been told, by its name.
    delivered: BTreeMap<String, u64>,
    /// The measured start of each model that starts slowly, in seconds.
    start_times_s: BTreeMap<ModelId, u64>,
}

/// A problem in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// The problem as it was when it began, last grew worse, or happened again.
    pub problem: ClusterProblem,
    /// The revision in which it began or last grew worse.
    pub announced: u64,
    /// Whether the problem began as a warning, and has become critical.
    pub was_escalated: bool,
    /// The end of the incident; `None` while it lasts.
    pub end: Option<IncidentEnd>,
}

/// The end of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncidentEnd {
    /// When it went away.
    pub time: UnixMillis,
    /// The revision that records this.
    pub revision: u64,
}

impl Incident {
    /// Returns the revision of the last change that webhooks are told of.
    fn changed(&self) -> u64 {
        self.end.map_or(self.announced, |end| end.revision)
    }

    fn event(&self, reason: &str, is_warning: bool, message: String) -> ClusterEvent {
        ClusterEvent {
            time: UnixMillis(0),
            is_warning,
            reason: reason.to_owned(),
            model: self.problem.model.clone(),
            nodes: self.problem.node.into_iter().collect(),
            message,
        }
    }
}

impl ProblemLog {
    /// Returns the open incident of a problem.
    pub fn find_open(&self, problem: &ClusterProblem) -> Option<&Incident> {
        self.open.iter().find(|incident| incident.problem.is_same(problem))
    }

    /// Whether a critical problem lasts.
    pub fn has_critical(&self) -> bool {
        self.open.iter().any(|incident| incident.problem.severity == ProblemSeverity::Critical)
    }

    /// Returns the revision up to which a webhook has been told.
    pub fn delivered(&self, webhook: &str) -> u64 {
        self.delivered.get(webhook).copied().unwrap_or(0)
    }

    /// Returns the incidents that have ended, begun or grown worse after a revision, the ended ones first.
    pub fn news(&self, after: u64) -> impl Iterator<Item = &Incident> {
        self.ended.iter().chain(&self.open).filter(move |incident| incident.changed() > after)
    }

    /// Records that a webhook has been told of all changes up to a revision.
    pub fn record_delivery(&mut self, webhook: &str, revision: u64) {
        if revision > self.delivered(webhook) {
            self.delivered.insert(webhook.to_owned(), revision);
            self.next_revision();
        }
    }

    pub(crate) fn start_time(&self, model: &ModelId) -> Option<Duration> {
        self.start_times_s.get(model).copied().map(Duration::from_secs)
    }

    pub(crate) fn set_start_times(&mut self, start_times_s: BTreeMap<ModelId, u64>) {
        if start_times_s != self.start_times_s {
            self.start_times_s = start_times_s;
            self.next_revision();
        }
    }

    pub(crate) fn begin(&mut self, problem: ClusterProblem) {
        let announced = self.next_revision();
        self.open.push(Incident { problem, announced, was_escalated: false, end: None });
    }

    /// Records that an open problem has grown worse, or has happened again. Any other change of its text is not worth a write.
    pub(crate) fn update(&mut self, problem: &ClusterProblem) {
        let revision = self.revision.saturating_add(1);
        let Some(incident) = self.open.iter_mut().find(|incident| incident.problem.is_same(problem)) else {
            return;
        };

        let is_worse = problem.severity > incident.problem.severity;
        if !is_worse && problem.count == incident.problem.count {
            return;
        }

        if is_worse {
            incident.announced = revision;
            incident.was_escalated = true;
        }

        let severity = problem.severity.max(incident.problem.severity);
        incident.problem = ClusterProblem { since: incident.problem.since, severity, ..problem.clone() };
        self.revision = revision;
    }

    /// Ends a problem, which has had at least so many episodes.
    pub(crate) fn end(&mut self, problem: &ClusterProblem, time: UnixMillis, episodes: u32) {
        let Some(index) = self.open.iter().position(|incident| incident.problem.is_same(problem)) else {
            return;
        };

        let mut incident = self.open.remove(index);
        let time = time.max(incident.problem.since);
        incident.problem.count = incident.problem.count.max(episodes);
        incident.end = Some(IncidentEnd { time, revision: self.next_revision() });

        self.ended.push(incident);
        if self.ended.len() > MAX_ENDED {
            self.ended.remove(0);
        }
    }

    /// Forgets the ended problems that all these webhooks have been told of, and the webhooks that no longer exist.
    pub(crate) fn forget_delivered(&mut self, webhooks: &BTreeSet<String>) {
        let before = (self.ended.len(), self.delivered.len());
        let told_all = webhooks.iter().map(|name| self.delivered(name)).min().unwrap_or(u64::MAX);

        self.ended.retain(|incident| incident.changed() > told_all);
        self.delivered.retain(|name, _| webhooks.contains(name));

        if before != (self.ended.len(), self.delivered.len()) {
            self.next_revision();
        }
    }

    fn next_revision(&mut self) -> u64 {
        self.revision = self.revision.saturating_add(1);
        self.revision
    }

    pub(super) fn is_unused(&self) -> bool {
        self.revision == 0
    }

    /// Returns the events that lead from this log to the next one.
    pub(super) fn events_until(&self, next: &Self) -> Vec<ClusterEvent> {
        let mut events = Vec::new();

        for incident in self.open.iter().filter(|incident| next.find_open(&incident.problem).is_none()) {
            let ClusterProblem { name, subject, .. } = &incident.problem;
            events.push(incident.event("ProblemEnded", false, format!("{name} has ended for {subject}")));
        }

        for incident in &next.open {
            let problem = &incident.problem;
            let reason = match self.find_open(problem).map(|earlier| &earlier.problem) {
                None => "ProblemBegan",
                Some(earlier) if problem.severity > earlier.severity || problem.count > earlier.count => {
                    "ProblemWorsened"
                }
                Some(_) => continue,
            };
            events.push(incident.event(reason, true, format!("{}: {}", problem.name, problem.cause)));
        }

        events
    }
}

impl ClusterState {
    /// The problems that the leader has recorded.
    pub fn problem_log(&self) -> &ProblemLog {
        &self.problem_log
    }

    /// The delayed write of an earlier leader must not undo a later one, so only a higher revision takes effect.
    pub(super) fn record_problems(&mut self, log: ProblemLog) -> CommandOutcome {
        if log.revision <= self.problem_log.revision {
            return CommandOutcome::Unchanged;
        }

        self.problem_log = log.into();
        CommandOutcome::Applied
    }
}
