//! GPU allocation: assigns each replica to the GPUs with the most free memory, avoiding hot or draining ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use helixflow_actors::Gpu;
use helixflow_engine::Throttle;
use helixflow_model::{Bytes, DeviceKind, GpuId, GpuTraits, Requirements};

use super::simulated::{GpuPace, SimulatedGpu};

/// Time limit for the reading that shows the partitions of a GPU.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A GPU, and the memory that its replicas use.
#[derive(Clone)]
struct SharedGpu {
    gpu: GpuId,
    traits: GpuTraits,
    /// The model of a simulated GPU, whose clock sets the replicas' pace.
    simulated: Option<Arc<SimulatedGpu>>,
    used: Arc<AtomicU64>,
    /// Whether it has several MIG instances or AMD compute partitions. Its id then selects one of them at most.
    is_partitioned: Arc<AtomicBool>,
}

/// Assigns replicas to the GPUs of a node.
#[derive(Default)]
pub(crate) struct DeviceAllocator(Vec<SharedGpu>);

/// The GPUs that a replica runs on, all of one kind. Dropping it frees the allocation.
pub(crate) struct DeviceAllocation {
    first: SharedGpu,
    others: Vec<SharedGpu>,
    /// The memory that it uses of each.
    share: u64,
}

impl DeviceAllocator {
    /// Creates an allocator of idle GPUs, the simulated ones with their model.
    pub(crate) fn new(gpus: impl IntoIterator<Item = (GpuId, GpuTraits, Option<Arc<SimulatedGpu>>)>) -> Self {
        let idle = |(gpu, traits, simulated)| SharedGpu {
            gpu,
            traits,
            simulated,
            used: Arc::default(),
            is_partitioned: Arc::default(),
        };
        Self(gpus.into_iter().map(idle).collect())
    }

    /// Reads which GPUs are partitioned. Call it before the GPUs' actors start, which must get every later reading.
    pub(crate) async fn find_partitioned(&self, gpus: &[Arc<dyn Gpu>]) {
        let readings = join_all(gpus.iter().map(|gpu| tokio::time::timeout(READ_TIMEOUT, gpu.read()))).await;
        for (gpu, reading) in gpus.iter().zip(readings) {
            if matches!(reading, Ok(Ok(reading)) if reading.devices.len() > 1) {
                self.mark_partitioned(&gpu.info().gpu);
            }
        }
    }

    /// Records that a GPU is partitioned.
    pub(crate) fn mark_partitioned(&self, gpu: &GpuId) {
        if let Some(known) = self.0.iter().find(|known| known.gpu == *gpu) {
            known.is_partitioned.store(true, Ordering::Relaxed);
        }
    }

    /// Allocates memory on the `count` least used GPUs, preferring whole ones that meet the requirements and accept new
    /// shards. Allocates fewer if the node has too few GPUs of that kind; returns `None` if it has no GPUs.
    pub(crate) fn allocate(
        &self,
        requires: &Requirements,
        count: usize,
        memory: Bytes,
        takes_shards: impl Fn(&GpuId) -> bool,
    ) -> Option<DeviceAllocation> {
        let load = |known: &&SharedGpu| {
            let used = known.used.load(Ordering::Relaxed);
            let is_partitioned = known.is_partitioned.load(Ordering::Relaxed);
            (!requires.is_met_by(&known.traits), is_partitioned, !takes_shards(&known.gpu), used)
        };
        let mut least_used: Vec<&SharedGpu> = self.0.iter().collect();
        least_used.sort_by_key(load);
        let (first, others) = least_used.split_first()?;
        let alike = others.iter().filter(|other| other.traits.kind == first.traits.kind);
        let others = alike.take(count.saturating_sub(1)).map(|other| (*other).clone()).collect();
        let allocation = DeviceAllocation {
            first: (*first).clone(),
            others,
            share: (memory.0 / count.max(1) as u64).max(1),
        };
        // Two concurrent calls may get the same GPUs, which is only less than ideal.
        for gpu in allocation.all() {
            gpu.used.fetch_add(allocation.share, Ordering::Relaxed);
        }
        Some(allocation)
    }
}

impl DeviceAllocation {
    fn all(&self) -> impl Iterator<Item = &SharedGpu> {
        std::iter::once(&self.first).chain(&self.others)
    }

    /// Returns the GPUs.
    pub(crate) fn gpus(&self) -> Vec<GpuId> {
        self.all().map(|known| known.gpu.clone()).collect()
    }

    /// Returns one of the GPUs that is partitioned.
    pub(crate) fn partitioned(&self) -> Option<&GpuId> {
        self.all().find(|known| known.is_partitioned.load(Ordering::Relaxed)).map(|known| &known.gpu)
    }

