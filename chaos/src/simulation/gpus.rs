//! The GPUs of a simulated node: its inventory, and engines that hold their GPUs until they have exited.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{GpuLease, GpuLeases, ShardError, ShardStatusText};
use helixflow_model::{
    Bytes, DeviceKind, EngineGpus, EngineProfile, GpuId, GpuScaling, GpuTraits, InvalidName, InventoryGpu,
    NodeInventory, ShardAssignment, WeightFormat, engine_feature,
};
use parking_lot::Mutex;
use tokio::time::sleep;

pub(super) const ENGINE: &str = "simulated";
const GPUS: u32 = 2;
/// An engine keeps its GPUs for this long after it is told to stop.
const EXIT_TIME: Duration = Duration::from_secs(4);

/// Returns the inventory of a node whose engine owns its GPUs.
pub(super) fn inventory(memory: Bytes) -> Result<NodeInventory, InvalidName> {
    let traits = GpuTraits { kind: DeviceKind::Simulated, features: [engine_feature(ENGINE)?].into() };
    let gpu = |number| {
        GpuId::new(format!("GPU-{number}")).map(|id| InventoryGpu {
            id,
            name: "GPU".to_owned(),
            traits: traits.clone(),
            memory,
            nvlink_group: 0,
            pcie_group: 0,
            is_partitioned: false,
        })
    };

    let engine = EngineProfile {
        name: ENGINE.to_owned(),
        models: Vec::new(),
        format: WeightFormat::Gguf,
        accepts_safetensors: false,
        gpus: Some(EngineGpus { count: 1, scaling: GpuScaling::Fixed, can_share: false, runs_ranks: true }),
    };

    Ok(NodeInventory {
        gpus: (0..GPUS).map(gpu).collect::<Result<_, _>>()?,
        engines: vec![engine],
        ..NodeInventory::default()
    })
}

/// The use of one machine's GPUs.
#[derive(Default)]
pub(super) struct GpuTable {
    leases: GpuLeases,
    /// The GPUs that engines use. It is kept apart from the leases, which it checks.
    in_use: Arc<Mutex<BTreeSet<GpuId>>>,
}

/// The GPUs of an engine. Dropping this tells the engine to stop.
pub(super) struct UsedGpus {
    gpus: Vec<GpuId>,
    in_use: Arc<Mutex<BTreeSet<GpuId>>>,
    lease: Option<GpuLease>,
    /// Whether another engine was using one of its GPUs when it started.
    pub(super) has_conflict: bool,
}

impl GpuTable {
    /// Takes a shard's GPUs for an engine. Without `takes_lease`, it does not wait for them.
    pub(super) async fn take(
        &self,
        shard: &ShardAssignment,
        takes_lease: bool,
        notes: &ShardStatusText,
    ) -> Result<UsedGpus, ShardError> {
        let lease = if takes_lease {
            Some(self.leases.acquire(&shard.gpus, shard.gpu_share, notes).await?)
        } else {
            None
        };

        let mut in_use = self.in_use.lock();
        let has_conflict = shard.gpus.iter().any(|gpu| in_use.contains(gpu));
        in_use.extend(shard.gpus.iter().cloned());
        Ok(UsedGpus { gpus: shard.gpus.clone(), in_use: Arc::clone(&self.in_use), lease, has_conflict })
    }
}

impl Drop for UsedGpus {
    fn drop(&mut self) {
        let gpus = std::mem::take(&mut self.gpus);
        let in_use = Arc::clone(&self.in_use);
        let lease = self.lease.take();

        // The runtime is gone when the simulation has ended.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            sleep(EXIT_TIME).await;
            in_use.lock().retain(|gpu| !gpus.contains(gpu));
            drop(lease);
        });
    }
}
