//! The records of the replicated state: the cluster, coordinators, nodes, model keys, replicas and their shards.

use std::{collections::BTreeSet, fmt, str::FromStr, sync::Arc};

use helixflow_model::{
    Bytes, ClusterId, Epoch, FeatureLevel, Generation, GpuTraits, Incarnation, LayerRange, ModelId,
    ModelSpec, NodeId, NodeInventory, Region,
};
use serde::{Deserialize, Serialize};

use super::{GpuClaim, HeatRecord, ModelMemory, MoveReason};

/// The cluster's id and incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// Drawn at the bootstrap.
    pub cluster: ClusterId,
    /// Raised by a restore, and by a recovery from a lost majority.
    pub incarnation: Incarnation,
}

/// A coordinator's region, addresses and feature level.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coordinator {
    /// Its region.
    pub region: Region,
    /// The address for clients and nodes, `host:port`.
    pub grpc: String,
    /// The address for other coordinators, `host:port`.
    pub raft: String,
    /// The feature level of its build.
    pub level: FeatureLevel,
}

/// Whether a coordinator votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Voting {
    /// Counts for the quorum, and may lead.
    Voter,
    /// Replicates the log and never votes: a remote region reads its own replica without slowing writes down.
    Observer,
}

/// A GPU node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Drawn once by the node itself.
    pub uuid: NodeUuid,
    /// Its region.
    pub region: Region,
    /// The address for gateways, `host:port`.
    pub advertise: String,
    /// The resources that it offers.
    pub capacity: Capacity,
    /// The log index of its first join.
    pub joined: Epoch,
    /// Whether it is live.
    pub health: NodeHealth,
    /// The log index that set its health.
    pub health_since: Epoch,
    /// The kinds of its GPUs; empty if it reported none.
    pub gpus: BTreeSet<GpuTraits>,
    /// The heat of its GPUs, as far as placement uses it.
    pub heat: HeatRecord,
    /// Its GPUs and engines; empty for a node of an earlier release. Shared between copies of the state.
    #[serde(default, with = "super::shared", skip_serializing_if = "is_unregistered")]
    pub inventory: Arc<NodeInventory>,
}

fn is_unregistered(inventory: &NodeInventory) -> bool {
    *inventory == NodeInventory::default()
}

/// The resources that a node offers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Always 1; the inventory lists the GPUs. The field stays because log entries and snapshots contain it.
    pub gpus: u32,
    /// Memory for replicas, summed over all GPUs.
    pub memory: Bytes,
}

/// Whether a node is live. Leases are soft state; only their expiry and the node's return are recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeHealth {
    /// It reports, and replicas may be placed on it.
    Live,
    /// The node's lease expired. Its replicas get replacements on other nodes, and stay until those are ready.
    Lost,
}

/// A node's own identity: 128 random bits, drawn at its first start and kept on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeUuid(pub u128);

/// A text that is not a node uuid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a node uuid: use 32 hexadecimal digits, as the node's data directory holds them")]
pub struct InvalidNodeUuid(String);

impl fmt::Display for NodeUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for NodeUuid {
    type Err = InvalidNodeUuid;

    fn from_str(text: &str) -> Result<Self, InvalidNodeUuid> {
        let invalid = || InvalidNodeUuid(text.to_owned());
        let digits: String = text.chars().filter(|c| *c != '-').collect();
        let is_valid = digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_valid {
            return Err(invalid());
        }

        u128::from_str_radix(&digits, 16).map(Self).map_err(|_| invalid())
    }
}

/// A model at one version, or one of that version's pools.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModelKey {
    /// The id that clients use.
    pub id: ModelId,
    /// Its version.
    pub version: String,
}

impl ModelKey {
    /// The key of a spec.
    pub fn of(spec: &ModelSpec) -> Self {
        Self { id: spec.id.clone(), version: spec.version.clone() }
    }
}

impl fmt::Display for ModelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} version {}", self.id, self.version)
    }
}

/// The layers of a replica that one node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shard {
    /// The node.
    pub node: NodeId,
    /// Its layers.
    pub layers: LayerRange,
    /// Its GPUs.
    #[serde(default, skip_serializing_if = "GpuClaim::is_empty")]
    pub gpus: GpuClaim,
}

/// A replica: every layer of a model, on one node or split over several.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Rises with every change of its shards.
    pub generation: Generation,
    /// The key of its pool.
    pub model: ModelKey,
    /// The shards in the order of their layers, or the members of its group. The first one is the head, which receives the requests.
    pub shards: Vec<Shard>,
    /// The log index that placed it.
    pub placed: Epoch,
    /// Why it was placed.
    pub reason: MoveReason,
}

impl Replica {
    /// The node that receives requests: the one with the first layers.
    pub fn head(&self) -> Option<NodeId> {
        self.shards.first().map(|shard| shard.node)
    }

    /// Whether any of its shards runs on the node.
    pub fn runs_on(&self, node: NodeId) -> bool {
        self.shards.iter().any(|shard| shard.node == node)
    }

    /// The memory of each shard, given that of the model.
    pub fn memory(&self, model: ModelMemory) -> impl Iterator<Item = (NodeId, Bytes)> + '_ {
        self.shards.iter().map(move |shard| (shard.node, model.of(shard.layers)))
    }
}
