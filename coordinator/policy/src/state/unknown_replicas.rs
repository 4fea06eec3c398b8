//! The engines that a restored or recovered cluster finds on its nodes, and their adoption.
//!
//! For example, a backup has `coder` as replica 1 on node 1. Afterwards, node 1 was drained, so that `coder` became replica 2 on node 2,
//! and an admin deployed `chat` as replica 3 on node 1. After the restore, both nodes say what they run:
//!
//! - Node 1 does not run replica 1, so that record goes. The state has no `chat`, so replica 3 is *unknown*: it keeps running and keeps its
//!   GPUs, but gets no requests.
//! - `coder` lacks a replica now, and replica 2 was started with the same settings. It is adopted under its own id, so its node
//!   notices nothing.
//! - When the admin applies `chat` again, replica 3 is adopted in the same way.

use std::collections::BTreeSet;

use helixflow_model::{
    Bytes, Fence, GpuId, LaunchOptions, LayerRange, ModelSpec, NodeId, NodeInventory, Permille, ReplicaId,
    ShardAssignment,
};
use serde::{Deserialize, Serialize};

use super::members::check_limit;
use super::{
    ClusterEvent, ClusterState, CommandOutcome, CommandRefusal, GpuClaim, GpuSet, MAX_REPLICAS, ModelKey,
    ModelMemory, MoveReason, Replica, ReplicaPool, Resource, Shard, Succession, VersionSettings,
};

/// A replica that an earlier incarnation has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownReplica {
    /// The replica's id and generation.
    pub fence: Fence,
    /// The model's version, without the list of files.
    pub spec: ModelSpec,
    /// The shards that nodes have reported so far, the head first.
    pub shards: Vec<UnknownShard>,
}

/// The part of an [`UnknownReplica`] on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownShard {
    /// The node.
    pub node: NodeId,
    /// The shard's place in a group; 0 for any other shard.
    pub rank: u32,
    /// The shard's layers.
    pub layers: LayerRange,
    /// The shard's GPUs, by id, since their indexes change with the node's inventory.
    pub gpus: Vec<GpuId>,
    /// The shard's share of each GPU.
    pub share: Permille,
}

/// The decision about an unknown replica.
enum Fate {
    Adopted(ModelKey),
    Stopped,
    Kept,
}

impl UnknownReplica {
    /// Describes a shard that a node runs.
    pub fn of(node: NodeId, assignment: ShardAssignment, spec: ModelSpec) -> Self {
        let shard = UnknownShard {
            node,
            rank: assignment.group.map_or(0, |group| group.rank),
            layers: assignment.layers,
            gpus: assignment.gpus,
            share: assignment.gpu_share,
        };

        Self { fence: assignment.fence, spec: ModelSpec { files: Vec::new(), ..spec }, shards: vec![shard] }
    }

    /// Whether any of its shards runs on the node.
    pub fn runs_on(&self, node: NodeId) -> bool {
        self.shards.iter().any(|shard| shard.node == node)
    }

    /// Returns the first setting in which a version of the same model would start another engine; `None` if there is none. The
    /// version's name does not count, since each incarnation chooses its own.
    pub fn difference(&self, version: &ModelSpec) -> Option<&'static str> {
        let running = &self.spec;
        let settings = [
            ("weights", running.sha256 == version.sha256 && running.quantization == version.quantization),
            ("engine", running.requires.engine() == version.requires.engine()),
            ("GPUs", running.gpus == version.gpus && running.parallelism == version.parallelism),
            ("context", running.context == version.context),
            ("engine's settings", self.launch_like(version) == version.launch),
            ("recipe", running.recipe == version.recipe),
        ];

        settings.into_iter().find(|(_, is_same)| !is_same).map(|(setting, _)| setting)
    }

    /// Returns the replica's launch options, without the size of a host tier that the cluster has filled in.
    fn launch_like(&self, version: &ModelSpec) -> LaunchOptions {
        let mut launch = self.spec.launch.clone();
        let is_automatic = version.launch.kv_cache.is_some_and(|tiers| tiers.host.is_none());

        if let Some(tiers) = launch.kv_cache.as_mut().filter(|_| is_automatic) {
            tiers.host = None;
        }
        launch
    }

    /// The memory of one of its shards.
    pub fn memory(&self, shard: &UnknownShard) -> Bytes {
        ModelMemory::new(&self.spec, &VersionSettings::default()).of(shard.layers)
    }
}

