//! The shard lifecycle state machine: each event produces at most one action.
//!
//! The supervisor keeps it, since it outlives the actor that fetches, loads and serves. Every event is legal in every
//! stage; one that comes too late to matter changes nothing.

use std::time::Duration;

use crate::{Restart, RestartBudget, RestartPolicy};

/// Consecutive failed starts after which a shard has failed, if they took [`FAILED_START_TIME`] together. The restart budget alone
/// would never run out for an engine that fails after minutes of loading.
const MAX_FAILED_STARTS: u32 = 3;
/// Starts that fail more quickly are cheap, and get the whole restart budget.
const FAILED_START_TIME: Duration = Duration::from_secs(120);

/// The stage of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Accepted, nothing started.
    Assigned,
    /// Its actor fetches and checks the weights.
    Fetching,
    /// Its actor reads the weights into memory and tries them.
    Loading,
    /// It answers requests.
    Ready,
    /// It finishes its streams, or is being killed.
    Draining,
    /// No actor runs; one is started after a short pause.
    Backoff,
    /// No actor runs: the shard failed too often, or in a way that a restart does not cure.
    Failed,
    /// No actor runs: the shard is a member that has ended. The coordinators start all members again under a new generation.
    AwaitsGeneration,
    /// The shard has been removed.
    Removed,
}

/// The part that a shard has in its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardRole {
    /// It restarts by itself.
    Independent,
    /// The first member of a group. Its restart budget counts the failures of all members.
    Head,
    /// Another member of a group.
    Follower,
}

/// Whether a failure is worth a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// A restart may help: the network failed, or the program crashed.
    Retry,
    /// A restart helps only after somebody has changed something: a file is missing, or its address is wrong.
    Later,
    /// A restart cannot help: this node does not support what the shard needs.
    Never,
}

/// Something that has happened to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleEvent {
    /// The node is to run it.
    Assigned,
    /// The weights are on the disk, checked.
    Fetched,
    /// The model is in memory and has generated.
    Loaded,
    /// Its actor failed or panicked.
    Crashed(RetryPolicy),
    /// The pause before a restart is over.
    BackoffElapsed,
    /// The node is no longer to run it.
    Unassigned,
    /// Its actor has ended without an error.
    Ended,
}

/// What the supervisor is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleAction {
    /// Start an actor.
    Start,
    /// Let the actor finish its streams and end.
    Drain,
    /// End the actor at once: it has no requests yet.
    Kill,
    /// Send [`LifecycleEvent::BackoffElapsed`] after this time.
    RestartAfter(Duration),
    /// Remove the shard.
    Remove,
}

/// The lifecycle of one shard.
#[derive(Clone, Debug)]
pub struct Lifecycle {
    stage: Stage,
    /// Whether a restart is scheduled.
    restart_scheduled: bool,
    budget: RestartBudget,
    /// The time at which the latest start began.
    started_at: Duration,
    /// The number of starts since the shard was last ready that have failed, and their total duration.
    failed_starts: (u32, Duration),
    role: ShardRole,
    /// Whether the shard is a member of a group and has begun to load. A member loads once in a generation.
    is_spent: bool,
}

impl Lifecycle {
    /// Returns the lifecycle of a shard that was just accepted.
    pub const fn new(policy: RestartPolicy) -> Self {
        Self {
            stage: Stage::Assigned,
            restart_scheduled: false,
            budget: RestartBudget::new(policy),
            started_at: Duration::ZERO,
            failed_starts: (0, Duration::ZERO),
            role: ShardRole::Independent,
            is_spent: false,
        }
    }

    /// Returns the lifecycle for the next generation of a shard, with the restarts that this one has used.
    #[must_use]
    pub fn next_generation(self, role: ShardRole) -> Self {
        Self { stage: Stage::Assigned, restart_scheduled: false, role, is_spent: false, ..self }
    }

    /// Returns the stage.
    pub const fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the restart budget.
    pub const fn budget(&self) -> &RestartBudget {
        &self.budget
    }

    /// Handles an event at `now`, the time since the process started.
    pub fn step(&mut self, event: LifecycleEvent, now: Duration) -> Option<LifecycleAction> {
        match (self.stage, event) {
            (Stage::Assigned, LifecycleEvent::Assigned) => self.start(now),
            (Stage::Backoff | Stage::Failed, LifecycleEvent::BackoffElapsed) if self.restart_scheduled => {
                if self.is_spent {
                    self.enter(Stage::AwaitsGeneration, None)
                } else {
                    self.start(now)
                }
            }
            (Stage::Fetching, LifecycleEvent::Fetched) => {
                self.is_spent = self.role != ShardRole::Independent;
                self.enter(Stage::Loading, None)
            }
            (Stage::Loading, LifecycleEvent::Loaded) => {
                self.failed_starts = (0, Duration::ZERO);
                self.enter(Stage::Ready, None)
            }
            (Stage::Fetching | Stage::Loading | Stage::Ready, LifecycleEvent::Crashed(retry)) => {
                self.crash(retry, now)
            }
            // An actor that ends although it was not drained has failed.
            (Stage::Fetching | Stage::Loading | Stage::Ready, LifecycleEvent::Ended) => {
                self.crash(RetryPolicy::Retry, now)
            }
            (Stage::Ready, LifecycleEvent::Unassigned) => {
                self.enter(Stage::Draining, Some(LifecycleAction::Drain))
            }
            (Stage::Fetching | Stage::Loading, LifecycleEvent::Unassigned) => {
                self.enter(Stage::Draining, Some(LifecycleAction::Kill))
            }
            (
                Stage::Assigned | Stage::Backoff | Stage::Failed | Stage::AwaitsGeneration,
                LifecycleEvent::Unassigned,
            )
            | (Stage::Draining, LifecycleEvent::Ended | LifecycleEvent::Crashed(_)) => {
                self.enter(Stage::Removed, Some(LifecycleAction::Remove))
            }
            _ => None,
        }
    }

    const fn start(&mut self, now: Duration) -> Option<LifecycleAction> {
        self.restart_scheduled = false;
        self.started_at = now;
        self.enter(Stage::Fetching, Some(LifecycleAction::Start))
    }

    fn crash(&mut self, retry: RetryPolicy, now: Duration) -> Option<LifecycleAction> {
        if retry == RetryPolicy::Never {
            return self.enter(Stage::Failed, None);
        }
        if self.is_spent && self.role == ShardRole::Follower && retry == RetryPolicy::Retry {
            return self.enter(Stage::AwaitsGeneration, None);
        }

        self.restart_scheduled = true;
        let (count, time) = &mut self.failed_starts;
        if self.stage != Stage::Ready {
            *count = count.saturating_add(1);
            *time = time.saturating_add(now.saturating_sub(self.started_at));
        }

        let cannot_start = *count >= MAX_FAILED_STARTS && *time >= FAILED_START_TIME;
        let (stage, pause) = match self.budget.decide(now) {
            _ if retry == RetryPolicy::Later || cannot_start => (Stage::Failed, self.budget.policy().window),
            Restart::After(pause) => (Stage::Backoff, pause),
            Restart::Exhausted(pause) => (Stage::Failed, pause),
        };
        self.enter(stage, Some(LifecycleAction::RestartAfter(pause)))
    }

    const fn enter(&mut self, stage: Stage, action: Option<LifecycleAction>) -> Option<LifecycleAction> {
        self.stage = stage;
        action
    }
}

#[cfg(test)]
mod tests;
