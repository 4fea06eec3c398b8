//! A shard on this node: either one that accepts requests, a later stage of a pipeline parallel replica, or a follower in a group.

use std::sync::Arc;

use helixflow_actors::{EngineStop, GroupLink, RunningShard};
use helixflow_engine::compute::cpu::NUMERICS_CLASS;
use helixflow_model::{
    AdapterLoad, CacheReport, DataRankReport, DecodeSample, GpuId, LoadReport, NumericsClass, ReplicaRole,
    WeightsId,
};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::StageAdapterRequest;
use tokio::sync::watch;
use tonic::Status;

use super::engine_shard::EngineShard;
use super::follower::FollowerShard;
use crate::attached::Member;
use crate::device::DeviceAllocation;
use crate::shard::built_in::layer_shard::LayerShard;

/// A loaded shard.
pub(crate) enum NodeShard {
    /// Has the first layers and takes requests.
    Engine(Box<EngineShard>),
    /// Has later layers and computes batches for the node with the first ones.
    Layers(Arc<LayerShard>),
    /// A member of a group other than the head.
    Follower(FollowerShard),
}

impl NodeShard {
    /// Returns the engine, or refuses a request that was sent to a node with later layers.
    pub(crate) fn engine(&self) -> Result<&EngineShard, Status> {
        match self {
            Self::Engine(shard) => Ok(shard),
            Self::Layers(_) | Self::Follower(_) => {
                let problem =
                    "this node does not run the first layers of the replica; refresh the routing table";
                Err(status(Reason::StaleGeneration, problem))
            }
        }
    }

    /// Returns the later layers, or refuses a batch that was sent to a node with the first ones.
    pub(crate) fn layers(&self) -> Result<&Arc<LayerShard>, Status> {
        match self {
            Self::Layers(shard) => Ok(shard),
            Self::Engine(_) | Self::Follower(_) => {
                Err(status(Reason::StaleGeneration, "this node runs the first layers of the replica"))
            }
        }
    }
}

impl NodeShard {
    /// Returns the node's member of a replica on an attached engine.
    fn member(&self) -> Option<&Member> {
        match self {
            Self::Engine(shard) => shard.attached.as_ref().map(|replica| &replica.member),
            Self::Follower(shard) => Some(shard.member.as_ref()),
            Self::Layers(_) => None,
        }
    }
}

impl RunningShard for NodeShard {
    fn numerics(&self) -> NumericsClass {
        match self {
            Self::Engine(shard) => shard.numerics(),
            Self::Follower(_) => NumericsClass(String::new()),
            Self::Layers(_) => NumericsClass(NUMERICS_CLASS.to_owned()),
        }
    }

    fn set_version(&self, version: &str) {
        if let Self::Engine(shard) = self {
            shard.set_version(version);
        }
    }

    /// Requests count where the first layers are.
    fn load(&self) -> LoadReport {
        if let Self::Engine(shard) = self { shard.load() } else { LoadReport::default() }
    }

    fn cache(&self) -> CacheReport {
        if let Self::Engine(shard) = self { shard.cache() } else { CacheReport::default() }
    }

    fn gpus(&self) -> Vec<GpuId> {
        match self {
            Self::Engine(shard) => shard.gpus(),
            Self::Follower(shard) => shard.gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default(),
            Self::Layers(shard) => shard.gpus(),
        }
    }

    fn group(&self) -> Option<Arc<GroupLink>> {
        if let Self::Engine(shard) = self { shard.attached.as_ref()?.member.link() } else { None }
    }

    fn was_woken(&self) -> bool {
        matches!(self, Self::Engine(shard) if shard.was_woken)
    }

    fn changed_settings(&self) -> Vec<String> {
        self.member().map(|member| member.changed_settings.clone()).unwrap_or_default()
    }

    fn lacks_disk_tier(&self) -> bool {
        self.member().is_some_and(|member| member.lacks_disk_tier)
    }

    fn is_out_of_files(&self) -> bool {
        matches!(self, Self::Engine(shard) if shard.engine.is_out_of_files())
    }

    fn measured_context(&self) -> Option<u32> {
        let Self::Engine(shard) = self else { return None };
        shard.attached.as_ref().and_then(|_| shard.context().try_into().ok())
    }

    fn engine_version(&self) -> Option<String> {
        self.member()?.engine_version.map(|version| version.to_string())
    }

    fn decode_sample(&self) -> Option<DecodeSample> {
        if let Self::Engine(shard) = self { shard.decode_sample() } else { None }
    }

    fn role(&self) -> Option<ReplicaRole> {
        if let Self::Engine(shard) = self { shard.role() } else { None }
    }

    fn reasoning_efforts(&self) -> Option<Vec<String>> {
        if let Self::Engine(shard) = self { shard.reasoning_efforts() } else { None }
    }

    fn adapters(&self) -> Option<Vec<WeightsId>> {
        if let Self::Engine(shard) = self { shard.adapters() } else { None }
    }

    fn adapter_loads(&self) -> Option<Vec<AdapterLoad>> {
        if let Self::Engine(shard) = self { shard.adapter_loads() } else { None }
    }

    async fn stage_adapter(&self, request: StageAdapterRequest) -> Result<(), Status> {
        let Self::Follower(shard) = self else {
            return Err(status(Reason::StaleGeneration, "this node is no follower of the replica"));
        };
        shard.stage_adapter(request).await
    }

    fn data_ranks(&self) -> Vec<DataRankReport> {
        if let Self::Engine(shard) = self { shard.data_ranks() } else { Vec::new() }
    }

    fn requests(&self) -> watch::Receiver<()> {
        match self {
            Self::Engine(shard) => shard.requests(),
            Self::Follower(shard) => shard.link.requests(),
            Self::Layers(shard) => shard.requests(),
        }
    }

    fn progress(&self) -> u64 {
        match self {
            Self::Engine(shard) => shard.progress(),
            Self::Follower(shard) => shard.link.steps(),
            Self::Layers(shard) => shard.batches(),
        }
    }

    async fn check(&self) -> Result<(), EngineStop> {
        match self {
            Self::Engine(shard) => shard.check().await,
            Self::Follower(shard) => shard.link.failure().map(EngineStop::exited).map_or(Ok(()), Err),
            Self::Layers(shard) => shard.check().map_err(EngineStop::exited),
        }
    }

    async fn wait_until_idle(&self) {
        match self {
            Self::Engine(shard) => shard.wait_until_idle().await,
            Self::Follower(shard) => shard.link.wait_until_idle().await,
            Self::Layers(shard) => shard.wait_until_idle().await,
        }
    }
}
