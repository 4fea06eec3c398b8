//! The engines of a simulated machine. They outlive the process of their node, unless the machine loses its power.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use helixflow_actors::{GroupLink, GroupLinks, GroupSession, SurvivingEngine};
use helixflow_control::PrefixLog;
use helixflow_model::ShardAssignment;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::gpus::{GpuTable, UsedGpus};
use super::health::EngineHealth;

/// An engine that has been started. It stops when its last owner drops it.
pub(super) struct SimulatedEngine {
    pub(super) shard: ShardAssignment,
    pub(super) _gpus: UsedGpus,
    pub(super) started: Instant,
    pub(super) load_time: Duration,
    /// The start of the engine's group, if it has one.
    pub(super) session: Option<GroupSession>,
    /// Set once the engine is ready.
    pub(super) health: OnceLock<Arc<EngineHealth>>,
    pub(super) prefixes: Mutex<PrefixLog>,
}

impl SimulatedEngine {
    pub(super) fn loaded_at(&self) -> Instant {
        self.started + self.load_time
    }
}

/// An engine with its place in its group, as one process of the node sees it.
pub(super) struct RunningEngine {
    pub(super) engine: Arc<SimulatedEngine>,
    pub(super) link: Option<Arc<GroupLink>>,
}

impl RunningEngine {
    pub(super) fn runs(&self, shard: &ShardAssignment) -> bool {
        let own = &self.engine.shard;
        own.fence == shard.fence && own.model == shard.model
    }

    pub(super) fn progress(&self) -> SurvivingEngine {
        match self.engine.health.get() {
            Some(_) => SurvivingEngine::Ready(self.engine.load_time),
            None => SurvivingEngine::Starting(self.engine.started.elapsed()),
        }
    }
}

/// The GPUs and the engines of one machine since it was last turned on.
#[derive(Default)]
pub(super) struct MachineEngines {
    pub(super) gpus: GpuTable,
    running: Mutex<Vec<Weak<SimulatedEngine>>>,
    /// Keeps the engines running between two processes of the node.
    orphans: Mutex<Vec<Arc<SimulatedEngine>>>,
}

impl MachineEngines {
    pub(super) fn add(&self, engine: SimulatedEngine) -> Arc<SimulatedEngine> {
        let engine = Arc::new(engine);

        let mut running = self.running.lock();
        running.retain(|earlier| earlier.strong_count() > 0);
        running.push(Arc::downgrade(&engine));
        engine
    }

    /// Keeps the engines of a process that is about to be killed.
    pub(super) fn orphan(&self) {
        *self.orphans.lock() = self.running.lock().iter().filter_map(Weak::upgrade).collect();
    }

    pub(super) fn has_orphans(&self) -> bool {
        !self.orphans.lock().is_empty()
    }

    /// Gives a new process the orphans, whose members join their groups again.
    pub(super) fn take_over(&self, links: &GroupLinks) -> Vec<RunningEngine> {
        let survivor = |engine: Arc<SimulatedEngine>| {
            let has_served = engine.health.get().is_some();
            let session = engine.session.clone().map(|session| GroupSession { has_served, ..session });

            let group = engine.shard.group.as_ref().zip(session);
            let link =
                group.map(|(group, session)| Arc::new(links.resume(engine.shard.fence, group, session)));
            RunningEngine { engine, link }
        };

        std::mem::take(&mut *self.orphans.lock()).into_iter().map(survivor).collect()
    }
}
