//! The identity of this node, as coordinators and gateways see it.

use std::collections::BTreeSet;

use helixflow_model::{Bytes, ClusterId, GpuTraits, NodeInventory, Region, Zone};

/// What a node sends when it joins, and in part with every report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// Drawn once and kept on the node's disk: the same uuid gets the same node id again.
    pub uuid: String,
    /// The region of the node.
    pub region: Region,
    /// Its zone within the region, if the configuration names one.
    pub zone: Option<Zone>,
    /// The address at which gateways reach the node, `host:port`.
    pub advertise: String,
    /// Memory for weights and KV cache.
    pub memory: Bytes,
    /// The weights that its engine multiplies in a second, in bytes.
    pub weight_rate: Bytes,
    /// The kinds of its GPUs, for models that require one.
    pub gpus: BTreeSet<GpuTraits>,
    /// Its GPUs and engines, from which placement assigns GPUs.
    pub inventory: NodeInventory,
}
