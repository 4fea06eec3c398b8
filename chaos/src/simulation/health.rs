//! The health of a simulated engine: what has happened to it, and what its node's health check makes of that.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{EngineActivity, EngineStop, GroupLink, ShardError};
use helixflow_control::{EngineSign, StallTimer};
use helixflow_model::{ShardAssignment, StopEvidence};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::PlantedBug;
use super::machine::World;

pub(super) const STALL_LIMIT: Duration = Duration::from_secs(120);
/// The silence of a member that ends its group, if that bug is planted.
const PLANTED_GROUP_TIMEOUT: Duration = Duration::from_secs(10);

/// An engine that has become ready. A test changes its condition, and checks its end.
#[derive(Clone, Debug)]
#[cfg_attr(not(test), expect(dead_code, reason = "only tests ask where and since when an engine has run"))]
pub(super) struct EngineRecord {
    /// The number of its machine.
    pub(super) machine: u64,
    pub(super) shard: ShardAssignment,
    pub(super) ready_at: Instant,
    pub(super) stopped_at: Option<Instant>,
    pub(super) has_exited: bool,
    /// Whether the engine is alive, and will never compute again.
    pub(super) is_hung: bool,
    /// Until when it is stopped by a signal.
    pub(super) frozen_until: Option<Instant>,
    /// Whether the engine's next probe gets no answer.
    pub(super) drops_probe: bool,
}

impl EngineRecord {
    fn is_frozen(&self) -> bool {
        self.frozen_until.is_some_and(|until| Instant::now() < until)
    }

    const fn is_broken(&self) -> bool {
        self.has_exited || self.is_hung
    }
}

/// The health check of one engine. Dropping it records that the engine has been stopped.
pub(super) struct EngineHealth {
    world: Arc<World>,
    /// The engine's place among the world's engines.
    index: usize,
    origin: Instant,
    timer: Mutex<StallTimer>,
    suspect_since: Mutex<Option<Instant>>,
}

impl EngineHealth {
    pub(super) fn new(world: &Arc<World>, machine: u64, shard: &ShardAssignment) -> Self {
        let now = Instant::now();
        let mut engines = world.engines.lock();
        engines.push(EngineRecord {
            machine,
            shard: shard.clone(),
            ready_at: now,
            stopped_at: None,
            has_exited: false,
            is_hung: false,
            frozen_until: None,
            drops_probe: false,
        });

        let limit = if world.bug == Some(PlantedBug::OneProbeKills) { Duration::ZERO } else { STALL_LIMIT };
        Self {
            world: Arc::clone(world),
            index: engines.len() - 1,
            origin: now,
            timer: Mutex::new(StallTimer::new(limit)),
            suspect_since: Mutex::default(),
        }
    }

    fn any_member(&self, condition: impl Fn(&EngineRecord) -> bool) -> bool {
        let engines = self.world.engines.lock();
        let fence = engines[self.index].shard.fence;

        let running = engines.iter().filter(|engine| engine.stopped_at.is_none());
        running.filter(|engine| engine.shard.fence == fence).any(condition)
    }

    /// Whether an engine of its replica will never compute again.
    pub(super) fn is_broken(&self) -> bool {
        self.any_member(EngineRecord::is_broken)
    }

    /// Returns the time for which the engine stays frozen.
    pub(super) fn frozen_for(&self) -> Duration {
        let until = self.world.engines.lock()[self.index].frozen_until;
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Judges the engine as a node does, with a probe in every check.
    pub(super) fn check(&self, group: Option<&GroupLink>) -> Result<(), EngineStop> {
        if let Some(failure) = group.and_then(GroupLink::failure) {
            return Err(EngineStop::exited(failure));
        }

        let outcome = self.examine(group);
        outcome.map_err(|stop| match group {
            Some(group) => group.end(stop),
            None => stop,
        })
    }

    fn examine(&self, group: Option<&GroupLink>) -> Result<(), EngineStop> {
        let (has_exited, is_frozen, drops_probe) = {
            let engine = &mut self.world.engines.lock()[self.index];
            (engine.has_exited, engine.is_frozen(), std::mem::take(&mut engine.drops_probe))
        };
        if has_exited {
            return Err(EngineStop::exited(ShardError::transient("the engine has exited")));
        }

        if let Some(group) = group {
            group.record(EngineActivity { is_frozen, has_progress: false });
            self.plant_group_timeout(group)?;

            // Only the head takes probes.
            if group.index() > 0 {
                return Ok(());
            }
        }

        let sign = if group.is_some_and(GroupLink::is_out_of_contact) {
            EngineSign::Unknown
        } else if drops_probe || self.is_broken() || self.any_member(EngineRecord::is_frozen) {
            EngineSign::Failing
        } else {
            EngineSign::Working
        };

        let mut timer = self.timer.lock();
        timer.observe(sign, self.origin.elapsed());
        if timer.has_expired() {
            let error = ShardError::transient("the engine answers no probe");
            return Err(EngineStop { evidence: StopEvidence::FailedProbes, error });
        }

        Ok(())
    }

    fn plant_group_timeout(&self, group: &GroupLink) -> Result<(), EngineStop> {
        let is_counted = self.world.bug == Some(PlantedBug::SilenceEndsGroup) && group.is_suspect();
        let mut since = self.suspect_since.lock();
        *since = is_counted.then(|| since.unwrap_or_else(Instant::now));

        if since.is_some_and(|since| since.elapsed() >= PLANTED_GROUP_TIMEOUT) {
            return Err(EngineStop::exited(ShardError::transient("a member is silent")));
        }

        Ok(())
    }
}

impl Drop for EngineHealth {
    fn drop(&mut self) {
        self.world.engines.lock()[self.index].stopped_at = Some(Instant::now());
    }
}
