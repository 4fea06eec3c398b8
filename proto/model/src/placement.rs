//! Shards, and the fencing token that protects nodes from stale requests.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Epoch, Generation, GpuId, LayerRange, ModelId, NodeId, Permille, ReplicaId, WeightChunk};

/// A replica at one generation. Nodes refuse requests for another generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fence {
    /// The replica.
    pub replica: ReplicaId,
    /// Its generation.
    pub generation: Generation,
}

/// A data-parallel rank of a replica. It has a batch and a prefix cache of its own, and so is what gateways route to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataRank {
    /// The replica.
    pub replica: ReplicaId,
    /// The rank's number; `None` for the only one.
    pub index: Option<u8>,
}

impl From<ReplicaId> for DataRank {
    fn from(replica: ReplicaId) -> Self {
        Self { replica, index: None }
    }
}

impl fmt::Display for DataRank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.replica)?;
        self.index.map_or(Ok(()), |index| write!(f, " rank {index}"))
    }
}

/// A shard that a node should run, according to the desired state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardAssignment {
    /// The replica and its generation.
    pub fence: Fence,
    /// The log index of the decision.
    pub epoch: Epoch,
    /// The model.
    pub model: ModelId,
    /// The version of the model.
    pub version: String,
    /// The layers that this node runs.
    pub layers: LayerRange,
    /// For the first shard of a replica: the nodes with the other shards, `host:port` each, in the order of their layers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// The uuids of those nodes, which their certificates name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peer_uuids: Vec<String>,
    /// The chunks of the model's file in their order; empty if it is fetched whole.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chunks: Vec<WeightChunk>,
    /// Other nodes that run the model, `host:port` each, from which its file can be fetched.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<String>,
    /// The regions whose nodes may read the model's files from this node; every region if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<crate::Region>,
    /// The GPUs that the shard must run on; empty if the node chooses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<GpuId>,
    /// The share of each of these GPUs that is reserved for the shard.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gpu_share: Permille,
    /// The group of which the shard is a member; `None` for a group of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupAssignment>,
}

/// A shard's place in a group: a replica whose attached engine runs on several nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupAssignment {
    /// The shard's index in `members`. Member 0 is the head, which receives the requests.
    pub rank: u32,
    /// The nodes of the group, the head first.
    pub members: Vec<RankNode>,
}

impl ShardAssignment {
    /// Returns the nodes of its group, the head first; none for a group of one.
    pub fn members(&self) -> Vec<NodeId> {
        self.group.iter().flat_map(|group| &group.members).map(|member| member.node).collect()
    }
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankNode {
    /// Its id.
    pub node: NodeId,
    /// Its gRPC address, `host:port`.
    pub address: String,
    /// Its uuid, which its certificate names.
    pub uuid: String,
}

fn is_zero(share: &Permille) -> bool {
    share.0 == 0
}

/// The progress of a shard on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShardPhase {
    /// The node is downloading and verifying the weights.
    Fetching,
    /// The engine is loading the weights into memory.
    Loading,
    /// The shard serves requests.
    Ready,
    /// The shard finishes its requests and accepts no new ones.
    Draining,
    /// The shard cannot run; its report contains the reason.
    Failed,
}
