//! The GPUs in the replicated state: their kinds, which a node reports when it joins, and the heat of each node.
//!
//! Sensor readings are not replicated. A regional reporter proposes only changed bands and scheduling states, for
//! many nodes in one entry. The record of a node with several GPUs is that of its best one, and so tells whether any GPU takes
//! shards. The heat of each GPU is soft state of the leader.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{Band, Epoch, GpuTraits, ModelSpec, NodeId, SchedulingState};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, MAX_FEATURES, MAX_GPU_KINDS, MAX_HEAT_CHANGES, Node,
    ReplicaPool,
    outcome::{Field, Resource},
};

/// The thermal band and the scheduling state of a GPU, or of the best one of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Heat {
    /// The scheduling state.
    pub scheduling: SchedulingState,
    /// The thermal band.
    pub band: Band,
}

/// A node's heat, and the log index that recorded it; 0 for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeatRecord {
    /// The heat.
    pub heat: Heat,
    /// The log index of the last change.
    pub since: Epoch,
}

impl Heat {
    /// The worse scheduling state and the worse band of two.
    #[must_use]
    pub fn worst(self, other: Self) -> Self {
        Self { scheduling: self.scheduling.max(other.scheduling), band: self.band.max(other.band) }
    }

    /// Whether new shards may be placed on the node.
    pub fn takes_shards(self) -> bool {
        self.scheduling.accepts_shards() && self.band < Band::Hot
    }
}

impl Node {
    /// Whether one of its GPUs meets the model's requirements.
    pub fn supports(&self, spec: &ModelSpec) -> bool {
        spec.requires.is_met_by_any(&self.gpus)
    }
}

impl ClusterState {
    /// Records the heat of nodes. Unknown nodes are skipped, so that they do not block the others.
    ///
    /// This does not make a plan stale: the next plan takes the new heat into account, and a fleet that warms up must
    /// not keep the leader from placing replicas.
    pub(super) fn record_heat(
        &mut self,
        changes: &BTreeMap<NodeId, Heat>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if changes.len() > MAX_HEAT_CHANGES {
            return Err(CommandRefusal::TooMany {
                resource: Resource::HeatChanges,
                limit: MAX_HEAT_CHANGES as u64,
            });
        }

        let since = self.epoch;
        let mut outcome = CommandOutcome::Unchanged;
        for (id, heat) in changes {
            if let Some(node) = self.nodes.get_mut(id)
                && node.heat.heat != *heat
            {
                node.heat = HeatRecord { heat: *heat, since };
                outcome = CommandOutcome::Applied;
            }
        }

        Ok(outcome)
    }

    /// Records the kinds of a node's GPUs, and removes the replicas that none of them can run any more. New replicas
    /// on unsupported GPUs are refused, so routing does not have to check requirements.
    pub(super) fn describe_gpus(
        &mut self,
        id: NodeId,
        gpus: BTreeSet<GpuTraits>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let has_valid_features = |gpu: &GpuTraits| gpu.features.len() <= MAX_FEATURES;
        if gpus.len() > MAX_GPU_KINDS || !gpus.iter().all(has_valid_features) {
            return Err(CommandRefusal::InvalidField { field: Field::Gpus });
        }

        let node = self.nodes.get_mut(&id).ok_or(CommandRefusal::UnknownNode { node: id })?;
        if node.gpus == gpus {
            return Ok(CommandOutcome::Unchanged);
        }

        node.gpus = gpus;
        self.remove_misplaced_replicas(id);
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    /// Removes the replicas that a node may not run any more, since its GPUs or its region changed.
    pub(super) fn remove_misplaced_replicas(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id) else { return };
        let may_run = |pool: &ReplicaPool<'_>| {
            node.supports(pool.spec) && self.version_settings(pool.key).permits(&node.region)
        };
        let misplaced: Vec<_> =
            self.pools().filter(|pool| !may_run(pool)).map(|pool| pool.key.clone()).collect();
        self.replicas.retain(|_, replica| !replica.runs_on(id) || !misplaced.contains(&replica.model));
    }
}
