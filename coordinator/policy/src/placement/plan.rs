//! The planner's input and output: data that the reconcile loop proposes and logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use helixflow_model::{
    Bytes, Epoch, Fence, GpuId, MilliCelsius, ModelId, NodeId, ReplicaId, Requirements, SchedulingState,
    StandbyReport, Zone,
};
use serde::{Deserialize, Serialize};

use super::{ElasticDemand, EngineObstacles, ShardFailure, SupplyLimit, UnfitReason};
use crate::health::{Effect, ReplicaStatuses};
use crate::state::{Command, Heat, ModelKey, Move, Replica};

/// The leader's knowledge beyond the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementInputs {
    /// The nodes that reported within their lease: [`Leases::live`](crate::failover::Leases::live).
    pub live: BTreeSet<NodeId>,
    /// The time for which each lost node has been silent: [`Leases::witnessed_silences`](crate::failover::Leases::witnessed_silences).
    pub silences: BTreeMap<NodeId, Duration>,
    /// The nodes whose address nobody can connect to.
    pub unreachable: BTreeSet<NodeId>,
    /// The nodes that were lost several times lately: [`LossLog::unsteady`](super::LossLog::unsteady).
    pub unsteady: BTreeSet<NodeId>,
    /// The failures that nodes reported recently: [`FailureLog::recent`](super::FailureLog::recent).
    pub failures: BTreeSet<ShardFailure>,
    /// The versions that have failed again and again: [`FailureLog::backing_off`](super::FailureLog::backing_off).
    pub backing_off: BTreeSet<ModelKey>,
    /// The replicas that had a working engine at their last reports: [`Self::with_statuses`].
    pub ready: BTreeSet<Fence>,
    /// The replicas in `ready` that answer nothing for now. The planner neither relies on them nor takes them for expendable.
    pub interrupted: BTreeSet<Fence>,
    /// The time for which each loading replica has been loading.
    pub loading: BTreeMap<Fence, Duration>,
    /// The groups of which a member reports that it has ended.
    pub ended_groups: BTreeSet<Fence>,
    /// The groups whose heads ask for the next generation.
    pub awaiting_generation: BTreeSet<Fence>,
    /// The replicas that answer no request without a prefill replica.
    pub decode_only: BTreeSet<ReplicaId>,
    /// The weights that nodes multiply in a second at the clocks that their GPUs can sustain, in bytes.
    pub speeds: BTreeMap<NodeId, u64>,
    /// The zones of the nodes that have told theirs.
    pub zones: BTreeMap<NodeId, Zone>,
    /// The scheduling states of the GPUs that shards run on, as far as nodes report them.
    pub gpus: BTreeMap<(Fence, NodeId), SchedulingState>,
    /// The heat of the GPUs that are not both cool and active.
    pub gpu_heat: BTreeMap<NodeId, BTreeMap<GpuId, Heat>>,
    /// The GPUs that ready shards run on.
    pub running_on: BTreeMap<(Fence, NodeId), Vec<GpuId>>,
    /// The demand for the deployments with autoscaling.
    pub demand: BTreeMap<ModelId, ElasticDemand>,
    /// The thermal headroom of the shards of those deployments.
    pub headroom: BTreeMap<(Fence, NodeId), MilliCelsius>,
    /// The cached weights and the sleeping engines of the nodes that report them.
    pub standby: BTreeMap<NodeId, StandbyReport>,
    /// The nodes whose engines cannot take a version, or not yet: [`engine_obstacles`](super::engine_obstacles()).
    pub engine_obstacles: EngineObstacles,
    /// The power budgets, and the limits of single nodes.
    pub power: Vec<SupplyLimit>,
}

impl PlacementInputs {
    /// Whether all nodes of a replica have reported within their lease.
    pub fn has_reported(&self, replica: &Replica) -> bool {
        replica.shards.iter().all(|shard| self.live.contains(&shard.node))
    }