impl UnknownShard {
    /// Returns the shard's GPUs. It claims none if the node has lost one, or chooses them itself.
    pub fn claim(&self, inventory: &NodeInventory) -> GpuClaim {
        let set = GpuSet::of_ids(inventory, &self.gpus).filter(|set| !set.is_empty());
        set.map(|set| GpuClaim { set, share: self.share }).unwrap_or_default()
    }
}

impl ClusterState {
    /// The engines that nodes run, and that the cluster has not adopted.
    pub fn unknown_replicas(&self) -> &[UnknownReplica] {
        self.recovery().map_or(&[], |recovery| &recovery.unknown)
    }

    /// Replaces what the state believes about an awaited node by what the node runs.
    pub(super) fn take_over_node(
        &mut self,
        node: NodeId,
        running: Option<Vec<UnknownReplica>>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if !self.awaits(node) {
            return Ok(CommandOutcome::Unchanged);
        }

        if let Some(mut running) = running {
            check_limit(self.unknown_replicas().len() + running.len(), MAX_REPLICAS + 1, Resource::Replicas)?;
            running.retain(|replica| matches!(&replica.shards[..], [shard] if shard.node == node));

            let (known, unknown): (Vec<_>, Vec<_>) =
                running.into_iter().partition(|replica| self.has_record_of(replica, node));
            let known: BTreeSet<ReplicaId> = known.iter().map(|replica| replica.fence.replica).collect();

            self.replicas.retain(|id, replica| !replica.runs_on(node) || known.contains(id));
            for replica in unknown {
                self.add_unknown(replica, node);
            }
        }

        if let Some(recovery) = self.recovery_mut() {
            recovery.awaited.remove(&node);
            recovery.succession = Succession::Successor;
        }

        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    fn has_record_of(&self, running: &UnknownReplica, node: NodeId) -> bool {
        self.replicas.get(&running.fence.replica).is_some_and(|record| {
            let has_weights =
                self.pool(&record.model).is_some_and(|pool| pool.spec.sha256 == running.spec.sha256);

            record.generation == running.fence.generation
                && record.runs_on(node)
                && record.model.id == running.spec.id
                && has_weights
        })
    }

    fn add_unknown(&mut self, replica: UnknownReplica, node: NodeId) {
        // An erasure has to reach its files too.
        if replica.spec.disk_tier().is_some() {
            self.kv_cache.disks.insert(node);
        }

        let Some(recovery) = self.recovery_mut() else { return };
        let is_same =
            |other: &&mut UnknownReplica| other.fence == replica.fence && other.spec.id == replica.spec.id;

        match recovery.unknown.iter_mut().find(is_same) {
            Some(other) if other.runs_on(node) => {}
            Some(other) => {
                other.shards.extend(replica.shards);
                other.shards.sort_by_key(|shard| (shard.rank, shard.layers.first));
            }
            None => recovery.unknown.push(replica),
        }
    }

    /// Adopts the unknown replicas that a pool lacks. It follows every change, so that no plan can start an engine in their place.
    pub(super) fn adopt_unknown_replicas(&mut self) {
        if self.unknown_replicas().is_empty() {
            return;
        }

        let mut kept = Vec::new();
        for mut replica in self.unknown_replicas().to_vec() {
            replica.shards.retain(|shard| self.nodes.contains_key(&shard.node));

            let is_kept = match self.fate(&replica) {
                Fate::Adopted(pool) => {
                    !self.adopt_replica(&replica, pool) && !self.is_incomplete_for_good(&replica)
                }
                Fate::Stopped => false,
                Fate::Kept => true,
            };
            if is_kept {
                kept.push(replica);
            }
        }

        if let Some(recovery) = self.recovery_mut() {
            recovery.unknown = kept;
        }
    }

    fn fate(&self, replica: &UnknownReplica) -> Fate {
        if replica.shards.is_empty() {
            return Fate::Stopped;
        }

        // The backup knows such a replica, so it is treated like any other: it stops with its model, or once it has a successor.
        let is_inherited = self.is_inherited(replica);
        let has_lost_node = replica.shards.iter().any(|shard| self.is_node_lost(shard.node));

        if let Some(record) = self.replicas.get(&replica.fence.replica) {
            let is_same_model = self.pool(&record.model).is_some_and(|pool| starts_like(pool, replica));
            let is_record_outdated = record.generation < replica.fence.generation
                && record.shards.iter().any(|shard| self.awaits(shard.node));

            return match (is_same_model, is_record_outdated) {
                (true, true) => Fate::Adopted(record.model.clone()),
                (true, false) if is_inherited && !has_lost_node => Fate::Stopped,
                _ => Fate::Kept,
            };
        }

        let pools: Vec<ReplicaPool<'_>> = self.pools().filter(|pool| starts_like(*pool, replica)).collect();
        let lacking = pools.iter().find(|pool| self.lacks_running_replica(**pool));

        match lacking {
            Some(pool) => Fate::Adopted(pool.key.clone()),
            None if is_inherited && !self.awaits_live_node() && !has_lost_node => Fate::Stopped,
            None => Fate::Kept,
        }
    }

    fn is_inherited(&self, replica: &UnknownReplica) -> bool {
        self.recovery().is_some_and(|recovery| recovery.inherited.contains(&replica.fence.replica))
    }

    /// Whether a replica that the backup knows lacks shards that no node will report any more.
    fn is_incomplete_for_good(&self, replica: &UnknownReplica) -> bool {
        let has_lost_node = replica.shards.iter().any(|shard| self.is_node_lost(shard.node));
        let awaits_nodes = self.recovery().is_some_and(|recovery| !recovery.awaited.is_empty());

        self.is_inherited(replica) && !has_lost_node && !awaits_nodes
    }

    /// Whether a pool has fewer replicas from earlier incarnations than it wants. Those that this one has placed may still be loading,
    /// and then the planner removes them in favour of the adopted ones.
    fn lacks_running_replica(&self, pool: ReplicaPool<'_>) -> bool {
        let counts = |(id, replica): &(&ReplicaId, &Replica)| {
            replica.model == *pool.key
                && self.is_of_earlier_incarnation(**id)
                && replica.shards.iter().all(|shard| !self.is_node_lost(shard.node))
        };

        self.replicas.iter().filter(counts).count() < pool.spec.replicas as usize
    }

    /// Records a replica under its own id. Returns `false` if it lacks shards, or may not run where it does.
    fn adopt_replica(&mut self, unknown: &UnknownReplica, pool: ModelKey) -> bool {
        let selector = &self.version_settings(&pool).node_selector;
        let mut shards = Vec::new();

        for shard in &unknown.shards {
            let Some(node) = self.nodes.get(&shard.node) else { return false };
            if selector.iter().any(|(key, value)| node.inventory.labels.get(key) != Some(value)) {
                return false;
            }

            shards.push(Shard { node: shard.node, layers: shard.layers, gpus: shard.claim(&node.inventory) });
        }

        let Fence { replica: id, generation } = unknown.fence;
        let nodes = shards.iter().map(|shard| shard.node).collect();
        let message = format!("{id} of version {} was running already, and is adopted", pool.version);
        let event = ClusterEvent { nodes, ..ClusterEvent::of_model("ReplicaAdopted", &pool.id, message) };

        let replica =
            Replica { generation, model: pool, shards, placed: self.epoch, reason: MoveReason::Adopted };
        let is_adopted = id.0 > 0
            && generation.0 > 0
            && self.is_of_earlier_incarnation(id)
            && self.insert_replica(id, replica).is_ok();
        if is_adopted {
            self.record_events(vec![event]);
        }

        is_adopted
    }

    pub(super) fn stop_unknown(&mut self, replicas: &BTreeSet<ReplicaId>) -> CommandOutcome {
        let Some(recovery) = self.recovery_mut() else { return CommandOutcome::Unchanged };
        let stopped: Vec<UnknownReplica> =
            recovery.unknown.extract_if(.., |replica| replicas.contains(&replica.fence.replica)).collect();
        if stopped.is_empty() {
            return CommandOutcome::Unchanged;
        }

        let event = |replica: &UnknownReplica| {
            let message = format!("an admin stopped the unknown engine of {}", replica.fence.replica);
            let nodes = replica.shards.iter().map(|shard| shard.node).collect();
            ClusterEvent {
                nodes,
                ..ClusterEvent::of_model("UnknownEngineStopped", &replica.spec.id, message)
            }
        };

        self.record_events(stopped.iter().map(event).collect());
        self.mark_changed();
        CommandOutcome::Applied
    }
}

fn starts_like(pool: ReplicaPool<'_>, replica: &UnknownReplica) -> bool {
    pool.spec.id == replica.spec.id && replica.difference(pool.spec).is_none()
}
