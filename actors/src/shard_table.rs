//! The shard table: this node's shards, published for the gRPC service and for telemetry reports.
//!
//! The supervisor is the only writer; readers borrow the latest table and never wait for an actor.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_control::DesiredShard;
use helixflow_model::{Fence, Incarnation, LoadReport, NumericsClass, ReplicaId, ShardPhase, ShardReport};

use crate::host::{RunningShard, ShardStatusText};

/// Every shard that this node runs or is to run.
pub type ShardTable<R> = BTreeMap<ReplicaId, ShardSlot<R>>;

/// One shard.
#[derive(Debug)]
pub struct ShardSlot<R> {
    /// What is to run.
    pub desired: Arc<DesiredShard>,
    /// The incarnation of the cluster that wants it.
    pub incarnation: Incarnation,
    /// The phase that coordinators see.
    pub phase: ShardPhase,
    /// What the shard does or waits for, or why it failed.
    pub status_text: ShardStatusText,
    /// The running shard, which answers requests; present while the phase is ready or draining.
    pub running: Option<Arc<R>>,
}

impl<R: RunningShard> ShardSlot<R> {
    /// Returns whether this generation of this replica runs here.
    pub(crate) fn runs(&self, fence: Fence) -> bool {
        self.running.is_some() && self.desired.fence() == fence
    }

    /// Returns the report for coordinators.
    pub fn report(&self) -> ShardReport {
        let desired = &self.desired.replica;
        let running = self.running.as_deref();
        ShardReport {
            fence: desired.fence,
            epoch: desired.epoch,
            model: desired.model.clone(),
            version: desired.version.clone(),
            phase: self.phase,
            detail: self.status_text.latest(),
            numerics: running.map_or_else(|| NumericsClass(String::new()), RunningShard::numerics),
            takes_chat_input: true,
            load: running.map_or_else(LoadReport::default, RunningShard::load),
            gpus: running.map_or_else(|| desired.gpus.clone(), RunningShard::gpus),
        }
    }
}
