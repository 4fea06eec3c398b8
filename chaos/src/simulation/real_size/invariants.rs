//! Judges what has happened during one fault.

use std::time::Duration;

use helixflow_policy::placement::MIN_WAIT_FOR_RETURN;
use helixflow_policy::routing::GAP_WAIT;
use tokio::time::Instant;

use super::faults::{Episode, Process, Trouble};
use super::layout::{Layout, SiteModel};
use crate::simulation::health::EngineRecord;

/// The time after the end of a fault in which connections are opened again, and a coordinator has started.
const RECONNECT_TIME: Duration = Duration::from_secs(12);
/// Requests are held only in a gap that is no longer.
const SHORT_GAP: Duration = Duration::from_secs(100);

/// A request to one gateway, without any retry.
#[derive(Clone, Debug)]
pub(super) struct SentRequest {
    pub(super) at: Instant,
    pub(super) gateway: u64,
    pub(super) model: &'static str,
    pub(super) error: Option<String>,
}

/// One fault, and the engines after the cluster has recovered from it.
pub(super) struct Aftermath<'a> {
    pub(super) layout: Layout,
    pub(super) models: &'a [SiteModel],
    pub(super) start_time: Duration,
    pub(super) episode: Episode,
    pub(super) began: Instant,
    /// The engines that have run since the fault began.
    pub(super) engines: Vec<EngineRecord>,
}

impl Aftermath<'_> {
    fn members<'e>(&'e self, engine: &'e EngineRecord) -> impl Iterator<Item = &'e EngineRecord> {
        let is_member = move |other: &&EngineRecord| {
            // A replica on one machine restarts within its generation.
            other.shard.fence == engine.shard.fence
                && (engine.shard.group.is_some() || other.ready_at == engine.ready_at)
        };
        self.engines.iter().filter(is_member)
    }

    fn is_healthy(&self, engine: &EngineRecord) -> bool {
        self.members(engine).all(|member| !member.has_exited && !member.is_hung)
    }

    fn priority(&self, engine: &EngineRecord) -> i32 {
        self.models.iter().find(|model| model.name == engine.shard.model.as_str()).unwrap().priority
    }

    /// Describes each healthy engine that was stopped without a permitted reason.
    pub(super) fn wrong_stops(&self) -> Vec<String> {
        let describe = |engine: &EngineRecord| {
            let at = engine.stopped_at?;
            let is_permitted =
                !self.is_healthy(engine) || self.had_successor(engine, at) || self.was_given_up(engine, at);

            let EngineRecord { machine, shard, .. } = engine;
            let after = at - self.began;
            (!is_permitted).then(|| {
                format!("{} on machine {machine} was healthy, and stopped after {after:?}", shard.model)
            })
        };

        self.engines.iter().filter_map(describe).collect()
    }

    fn had_successor(&self, engine: &EngineRecord, at: Instant) -> bool {
        self.engines.iter().any(|other| {
            other.shard.model == engine.shard.model
                && other.shard.fence != engine.shard.fence
                && other.ready_at <= at
                && other.stopped_at.is_none_or(|stopped| stopped > at)
        })
    }

    /// Whether a machine had been silent for the whole wait, and had a member of the engine's group or a more important model.
    fn was_given_up(&self, engine: &EngineRecord, at: Instant) -> bool {
        let Some(silent) = self.episode.trouble.silenced_machine(self.layout) else { return false };

        // A start takes up to a tenth less than the mean, and the record of it may lag by another.
        let wait = self.start_time.mul_f64(0.8).max(MIN_WAIT_FOR_RETURN);
        if (at - self.began).min(self.episode.duration + RECONNECT_TIME) < wait {
            return false;
        }

        let mut on_silent_machine = self.engines.iter().filter(|other| other.machine == silent);
        on_silent_machine.any(|other| {
            let is_own_group = other.shard.group.is_some() && other.shard.fence == engine.shard.fence;
            is_own_group || self.priority(other) > self.priority(engine)
        })
    }

    /// Whether a path has reached a healthy engine of the model while the request could wait.
    pub(super) fn had_to_succeed(&self, request: &SentRequest) -> bool {
        let is_head =
            |engine: &&EngineRecord| engine.shard.group.as_ref().is_none_or(|group| group.rank == 0);
        let has_run_throughout = |member: &EngineRecord| {
            member.ready_at <= self.began
                && member.stopped_at.is_none_or(|stopped| stopped > request.at + 2 * GAP_WAIT)
        };

        let mut heads = self.engines.iter().filter(is_head);
        heads.any(|head| {
            head.shard.model.as_str() == request.model
                && self.is_healthy(head)
                && self.members(head).all(has_run_throughout)
                && self.is_reached(head, request)
        })
    }

    fn is_reached(&self, head: &EngineRecord, request: &SentRequest) -> bool {
        let Episode { trouble, duration } = self.episode;
        let recovered = self.began + duration + RECONNECT_TIME;
        if request.at >= recovered {
            return true;
        }
        if trouble.disables(Process::Coordinator(request.gateway)) {
            return false;
        }

        let is_whole = self.members(head).all(|member| {
            let is_apart = trouble.separates(Process::Node(head.machine), Process::Node(member.machine));
            !is_apart && trouble != Trouble::FrozenEngine(member.machine)
        });
        let has_path = is_whole && trouble.leaves_path(self.layout, request.gateway, head.machine);

        has_path || (duration <= SHORT_GAP && request.at + GAP_WAIT >= recovered)
    }
}
