//! Fencing of desired states: a node never accepts an older state, or an older generation of a replica.
//!
//! A desired state is complete: a shard that it neither assigns nor calls unknown is to be stopped. A state from a higher incarnation (a
//! restored or recovered cluster) is accepted even with a lower epoch; within one incarnation epochs only rise.

use std::collections::BTreeMap;

use helixflow_model::{Epoch, Fence, Incarnation, ModelSpec, ReplicaId, ShardAssignment};
use serde::{Deserialize, Serialize};

/// A shard that a node is to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredShard {
    /// Replica, generation and layers.
    pub replica: ShardAssignment,
    /// The model, with its sources.
    pub spec: ModelSpec,
}

impl DesiredShard {
    /// Returns replica and generation.
    pub const fn fence(&self) -> Fence {
        self.replica.fence
    }

    /// Returns whether the file or chunk with this hash is of the shard's model, and the model may be in a region.
    pub fn shares_with(&self, sha256: &str, region: &helixflow_model::Region) -> bool {
        let Self { replica, spec } = self;
        let has_file = spec.sha256 == sha256
            || spec.files.iter().any(|file| file.sha256 == sha256)
            || replica.chunks.iter().any(|chunk| chunk.sha256 == sha256);
        has_file && (replica.regions.is_empty() || replica.regions.contains(region))
    }
}

/// Everything that a node is to run, as a coordinator sends it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredState {
    /// The incarnation of the cluster.
    pub incarnation: Incarnation,
    /// The index of the log entry that this state comes from.
    pub epoch: Epoch,
    /// The shards to run.
    pub shards: Vec<DesiredShard>,
    /// The shards of an earlier incarnation that keep running as they are, until the cluster adopts or stops them.
    pub unknown: Vec<Fence>,
}

impl DesiredState {
    /// Returns whether a node that has received `other` must ignore this state.
    pub fn is_older_than(&self, other: &Self) -> bool {
        (self.incarnation, self.epoch) < (other.incarnation, other.epoch)
    }
}

/// A desired state is ignored because a newer one was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the desired state ({incarnation}, {epoch}) is older than the accepted one ({accepted_incarnation}, {accepted_epoch})"
)]
pub struct StaleState {
    incarnation: Incarnation,
    epoch: Epoch,
    accepted_incarnation: Incarnation,
    accepted_epoch: Epoch,
}

/// A difference between what runs and what is to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardChange {
    /// Run this shard, in place of an older generation of the same replica if there is one.
    Run(DesiredShard),
    /// Stop this shard.
    Stop(Fence),
    /// This shard goes on. Should it start again, it runs on these GPUs and finds the other nodes at these addresses. An adopted
    /// one may get another name for its version.
    Update(DesiredShard),
}

/// The desired state that a node has accepted; the node ledger keeps it on the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedState {
    /// The incarnation of the cluster.
    pub incarnation: Incarnation,
    /// The newest epoch that was accepted.
    pub epoch: Epoch,
    /// The shards to run.
    #[serde(rename = "assignments")]
    pub shards: BTreeMap<ReplicaId, DesiredShard>,
}

impl AcceptedState {
    /// Returns the state after `desired` is accepted, and the changes that it brings.
    pub fn accept(&self, desired: DesiredState) -> Result<(Self, Vec<ShardChange>), StaleState> {
        let DesiredState { incarnation, epoch, shards, unknown } = desired;
        if (incarnation, epoch) < (self.incarnation, self.epoch) {
            return Err(StaleState {
                incarnation,
                epoch,
                accepted_incarnation: self.incarnation,
                accepted_epoch: self.epoch,
            });
        }

        let is_new_incarnation = incarnation > self.incarnation;
        let mut next = Self { incarnation, epoch, shards: BTreeMap::new() };
        let mut changes = Vec::new();
        for shard in shards {
            let replica = shard.fence().replica;
            let running = self.shards.get(&replica);
            let kept = running.filter(|running| keeps_running(running, &shard, is_new_incarnation));
            let shard = match kept {
                None => {
                    changes.push(ShardChange::Run(shard.clone()));
                    shard
                }
                Some(running) if running.fence() == shard.fence() => {
                    let nodes = |DesiredShard { replica, .. }: &DesiredShard| {
                        (
                            replica.version.clone(),
                            replica.peers.clone(),
                            replica.peer_uuids.clone(),
                            replica.holders.clone(),
                            replica.regions.clone(),
                            replica.gpus.clone(),
                            replica.group.clone(),
                        )
                    };

                    if nodes(running) != nodes(&shard) {
                        changes.push(ShardChange::Update(shard.clone()));
                    }

                    shard
                }
                Some(newer) => newer.clone(),
            };
            next.shards.insert(replica, shard);
        }

        for shard in self.shards.values().filter(|shard| unknown.contains(&shard.fence())) {
            next.shards.entry(shard.fence().replica).or_insert_with(|| shard.clone());
        }

        let stopped = self.shards.iter().filter(|(replica, _)| !next.shards.contains_key(replica));
        changes.extend(stopped.map(|(_, shard)| ShardChange::Stop(shard.fence())));
        Ok((next, changes))
    }
}

/// Returns whether the running shard stays: it has the desired weights, and its generation is the desired one or a newer one of the same
/// incarnation.
fn keeps_running(running: &DesiredShard, desired: &DesiredShard, is_new_incarnation: bool) -> bool {
    // A cluster that an earlier release has restored hands out the same ids again.
    if (&running.spec.id, &running.spec.sha256) != (&desired.spec.id, &desired.spec.sha256) {
        return false;
    }

    let running = running.fence().generation;
    let desired = desired.fence().generation;
    running == desired || (running > desired && !is_new_incarnation)
}

#[cfg(test)]
mod tests;
