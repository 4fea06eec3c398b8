//! Fences, shards, and the status of regions.

use helixflow_model::{
    Epoch, Fence, Generation, GpuId, GroupAssignment, LayerRange, NodeId, Permille, RankNode, RegionStatus,
    ReplicaId, ReplicaRole, ShardAssignment,
};

use super::InvalidMessage;
use crate::v1;

convert_enums! {
    RegionStatus = RegionStatus, "status":
        Healthy = Healthy, Suspect = Suspect, Evacuating = Evacuating, Failed = Failed, Returning = Returning;
    ReplicaRole = ReplicaRole, "role": Prefill = Prefill, Decode = Decode, DecodeOnly = DecodeOnly;
}

impl From<Fence> for v1::Fence {
    fn from(fence: Fence) -> Self {
        Self { replica: fence.replica.0, generation: fence.generation.0 }
    }
}

impl From<v1::Fence> for Fence {
    fn from(wire: v1::Fence) -> Self {
        Self { replica: ReplicaId(wire.replica), generation: Generation(wire.generation) }
    }
}

/// Everything except the specification of the model.
impl TryFrom<&v1::Assignment> for ShardAssignment {
    type Error = InvalidMessage;

    fn try_from(wire: &v1::Assignment) -> Result<Self, InvalidMessage> {
        let model = wire.model.as_ref().ok_or_else(|| InvalidMessage::missing("model"))?;
        let layers = LayerRange { first: wire.first_layer, end: wire.end_layer };
        if layers.count() == 0 || layers.end > model.layers {
            return Err(InvalidMessage::new("end_layer", format!("layers {layers:?} of {}", model.layers)));
        }

        let regions: Result<_, _> = wire.regions.iter().map(helixflow_model::Region::new).collect();
        let gpus: Result<_, _> = wire.gpus.iter().map(GpuId::new).collect();
        Ok(Self {
            fence: wire.fence.ok_or_else(|| InvalidMessage::missing("fence"))?.into(),
            epoch: Epoch(wire.epoch),
            model: helixflow_model::ModelId::new(model.id.clone())
                .map_err(|error| InvalidMessage::new("model", error))?,
            version: model.version.clone(),
            layers,
            peers: wire.peers.clone(),
            peer_uuids: wire.peer_uuids.clone(),
            chunks: wire.chunks.iter().map(TryFrom::try_from).collect::<Result<_, _>>()?,
            holders: wire.holders.clone(),
            regions: regions.map_err(|error| InvalidMessage::new("regions", error))?,
            gpus: gpus.map_err(|error| InvalidMessage::new("gpus", error))?,
            gpu_share: Permille::clamped(wire.gpu_share_permille),
            group: wire.group.clone().map(TryInto::try_into).transpose()?,
        })
    }
}

impl From<GroupAssignment> for v1::GroupAssignment {
    fn from(GroupAssignment { rank, members }: GroupAssignment) -> Self {
        let member = |RankNode { node, address, uuid }| v1::RankNode { node: node.0, address, uuid };
        Self { rank, members: members.into_iter().map(member).collect() }
    }
}

impl TryFrom<v1::GroupAssignment> for GroupAssignment {
    type Error = InvalidMessage;

    fn try_from(v1::GroupAssignment { rank, members }: v1::GroupAssignment) -> Result<Self, InvalidMessage> {
        if rank as usize >= members.len() {
            return Err(InvalidMessage::new("rank", format!("rank {rank} of {} members", members.len())));
        }
        let member = |v1::RankNode { node, address, uuid }| RankNode { node: NodeId(node), address, uuid };
        Ok(Self { rank, members: members.into_iter().map(member).collect() })
    }
}
