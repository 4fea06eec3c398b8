//! The shape of a replica: its nodes, and the tensor, pipeline and data parallelism of its engine.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{InvalidSetting, NodeInventory};

/// The division of one replica among GPUs and nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaShape {
    /// The number of members of the replica's group. Each is a node, and all have the same number of GPUs.
    pub nodes: u32,
    /// The tensor-parallel size.
    pub tensor: u32,
    /// The pipeline-parallel size.
    pub pipeline: u32,
    /// The data-parallel size.
    pub data: u32,
}

/// The sizes that a deployment sets. The others are derived when its version is described.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ParallelismRequest {
    /// The number of nodes.
    pub nodes: Option<u32>,
    /// The tensor-parallel size.
    pub tensor: Option<u32>,
    /// The pipeline-parallel size.
    pub pipeline: Option<u32>,
    /// The data-parallel size.
    pub data: Option<u32>,
}

impl ReplicaShape {
    /// Maximum number of nodes of a group.
    pub const MAX_NODES: u32 = 16;
    /// Maximum of each parallel size.
    pub const MAX_SIZE: u32 = 64;

    /// Returns the usual shape: tensor parallelism on one node.
    pub const fn plain(tensor: u32) -> Self {
        Self { nodes: 1, tensor, pipeline: 1, data: 1 }
    }

    /// Returns whether tensor parallelism on one node is all.
    pub fn is_plain(self) -> bool {
        self == Self::plain(self.tensor)
    }

    /// Returns whether the replica has several members.
    pub const fn is_group(self) -> bool {
        self.nodes > 1
    }

    /// Returns the GPUs of a replica on all its nodes.
    pub const fn gpus(self) -> u32 {
        self.tensor.saturating_mul(self.pipeline).saturating_mul(self.data)
    }

    /// Returns the GPUs on each node.
    pub fn gpus_per_node(self) -> u32 {
        self.gpus() / self.nodes.max(1)
    }

    /// Returns whether the sizes are within their limits, and divide evenly among the nodes. A data-parallel rank either lies within one
    /// node or fills its nodes, and so does a pipeline stage.
    pub fn is_valid(self) -> bool {
        let each = self.gpus_per_node();
        let nests = |size: u32| size.is_multiple_of(each) || each.is_multiple_of(size);
        ParallelismRequest::from(self).check_limits().is_ok()
            && self.gpus().is_multiple_of(self.nodes)
            && each as usize <= NodeInventory::MAX_GPUS
            && nests(self.tensor)
            && nests(self.tensor * self.pipeline)
    }
}

impl ParallelismRequest {
    /// Returns whether no size is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the smallest shape that has these sizes.
    pub fn smallest(self) -> ReplicaShape {
        let [nodes, tensor, pipeline, data] = self.sizes().map(|(_, size, _)| size.unwrap_or(1));
        ReplicaShape { nodes, tensor, pipeline, data }
    }

    /// Returns the key of the first size that is set.
    pub fn first_key(self) -> Option<&'static str> {
        self.sizes().into_iter().find_map(|(key, size, _)| size.map(|_| key))
    }

    /// Returns the key, the value and the maximum of each size.
    const fn sizes(self) -> [(&'static str, Option<u32>, u32); 4] {
        [
            ("nodes", self.nodes, ReplicaShape::MAX_NODES),
            ("tensor_parallel_size", self.tensor, ReplicaShape::MAX_SIZE),
            ("pipeline_parallel_size", self.pipeline, ReplicaShape::MAX_SIZE),
            ("data_parallel_size", self.data, ReplicaShape::MAX_SIZE),
        ]
    }

    pub(crate) fn check_limits(self) -> Result<(), InvalidSetting> {
        let mut sizes = self.sizes().into_iter();
        let invalid = sizes.find(|(_, size, max)| size.is_some_and(|size| !(1..=*max).contains(&size)));
        invalid.map_or(Ok(()), |(key, _, max)| Err(InvalidSetting::new(key, format!("use 1 to {max}"))))
    }
}

impl From<ReplicaShape> for ParallelismRequest {
    fn from(ReplicaShape { nodes, tensor, pipeline, data }: ReplicaShape) -> Self {
        Self { nodes: Some(nodes), tensor: Some(tensor), pipeline: Some(pipeline), data: Some(data) }
    }
}

impl fmt::Display for ReplicaShape {
    /// The short form in the names of versions, such as `tp8-pp2-nodes2`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tp{}", self.tensor)?;
        let others = [("pp", self.pipeline), ("dp", self.data), ("nodes", self.nodes)];
        others
            .into_iter()
            .filter(|(_, size)| *size > 1)
            .try_for_each(|(name, size)| write!(f, "-{name}{size}"))
    }
}
