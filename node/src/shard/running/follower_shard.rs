//! A member of a group other than the head. Its engine computes for the head's, and takes no requests itself.

use std::sync::Arc;

use helixflow_actors::{GroupLink, RunningShard, ShardError};
use helixflow_model::{GpuId, LoadReport, NumericsClass};
use tokio::sync::watch;

use crate::attached::Member;
use crate::device::DeviceAllocation;

/// A follower whose group has generated.
pub(crate) struct FollowerShard {
    pub(crate) link: Arc<GroupLink>,
    pub(crate) _member: Member,
    pub(crate) gpu: Option<DeviceAllocation>,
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
        self.link.requests()
    }

    fn progress(&self) -> u64 {
        self.link.steps()
    }

    async fn check(&self) -> Result<(), ShardError> {
        self.link.failure().map_or(Ok(()), Err)
    }

    async fn wait_until_idle(&self) {
        self.link.wait_until_idle().await;
    }
}
