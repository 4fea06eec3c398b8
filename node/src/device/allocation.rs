//! GPU allocation: gives a shard the GPUs that placement assigned to it. A shard without an assignment gets the GPUs with the most
//! free memory, avoiding hot or draining ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helixflow_actors::{GpuLease, GpuLeases, ShardError, ShardStatusText};
use helixflow_engine::Throttle;
use helixflow_model::{Bytes, DeviceKind, GpuId, GpuTraits, Permille, Requirements, ShardAssignment};
use parking_lot::Mutex;

use super::simulated::{GpuPace, SimulatedGpu};

/// A GPU, and the memory that its replicas use.
#[derive(Clone)]
struct SharedGpu {
    gpu: GpuId,
    traits: GpuTraits,
    /// The model of a simulated GPU, whose clock sets the replicas' pace.
    simulated: Option<Arc<SimulatedGpu>>,
    used: Arc<AtomicU64>,
    /// Whether it has several MIG instances or AMD compute partitions. Its id then selects one of them at most.
    is_partitioned: bool,
}

/// Gives replicas their GPUs.
#[derive(Default)]
pub(crate) struct DeviceAllocator {
    gpus: Vec<SharedGpu>,
    leases: GpuLeases,
    /// Held while GPUs are chosen, so that two shards do not get the same ones.
    choosing: Mutex<()>,
}

/// The GPUs that a replica runs on, all of one kind. Dropping it frees the allocation.
pub(crate) struct DeviceAllocation {
    first: SharedGpu,
    others: Vec<SharedGpu>,
    /// The memory that it uses of each.
    memory: u64,
    /// The share of each that placement assigned; `None` if the node chose them.
    assigned: Option<Permille>,
    lease: Option<Arc<GpuLease>>,
}

impl DeviceAllocator {
    /// Creates an allocator of idle GPUs, the simulated ones with their model.
    pub(crate) fn new(gpus: impl IntoIterator<Item = (GpuId, GpuTraits, Option<Arc<SimulatedGpu>>)>) -> Self {
        let idle = |(gpu, traits, simulated)| SharedGpu {
            gpu,
            traits,
            simulated,
            used: Arc::default(),
            is_partitioned: false,
        };
        Self { gpus: gpus.into_iter().map(idle).collect(), ..Self::default() }
    }

    /// Lets a replica wait for GPUs whose previous replica drains for this long.
    pub(crate) fn with_drain_timeout(self, drain_timeout: Duration) -> Self {
        Self { leases: GpuLeases::new(drain_timeout), ..self }
    }

    /// Records that a GPU is partitioned.
    pub(crate) fn mark_partitioned(&mut self, gpu: &GpuId) {
        if let Some(known) = self.gpus.iter_mut().find(|shared| shared.gpu == *gpu) {
            known.is_partitioned = true;
        }
    }

    /// Takes the GPUs of an assignment, once their previous owner has left.
    pub(crate) async fn acquire(
        &self,
        shard: &ShardAssignment,
        memory: Bytes,
        notes: &ShardStatusText,
    ) -> Result<Option<DeviceAllocation>, ShardError> {
        let find = |id: &GpuId| {
            let missing =
                || ShardError::lasting(format!("this node has no GPU {id} any more: check the GPU's driver"));
            self.gpus.iter().find(|shared| shared.gpu == *id).cloned().ok_or_else(missing)
        };

        let gpus = shard.gpus.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        let lease = self.leases.acquire(&shard.gpus, shard.gpu_share, notes).await?;
        let mut allocation = DeviceAllocation::new(gpus, memory);
        if let Some(allocation) = &mut allocation {
            allocation.assigned = Some(shard.gpu_share);
            allocation.lease = Some(Arc::new(lease));
        }

        Ok(allocation)
    }

