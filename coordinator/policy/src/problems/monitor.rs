//! Follows problems over time, and decides when they enter and leave the log from which notifications are sent.
//!
//! With the default delay of a minute, a problem enters once it has lasted a minute, and leaves once it has been gone for a minute. A
//! briefer one is not told on its own. A problem that begins for the third time within an hour is flapping, however brief it is: it
//! enters at once, and stays until it has been gone for a quarter of an hour. So all its further episodes cost no message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use helixflow_model::UnixMillis;

use super::{ClusterProblem, FleetHistory, ProblemInputs, ProblemKind, ProblemSeverity, find_problems};
use crate::state::ProblemLog;

/// The number of episodes within [`FLAPPING_WINDOW`] that make a problem flapping.
const FLAPPING_EPISODES: usize = 3;
const FLAPPING_WINDOW: Duration = Duration::from_hours(1);
/// How long a flapping problem must be gone before it ends, in multiples of the delay.
const FLAPPING_DELAYS: u32 = 15;
/// A shorter start is not worth a write. After a restart of all coordinators, such a model is assumed to start slowly.
const MIN_RECORDED_START: Duration = Duration::from_mins(1);

/// The problems that a log is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogScope {
    /// The cluster's problems, which the leader records.
    Cluster,
    /// The problems that only this coordinator can report, because it is cut off from the majority.
    CutOff,
}

/// The circumstances of an update of a log.
#[derive(Clone, Debug)]
pub struct LogUpdate {
    /// The problems that the log is for.
    pub scope: LogScope,
    /// The configured delay of notifications.
    pub delay: Duration,
    /// Since when this coordinator keeps the log. Some problems show only to the leader, so an earlier absence proves nothing.
    pub kept_since: Duration,
    /// The names of all webhooks.
    pub webhooks: BTreeSet<String>,
}

/// The episodes of one problem.
#[derive(Clone, Debug)]
struct Episodes {
    /// The problem as it was last seen.
    problem: ClusterProblem,
    is_present: bool,
    /// When it last appeared or went away.
    changed: Duration,
    /// The beginnings of its latest episodes within the window.
    beginnings: VecDeque<Duration>,
    /// The number of episodes since it was last gone for a whole window.
    total: u32,
}

impl Episodes {
    fn is_flapping(&self) -> bool {
        let is_routine = self.problem.kind().is_some_and(|kind| kind.delays() > 1);
        self.beginnings.len() >= FLAPPING_EPISODES && !is_routine
    }

    fn begin(&mut self, now: Duration) {
        self.is_present = true;
        self.changed = now;
        self.total = self.total.saturating_add(1);

        self.beginnings.retain(|began| now.saturating_sub(*began) < FLAPPING_WINDOW);
        self.beginnings.push_back(now);
        if self.beginnings.len() > FLAPPING_EPISODES {
            self.beginnings.pop_front();
        }
    }
}

/// One coordinator's observations of the problems: soft state, which begins empty when it starts.
#[derive(Clone, Debug, Default)]
pub struct ProblemMonitor {
    history: FleetHistory,
    /// By name and subject.
    episodes: BTreeMap<(String, String), Episodes>,
    /// The time of the last observation.
    now: Duration,
    wall_clock: UnixMillis,
}

fn key(problem: &ClusterProblem) -> (String, String) {
    (problem.name.clone(), problem.subject.clone())
}

impl ProblemMonitor {
    /// Returns the present problems, each with the time at which it began.
    pub fn problems(&self, inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
        let mut problems = find_problems(inputs, &self.history);

        for problem in &mut problems {
            // The leader's record outlasts restarts, and is the same at every coordinator.
            let recorded = inputs.state.problem_log().find_open(problem).map(|incident| &incident.problem);
            let present = self.episodes.get(&key(problem)).filter(|episodes| episodes.is_present);

            if let Some(earlier) = recorded.or(present.map(|episodes| &episodes.problem)) {
                problem.since = earlier.since;
            }
        }

        problems
    }

    /// Returns the earlier observations of the models and their replicas.
    pub const fn history(&self) -> &FleetHistory {
        &self.history
    }

