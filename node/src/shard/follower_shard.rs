//! A rank of a group other than the head. Its engine computes for the head's, and takes no requests itself.

use helixflow_actors::{RunningShard, ShardError};
use helixflow_model::{GpuId, LoadReport, NumericsClass};
use tokio::sync::watch;

use crate::attached::EngineRank;
use crate::device::DeviceAllocation;

/// A follower whose group has generated.
pub(crate) struct FollowerShard {
    rank: EngineRank,
    gpu: Option<DeviceAllocation>,
}

impl FollowerShard {
    pub(super) fn new(rank: EngineRank, gpu: Option<DeviceAllocation>) -> Self {
        Self { rank, gpu }
    }
}

impl RunningShard for FollowerShard {
    fn numerics(&self) -> NumericsClass {
        NumericsClass(String::new())
    }

    fn load(&self) -> LoadReport {
        LoadReport::default()
    }

    fn gpus(&self) -> Vec<GpuId> {
        self.gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default()
    }

    fn requests(&self) -> watch::Receiver<()> {
        self.rank.link.requests()
    }

    fn progress(&self) -> u64 {
        self.rank.link.steps()
    }

    async fn check(&self) -> Result<(), ShardError> {
        self.rank.link.failure().map_or(Ok(()), Err)
    }

    async fn wait_until_idle(&self) {
        self.rank.link.wait_until_idle().await;
    }
}