    /// Adds the replicas that are ready or interrupted, according to their statuses.
    #[must_use]
    pub fn with_statuses(mut self, statuses: &ReplicaStatuses<'_>) -> Self {
        for status in statuses.placed().iter().filter(|status| status.is_warm()) {
            self.ready.insert(status.fence);

            if status.has(|condition| condition.effect() == Effect::Interrupted) {
                self.interrupted.insert(status.fence);
            }
        }

        self
    }

    /// Whether a replica may be about to return, although it is not heard or answers nothing now.
    pub fn is_in_doubt(&self, id: ReplicaId, replica: &Replica) -> bool {
        let fence = Fence { replica: id, generation: replica.generation };
        !self.has_reported(replica) || self.interrupted.contains(&fence)
    }

    /// Whether a replica can answer requests now, so that another one may stop in reliance on it.
    pub fn is_serving(&self, id: ReplicaId, replica: &Replica) -> bool {
        let fence = Fence { replica: id, generation: replica.generation };
        self.ready.contains(&fence) && !self.is_in_doubt(id, replica)
    }
}

/// The moves to make, and the replicas that cannot be placed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementPlan {
    /// The epoch of the state that the plan is based on.
    pub based_on: Epoch,
    /// The moves, in order.
    pub moves: Vec<Move>,
    /// The models that still have too few serving replicas after these moves.
    pub shortfalls: Vec<Shortfall>,
    /// The pools of which a replica cannot leave draining GPUs, each with the reason why no replacement can be placed.
    pub blocked_drains: Vec<(ModelKey, ShortfallReason)>,
    /// The replicas of autoscaling that are to finish their requests before they are removed, by their models.
    pub draining: BTreeMap<ModelId, BTreeSet<ReplicaId>>,
}

impl PlacementPlan {
    /// Whether there are no moves.
    pub fn is_empty(&self) -> bool {
        self.moves.is_empty()
    }

    /// Returns what the plan cannot do.
    pub fn obstacles(&self) -> PlanObstacles {
        PlanObstacles { shortfalls: self.shortfalls.clone(), blocked_drains: self.blocked_drains.clone() }
    }

    /// The command that makes the moves; `None` if there are none.
    pub fn into_command(self) -> Option<Command> {
        let Self { based_on, moves, .. } = self;
        (!moves.is_empty()).then_some(Command::ApplyPlan { based_on, moves })
    }
}

/// The replicas that a plan cannot place. The leader passes them to the other coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanObstacles {
    /// As in [`PlacementPlan`].
    pub shortfalls: Vec<Shortfall>,
    /// As in [`PlacementPlan`].
    pub blocked_drains: Vec<(ModelKey, ShortfallReason)>,
}

impl PlanObstacles {
    /// Returns the shortfall of a pool.
    pub fn shortfall(&self, pool: &ModelKey) -> Option<&Shortfall> {
        self.shortfalls.iter().find(|shortfall| shortfall.model == *pool)
    }

    /// Returns why a pool gets no further replica that it needs, whether a missing one or a replacement.
    pub(crate) fn of_pool(&self, pool: &ModelKey) -> Option<&ShortfallReason> {
        let drain = self.blocked_drains.iter().find(|(key, _)| key == pool).map(|(_, reason)| reason);
        drain.or_else(|| self.shortfall(pool).map(|shortfall| &shortfall.reason))
    }
}

/// A model with too few serving replicas, and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// Which model.
    pub model: ModelKey,
    /// The desired number of replicas.
    pub desired: u32,
    /// The number of missing replicas, including those on lost nodes and failed ones.
    pub missing: u32,
    /// Why no more replicas can be placed.
    pub reason: ShortfallReason,
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} lacks {} of {} replicas: {}", self.model, self.missing, self.desired, self.reason)
    }
}

/// A model of which a replica cannot be placed, or cannot leave draining GPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedModel {
    /// Which model.
    pub model: ModelKey,
    /// The number of missing replicas; 0 if all serve, but some on draining GPUs.
    pub missing: u32,
    /// Why no node can take one.
    pub reason: ShortfallReason,
    /// What keeps each node from it.
    pub unfit_nodes: BTreeMap<NodeId, UnfitReason>,
}

