//! A GPU whose settings must stay as they are: readings pass through, and no order reaches the driver.

use std::sync::Arc;

use futures::future::BoxFuture;
use helixflow_actors::{ClockError, Gpu, GpuAccessError};
use helixflow_control::{ClockLimitMethod, ReadDepth};
use helixflow_model::{GpuInfo, GpuReading, MegaHertz};

pub(super) struct ReadOnlyGpu(pub(super) Arc<dyn Gpu>);

impl Gpu for ReadOnlyGpu {
    fn info(&self) -> &GpuInfo {
        self.0.info()
    }

    fn read(&self) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        self.0.read()
    }

    fn read_to(&self, depth: ReadDepth) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        self.0.read_to(depth)
    }

    /// Refuses a release too, since the driver tests the permission for that by setting a power limit.
    fn limit_clock(&self, _: Option<MegaHertz>) -> BoxFuture<'_, Result<ClockLimitMethod, ClockError>> {
        Box::pin(std::future::ready(Err(ClockError::ReadOnly)))
    }

    fn forget_clock_limit(&self) {
        self.0.forget_clock_limit();
    }
}