    /// Makes later owners of an unassigned shard's GPUs wait for the shard to exit.
    pub(crate) fn occupy(&self, allocation: &mut DeviceAllocation) {
        allocation.lease = self.leases.occupy(&allocation.gpus()).map(Arc::new);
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
        let load = |shared: &&SharedGpu| {
            let used = shared.used.load(Ordering::Relaxed);
            (!requires.is_met_by(&shared.traits), shared.is_partitioned, !takes_shards(&shared.gpu), used)
        };

        let _choosing = self.choosing.lock();
        let mut least_used: Vec<&SharedGpu> = self.gpus.iter().collect();
        least_used.sort_by_key(load);

        let kind = least_used.first()?.traits.kind;
        let alike = least_used.into_iter().filter(|gpu| gpu.traits.kind == kind);
        DeviceAllocation::new(alike.take(count.max(1)).cloned().collect(), memory)
    }
}

impl DeviceAllocation {
    fn new(gpus: Vec<SharedGpu>, memory: Bytes) -> Option<Self> {
        let memory = (memory.0 / gpus.len().max(1) as u64).max(1);
        for gpu in &gpus {
            gpu.used.fetch_add(memory, Ordering::Relaxed);
        }
        let mut gpus = gpus.into_iter();
        Some(Self { first: gpus.next()?, others: gpus.collect(), memory, assigned: None, lease: None })
    }

    /// Returns the share of each GPU that placement assigned; `None` if the node chose the GPUs.
    pub(crate) const fn assigned_share(&self) -> Option<Permille> {
        self.assigned
    }

    /// Returns the lease, for a process that outlives the allocation.
    pub(crate) fn lease(&self) -> Option<Arc<GpuLease>> {
        self.lease.clone()
    }

    fn all(&self) -> impl Iterator<Item = &SharedGpu> {
        std::iter::once(&self.first).chain(&self.others)
    }

    /// Returns the GPUs.
    pub(crate) fn gpus(&self) -> Vec<GpuId> {
        self.all().map(|shared| shared.gpu.clone()).collect()
    }

    /// Returns one of the GPUs that is partitioned.
    pub(crate) fn partitioned(&self) -> Option<&GpuId> {
        self.all().find(|shared| shared.is_partitioned).map(|shared| &shared.gpu)
    }

    /// Returns the compute features of the first one.
    pub(crate) const fn traits(&self) -> &GpuTraits {
        &self.first.traits
    }

    /// Returns the environment variable that limits a program to these GPUs; `None` for simulated ones that the node
    /// chose, since they stand for the whole machine.
    pub(crate) fn visible_devices(&self) -> Option<(String, String)> {
        let (variables, names): (Vec<_>, Vec<_>) =
            self.each_visible_device().into_iter().collect::<Option<_>>()?;
        Some((variables.into_iter().next()?, names.join(",")))
    }

    /// Returns the same for each GPU alone.
    pub(crate) fn each_visible_device(&self) -> Vec<Option<(String, String)>> {
        let visible = |shared: &SharedGpu| match shared.traits.kind {
            DeviceKind::Nvidia => Some(("CUDA_VISIBLE_DEVICES".to_owned(), shared.gpu.to_string())),
            // ROCm names a GPU by its unique id. A GPU without one has the address of its slot here.
            DeviceKind::Amd => {
                let id = shared.gpu.as_str().strip_prefix("amd-").filter(|id| !id.contains(':'))?;
                Some(("ROCR_VISIBLE_DEVICES".to_owned(), format!("GPU-{id}")))
            }
            DeviceKind::Simulated => {
                self.assigned.map(|_| ("CUDA_VISIBLE_DEVICES".to_owned(), shared.gpu.to_string()))
            }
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
            gpu.used.fetch_sub(self.memory, Ordering::Relaxed);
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
        let first = allocate();
        let second = allocate();
        let third = allocate();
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
        let mut allocator =
            DeviceAllocator::new([&divided, &whole].map(|gpu| (gpu.clone(), traits.clone(), None)));
        allocator.mark_partitioned(&divided);

        let allocate = |count| allocator.allocate(&Requirements::default(), count, Bytes(1), |_| true);
        let allocations = [1, 1, 2].map(|count| allocate(count).expect("GPUs"));
        assert_eq!(allocations.each_ref().map(DeviceAllocation::partitioned), [None, None, Some(&divided)]);
    }
}