    /// Adds an observation.
    pub fn observe(&mut self, inputs: &ProblemInputs<'_>) {
        let now = inputs.now;
        self.now = now;
        self.wall_clock = inputs.wall_clock;
        self.history.observe(inputs);

        let mut present: BTreeMap<_, _> =
            self.problems(inputs).into_iter().map(|problem| (key(&problem), problem)).collect();

        for (key, episodes) in &mut self.episodes {
            match present.remove(key) {
                Some(problem) => {
                    episodes.problem = problem;
                    if !episodes.is_present {
                        episodes.begin(now);
                    }
                }
                None if episodes.is_present => {
                    episodes.is_present = false;
                    episodes.changed = now;
                }
                None => {}
            }
        }

        for (key, problem) in present {
            let beginnings = VecDeque::from([now]);
            self.episodes
                .insert(key, Episodes { problem, is_present: true, changed: now, beginnings, total: 1 });
        }

        self.episodes.retain(|_, episodes| {
            episodes.is_present || now.saturating_sub(episodes.changed) < FLAPPING_WINDOW
        });
    }

    /// Brings a log up to the last observation. `replicated` is the cluster's log as this coordinator knows it.
    pub fn update_log(&self, log: &mut ProblemLog, update: &LogUpdate, replicated: &ProblemLog) {
        let open: Vec<ClusterProblem> = log.open.iter().map(|incident| incident.problem.clone()).collect();
        for problem in &open {
            self.end_if_gone(log, problem, update);
        }

        for episodes in self.episodes.values().filter(|episodes| episodes.is_present) {
            let problem = &episodes.problem;
            if log.find_open(problem).is_some() {
                log.update(problem);
            } else if self.is_due(episodes, update) && self.is_in_scope(problem, update.scope, replicated) {
                log.begin(with_flapping_note(episodes));
            }
        }

        if update.scope == LogScope::Cluster {
            self.record_start_times(log);
        }

        log.forget_delivered(&update.webhooks);
    }

    fn is_due(&self, episodes: &Episodes, update: &LogUpdate) -> bool {
        let delays = episodes.problem.kind().map_or(1, ProblemKind::delays);
        let has_lasted = self.now.saturating_sub(episodes.changed) >= update.delay * delays;
        episodes.problem.severity > ProblemSeverity::Info && (has_lasted || episodes.is_flapping())
    }

    fn is_in_scope(&self, problem: &ClusterProblem, scope: LogScope, replicated: &ProblemLog) -> bool {
        let kind = problem.kind();
        let is_own = matches!(kind, Some(ProblemKind::NoQuorum | ProblemKind::CoordinatorReplaced));

        match scope {
            LogScope::Cluster => !is_own,
            LogScope::CutOff if is_own => true,
            // There may be no leader who could tell of the outage.
            LogScope::CutOff => {
                kind == Some(ProblemKind::ModelUnavailable)
                    && replicated.find_open(problem).is_none()
                    && self.lacks_quorum()
            }
        }
    }

    fn lacks_quorum(&self) -> bool {
        let mut present = self.episodes.values().filter(|episodes| episodes.is_present);
        present.any(|episodes| episodes.problem.kind() == Some(ProblemKind::NoQuorum))
    }

    fn end_if_gone(&self, log: &mut ProblemLog, problem: &ClusterProblem, update: &LogUpdate) {
        let episodes = self.episodes.get(&key(problem));
        if episodes.is_some_and(|episodes| episodes.is_present) {
            return;
        }

        let gone_since = episodes.map_or(update.kept_since, |episodes| episodes.changed);
        let watched_for = self.now.saturating_sub(gone_since.max(update.kept_since));
        let flapping = episodes.filter(|episodes| episodes.is_flapping());
        let delays = if flapping.is_some() { FLAPPING_DELAYS } else { 1 };
        if watched_for < update.delay * delays {
            return;
        }

        let gone_ms = u64::try_from(self.now.saturating_sub(gone_since).as_millis()).unwrap_or(u64::MAX);
        let ended = UnixMillis(self.wall_clock.0.saturating_sub(gone_ms));
        log.end(problem, ended, flapping.map_or(0, |episodes| episodes.total));
    }

    /// Records how long the models take to start, which a coordinator must know again after a reboot of its machine.
    fn record_start_times(&self, log: &mut ProblemLog) {
        let mut start_times = BTreeMap::new();
        for model in self.history.models() {
            let recorded = log.start_time(model);
            let start_time = match (self.history.start_time(model), recorded) {
                (Some(measured), Some(recorded)) if measured.abs_diff(recorded) < recorded / 10 => recorded,
                (Some(measured), _) => measured,
                (None, recorded) => recorded.unwrap_or_default(),
            };

            if start_time >= MIN_RECORDED_START {
                start_times.insert(model.clone(), start_time.as_secs());
            }
        }

        log.set_start_times(start_times);
    }
}

fn with_flapping_note(episodes: &Episodes) -> ClusterProblem {
    let mut problem = episodes.problem.clone();
    if episodes.is_flapping() {
        problem.cause =
            format!("{} (this keeps coming back: {} times lately)", problem.cause, episodes.total);
    }

    problem
}