    /// Returns the compute features of the first one.
    pub(crate) const fn traits(&self) -> &GpuTraits {
        &self.first.traits
    }

    /// Returns the environment variable that limits a program to these GPUs; `None` for simulated ones.
    pub(crate) fn visible_devices(&self) -> Option<(String, String)> {
        let (variables, names): (Vec<_>, Vec<_>) =
            self.each_visible_device().into_iter().collect::<Option<_>>()?;
        Some((variables.into_iter().next()?, names.join(",")))
    }

    /// Returns the same for each GPU alone.
    pub(crate) fn each_visible_device(&self) -> Vec<Option<(String, String)>> {
        let visible = |known: &SharedGpu| match known.traits.kind {
            DeviceKind::Nvidia => Some(("CUDA_VISIBLE_DEVICES".to_owned(), known.gpu.to_string())),
            // ROCm names a GPU by its unique id. A GPU without one has the address of its slot here.
            DeviceKind::Amd => {
                let id = known.gpu.as_str().strip_prefix("amd-").filter(|id| !id.contains(':'))?;
                Some(("ROCR_VISIBLE_DEVICES".to_owned(), format!("GPU-{id}")))
            }
            DeviceKind::Simulated => None,
        };
        self.all().map(visible).collect()
    }

    /// Returns the pace that the clock of a simulated GPU sets; `None` for a real GPU.
    pub(crate) fn pace(&self) -> Option<Box<dyn Throttle>> {
        let simulated = self.first.simulated.as_ref()?;
        Some(Box::new(GpuPace::new(Arc::clone(simulated))))
    }
}

impl Drop for DeviceAllocation {
    fn drop(&mut self) {
        for gpu in self.all() {
            gpu.used.fetch_sub(self.share, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use helixflow_model::DeviceKind;

    use super::*;

    #[test]
    fn replicas_are_spread_over_gpus_and_dropped_allocations_are_reused() {
        let id = |number| {
            let traits = GpuTraits { kind: DeviceKind::Nvidia, features: BTreeSet::new() };
            (GpuId::new(format!("GPU-{number}")).expect("a valid name"), traits, None)
        };
        let any = Requirements::default();
        let allocator = DeviceAllocator::new([id(0), id(1)]);
        let allocate = || allocator.allocate(&any, 1, Bytes(1), |_| true).expect("a GPU");
        let gpu_of = |allocation: &DeviceAllocation| allocation.gpus()[0].to_string();
        let (first, second, third) = (allocate(), allocate(), allocate());
        assert_eq!([gpu_of(&first), gpu_of(&second), gpu_of(&third)], ["GPU-0", "GPU-1", "GPU-0"]);
        assert!(first.pace().is_none(), "a real GPU needs no simulated pace");
        drop((first, third));
        assert_eq!(gpu_of(&allocate()), "GPU-0");
        let hot = id(0).0;
        assert_eq!(
            gpu_of(&allocator.allocate(&any, 1, Bytes(1), |gpu| *gpu != hot).expect("a GPU")),
            "GPU-1"
        );
        assert!(DeviceAllocator::default().allocate(&any, 1, Bytes(1), |_| true).is_none());

        let both = allocator.allocate(&any, 2, Bytes(1), |_| true).expect("two GPUs");
        let visible = both.visible_devices().expect("real GPUs");
        assert_eq!(visible, ("CUDA_VISIBLE_DEVICES".to_owned(), "GPU-0,GPU-1".to_owned()));
        assert_eq!(allocator.allocate(&any, 3, Bytes(1), |_| true).expect("the GPUs").gpus().len(), 2);
        let large = allocator.allocate(&any, 1, Bytes(100), |_| true).expect("a GPU");
        assert!([allocate(), allocate(), allocate()].iter().all(|small| small.gpus() != large.gpus()));
    }

    #[test]
    fn a_partitioned_gpu_is_allocated_only_if_the_whole_ones_do_not_suffice() {
        let [divided, whole] = ["GPU-0", "GPU-1"].map(|id| GpuId::new(id).expect("a valid name"));
        let traits = GpuTraits { kind: DeviceKind::Nvidia, features: BTreeSet::new() };
        let allocator =
            DeviceAllocator::new([&divided, &whole].map(|gpu| (gpu.clone(), traits.clone(), None)));
        allocator.mark_partitioned(&divided);
        let allocate = |count| allocator.allocate(&Requirements::default(), count, Bytes(1), |_| true);
        let allocations = [1, 1, 2].map(|count| allocate(count).expect("GPUs"));
        assert_eq!(allocations.each_ref().map(DeviceAllocation::partitioned), [None, None, Some(&divided)]);
    }
}
