//! A shard on this node: either one that accepts requests, a later stage of a pipeline parallel replica, or a follower in a group.

use std::sync::Arc;

use helixflow_actors::{RunningShard, ShardError};
use helixflow_engine::compute::cpu::NUMERICS_CLASS;
use helixflow_model::{CacheReport, GpuId, LoadReport, NumericsClass, ReplicaRole, WeightsId};
use helixflow_proto::error::{Reason, status};
use tokio::sync::watch;
use tonic::Status;

use super::engine_shard::EngineShard;
use super::follower_shard::FollowerShard;
use crate::shard::built_in::layer_shard::LayerShard;

/// A loaded shard.
pub(crate) enum NodeShard {
    /// Has the first layers and takes requests.
    Engine(Box<EngineShard>),
    /// Has later layers and computes batches for the node with the first ones.
    Layers(Arc<LayerShard>),
    /// Runs a member of an attached engine for the head of its group.
    Follower(Box<FollowerShard>),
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

impl RunningShard for NodeShard {
    fn numerics(&self) -> NumericsClass {
        match self {
            Self::Engine(shard) => shard.numerics(),
            Self::Follower(shard) => shard.numerics(),
            Self::Layers(_) => NumericsClass(NUMERICS_CLASS.to_owned()),
        }
    }

    /// Requests count where the first layers are.
    fn load(&self) -> LoadReport {
        match self {
            Self::Engine(shard) => shard.load(),
            Self::Follower(shard) => shard.load(),
            Self::Layers(_) => LoadReport::default(),
        }
    }

    fn cache(&self) -> CacheReport {
        match self {
            Self::Engine(shard) => shard.cache(),
            Self::Follower(_) | Self::Layers(_) => CacheReport::default(),
        }
    }

    fn gpus(&self) -> Vec<GpuId> {
        match self {
            Self::Engine(shard) => shard.gpus(),
            Self::Follower(shard) => shard.gpus(),
            Self::Layers(shard) => shard.gpus(),
        }
    }

    fn was_woken(&self) -> bool {
        matches!(self, Self::Engine(shard) if shard.was_woken)
    }

    fn role(&self) -> Option<ReplicaRole> {
        if let Self::Engine(shard) = self { shard.role() } else { None }
    }

    fn adapters(&self) -> Option<Vec<WeightsId>> {
        if let Self::Engine(shard) = self { shard.adapters() } else { None }
    }

    fn requests(&self) -> watch::Receiver<()> {
        match self {
            Self::Engine(shard) => shard.requests(),
            Self::Follower(shard) => shard.requests(),
            Self::Layers(shard) => shard.requests(),
        }
    }

    fn progress(&self) -> u64 {
        match self {
            Self::Engine(shard) => shard.progress(),
            Self::Follower(shard) => shard.progress(),
            Self::Layers(shard) => shard.batches(),
        }
    }

    async fn check(&self) -> Result<(), ShardError> {
        match self {
            Self::Engine(shard) => shard.check().await,
            Self::Follower(shard) => shard.check().await,
            Self::Layers(shard) => shard.check(),
        }
    }

    async fn wait_until_idle(&self) {
        match self {
            Self::Engine(shard) => shard.wait_until_idle().await,
            Self::Follower(shard) => shard.wait_until_idle().await,
            Self::Layers(shard) => shard.wait_until_idle().await,
        }
    }
}
