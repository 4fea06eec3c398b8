//! The engines that an earlier process of the node has left running.
//!
//! For example, the node is upgraded while an engine serves replica 7. The new process finds the engine's folder, opens the pipe to its
//! guard, and joins its group again. The ledger assigns replica 7, so its shard loads as usual, finds the survivor, and
//! [adopts](super::adoption) it instead of starting an engine. A survivor that no shard is assigned for is stopped.

use std::sync::Arc;

use helixflow_actors::{EngineStop, SurvivingEngine};
use helixflow_control::{DesiredShard, StandbyOrders};
use helixflow_model::GpuId;
use parking_lot::Mutex;

use super::member::Member;
use super::record::EngineRecord;
use crate::attached::disk::DiskFolder;
use crate::weights::StagingFolder;

/// An engine that no shard has adopted yet. Dropping it ends the engine and its group.
pub(crate) struct Survivor {
    pub(crate) member: Member,
    /// The record as the earlier process has left it.
    pub(crate) record: EngineRecord,
    pub(super) staging: Option<Arc<StagingFolder>>,
    pub(super) disk: Option<Arc<DiskFolder>>,
}

/// The survivors that are awake, and the ends that the node has missed.
#[derive(Default)]
pub(crate) struct Survivors {
    pub(super) awake: Mutex<Vec<Survivor>>,
    pub(super) missed_stops: Mutex<Vec<(DesiredShard, EngineStop)>>,
}

impl Survivors {
    /// Returns how far the survivor of a shard is, and its GPUs.
    pub(crate) fn find(&self, shard: &DesiredShard) -> Option<(SurvivingEngine, Vec<GpuId>)> {
        let awake = self.awake.lock();
        let survivor = awake.iter().find(|survivor| survivor.record.runs(shard))?;

        Some((survivor.record.progress(), survivor.record.gpus.clone()))
    }

    pub(crate) fn take(&self, shard: &DesiredShard) -> Option<Survivor> {
        self.awake.lock().extract_if(.., |survivor| survivor.record.runs(shard)).next()
    }

    pub(crate) fn take_missed_stops(&self) -> Vec<(DesiredShard, EngineStop)> {
        std::mem::take(&mut self.missed_stops.lock())
    }

    /// Stops the survivors that are not assigned. A node that has lost its ledger keeps them all until a coordinator answers.
    pub(crate) fn stop_unassigned(&self, orders: &StandbyOrders) {
        if orders.assigned.is_empty() && orders.deployed.is_none() {
            return;
        }

        self.awake.lock().retain(|Survivor { record, .. }| {
            let is_assigned = orders.assigned.iter().any(|shard| record.runs(shard));
            if !is_assigned {
                tracing::info!(model = %record.shard.spec.id, "an engine of an earlier process is no longer assigned, and is stopped");
            }

            is_assigned
        });
    }
}