impl fmt::Display for BlockedModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.missing {
            0 => write!(f, "{} stays on draining GPUs: {}", self.model, self.reason),
            1 => write!(f, "{} lacks a replica: {}", self.model, self.reason),
            missing => write!(f, "{} lacks {missing} replicas: {}", self.model, self.reason),
        }
    }
}

/// Why a replica cannot be placed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ShortfallReason {
    /// There is no live node.
    #[error("there is no live node: start one")]
    NoLiveNode,
    /// No live node is in a region where the model may run.
    #[error(
        "no live node is in a region where it may run: start one there, or add the model without --regions"
    )]
    OutsideRegions,
    /// No live node has the labels that the model requires.
    #[error(
        "no live node has the labels of its node_selector: add them to a node's configuration, or change the selector"
    )]
    WrongLabels,
    /// Prefill replicas run only in the zones of their decode replicas.
    #[error("no decode replica of its version is placed: make room for that first")]
    NoDecoder,
    /// Each live node where the model may run has a replica of it already.
    #[error("each live node already has a replica: start more nodes, or scale the model down")]
    NoFurtherNode,
    /// Nobody can connect to the remaining nodes.
    #[error("all other live nodes are unreachable: correct their grpc.advertise")]
    Unreachable,
    /// The model failed on all remaining nodes.
    #[error("it failed on every other live node: `helixflow status` shows the errors")]
    FailedEverywhere,
    /// The remaining nodes have no supported GPU.
    #[error(
        "it requires a GPU {requires}, and no other live node has one: add one, or lower the requirements"
    )]
    NoSuchGpu {
        /// The model's requirements.
        requires: Requirements,
    },
    /// The engines of the remaining nodes cannot run the version.
    #[error("the engine of no other live node can run it: `helixflow model list` shows each node's reason")]
    UnfitEngines,
    /// The new version of a rollout would not fit where the remaining old replicas run.
    #[error(
        "it cannot run in place of the remaining old replicas, so those keep serving: `helixflow plan` says why"
    )]
    NoSuccessor,
    /// The built-in engine computes on GPUs on the remaining nodes, but can run the model only on a CPU.
    #[error(
        "the built-in engine can run it only on a CPU, and all other live nodes compute on GPUs: start a node with \
         `processor = \"cpu\"`, or add the model with --engine"
    )]
    NeedsCpu,
    /// The remaining nodes are hot, or accept no shards.
    #[error(
        "every other suitable live node is cordoned or draining, or has a hot or faulty GPU: `helixflow status` names \
         the cause; mend that, or start more nodes"
    )]
    TooHot,
    /// The model has parallel sizes, with which the remaining nodes cannot start its engine.
    #[error("no node can run groups of its engine: upgrade the nodes, and give the engine `group_arguments`")]
    CannotRunGroups,
    /// No zone has enough nodes for all members of a group.
    #[error(
        "it needs {needed} nodes in one zone, each with {gpus} free GPUs of the same kind, but finds only {found}: {}",
        if *is_crowded { "scale another model down, or add a node" } else { "add a node, or bring one back" }
    )]
    TooFewNodes {
        /// The nodes of one replica.
        needed: u32,
        /// The GPUs on each.
        gpus: u32,
        /// The most nodes of one zone that could take a member.
        found: u32,
        /// Whether other replicas own the GPUs that are missing.
        is_crowded: bool,
    },
    /// The model requests GPUs, but the remaining nodes cannot give it any.
    #[error(
        "it requests GPUs, but no node can assign any, because its engine runs on the CPU or \
         on fixed devices: add the model without --gpus"
    )]
    CannotAssignGpus,
    /// The model requests a share of a GPU, but its engine would take the whole.
    #[error(
        "its engine cannot be limited to a share of a GPU: set the engine's `share_arguments`, or request whole GPUs"
    )]
    CannotShareGpus,
    /// The remaining nodes have fewer GPUs than one replica needs.
    #[error(
        "it needs {needed} GPUs of one kind in one node, but the largest node has {found}: lower --gpus, or start a larger node"
    )]
    TooFewGpus {
        /// The GPUs of one replica.
        needed: u32,
        /// The GPUs of the largest node.
        found: u32,
    },
    /// The requested GPUs cannot hold the model.
    #[error("it needs {needed}, but the requested GPUs have {available}: raise --gpus, or lower --context")]
    GpusTooSmall {
        /// The memory of one replica.
        needed: Bytes,
        /// The memory of the requested GPUs.
        available: Bytes,
    },
    /// The remaining nodes have replicas whose GPUs are not known yet.
    #[error("the nodes have not yet reported the GPUs of their replicas: wait until those are ready")]
    GpusUnknown,
    /// Other replicas own the GPUs.
    #[error(
        "no node has {}: scale another model down, add a node, or let small models share a GPU with --gpus 0.5",
        if *needed == 1 { "a free GPU".to_owned() } else { format!("{needed} free GPUs") }
    )]
    NoFreeGpus {
        /// The GPUs of one replica.
        needed: u32,
    },
    /// The remaining nodes have too little free memory.
    #[error(
        "it needs {needed}, more than all nodes of any region have free together (one has {free}): start a node"
    )]
    NotEnoughMemory {
        /// The memory of one replica.
        needed: Bytes,
        /// The largest free memory of a remaining node.
        free: Bytes,
    },
    /// The remaining nodes have too little host memory for the KV cache.
    #[error(
        "its KV cache needs more host memory than the {free} that a node has free: lower kv_cache.host, or raise host_memory on a node"
    )]
    NoHostMemory {
        /// Whether the KV caches of other replicas take that memory.
        is_crowded: bool,
        /// The free host memory of the best node.
        free: Bytes,
    },
    /// The remaining nodes have free GPUs, but no power for them.
    #[error(
        "the power budget cannot feed further GPUs: raise it (`helixflow power list`), or scale another model down"
    )]
    NoPower,
    /// Other models have been asked for their GPUs.
    #[error("it gets GPUs once other models have finished their turns and their requests")]
    AwaitsTurn,
    /// Smaller replicas are moving away.
    #[error("it gets GPUs once smaller replicas have moved to other GPUs")]
    AwaitsRoom,
    /// The old replicas of its rollout serve until their nodes have its weights.
    #[error("it gets the GPUs of its old version once their nodes have downloaded the weights")]
    AwaitsWeights,
    /// Nodes have yet to say whether their engines can run it.
    #[error("it gets GPUs once the nodes have its engine's image, and have checked that")]
    AwaitsEngines,
    /// A forced drain waits for another replica of the model.
    #[error("its next replica is evicted once the others have started")]
    AwaitsStart,
    /// The plan or the cluster has reached its maximum size.
    #[error(
        "the maximum size of a plan or of the cluster is reached: a later plan places the rest if the cluster permits it"
    )]
    Limit,
}

impl ShortfallReason {
    /// Whether the reason ends without any action of an admin.
    pub const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::AwaitsWeights
                | Self::AwaitsTurn
                | Self::AwaitsRoom
                | Self::AwaitsEngines
                | Self::AwaitsStart
        )
    }

    /// Whether a replica with a shorter context might fit.
    pub const fn is_lack_of_memory(&self) -> bool {
        matches!(self, Self::GpusTooSmall { .. } | Self::NotEnoughMemory { .. })
    }

    /// Whether other replicas take the room.
    pub const fn is_scarcity(&self) -> bool {
        matches!(
            self,
            Self::NoFurtherNode
                | Self::NoSuccessor
                | Self::NoPower
                | Self::NoFreeGpus { .. }
                | Self::NotEnoughMemory { .. }
        ) || matches!(
            self,
            Self::TooFewNodes { is_crowded: true, .. } | Self::NoHostMemory { is_crowded: true, .. }
        ) || self.is_temporary()
    }
}
