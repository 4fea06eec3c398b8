//! The node's power limit, shared by its actors: the lower of its configured limit and its share of a budget.
//!
//! The share is saved before it is acknowledged, so it also holds after a restart without coordinators.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{GpuControl, PowerLimiter, PowerSample, PoweredReplica};
use helixflow_env::Disk;
use helixflow_model::{ClockControl, Epoch, GpuId, PowerReport, ReplicaId};
use helixflow_proto::v1::NodePart;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::gpu::Gpu;
use crate::host::RunningShard;
use crate::ledger::LedgerError;
use crate::shard_table::{ShardSlot, ShardTable};

/// Time limit for the first clock limits. After it, the other GPUs make up for one whose driver fails.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The file `power.json`. Earlier releases refuse further keys in the ledger.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Orders {
    /// The incarnation and the epoch of the state that they come from. A lagging coordinator must not restore a higher share.
    version: (u64, u64),
    watts: Option<u32>,
    share_epoch: Epoch,
    priorities: BTreeMap<ReplicaId, i32>,
}

struct State {
    limiter: PowerLimiter,
    orders: Orders,
    acknowledged: Epoch,
    /// The GPUs whose drivers have answered an order under the limit.
    enforced: BTreeSet<GpuId>,
}

/// The power limit of a node.
pub(crate) struct NodePower {
    state: watch::Sender<State>,
    gpus: Vec<GpuId>,
    configured: Option<u32>,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    started: Instant,
}

impl NodePower {
    /// Reads the last share from the node's data folder.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        folder: &Path,
        gpus: &[Arc<dyn Gpu>],
        configured: Option<u32>,
    ) -> Result<Arc<Self>, LedgerError> {
        let path = folder.join("power.json");
        let orders: Orders = match disk.read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|source| LedgerError::Damaged { path: path.clone(), source })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Orders::default(),
            Err(source) => return Err(LedgerError::Disk { action: "read", path, source }),
        };

        let unread =
            gpus.iter().map(|gpu| GpuControl::new(gpu.info().limits, ClockControl::Governed).power_sample());
        let mut limiter = PowerLimiter::new(unread);
        limiter.set_limit(configured.into_iter().chain(orders.watts).min());

        let state = State { limiter, acknowledged: orders.share_epoch, orders, enforced: BTreeSet::new() };
        let gpus = gpus.iter().map(|gpu| gpu.info().gpu.clone()).collect();
        Ok(Arc::new(Self {
            state: watch::Sender::new(state),
            gpus,
            configured,
            disk,
            path,
            started: Instant::now(),
        }))
    }

    /// Applies the share in a desired state, and saves it.
    pub(crate) async fn accept(&self, desired: &NodePart) {
        let orders = Orders {
            version: (desired.incarnation, desired.epoch),
            watts: desired.power_share.map(|share| share.watts),
            share_epoch: Epoch(desired.power_share.map_or(0, |share| share.epoch)),
            priorities: desired
                .priorities
                .iter()
                .map(|(replica, priority)| (ReplicaId(*replica), *priority))
                .collect(),
        };

        if orders.version < self.state.borrow().orders.version {
            return;
        }

        self.state.send_modify(|state| {
            state.limiter.set_limit(self.configured.into_iter().chain(orders.watts).min());
            state.orders = orders.clone();
        });

        let epoch = orders.share_epoch;
        let disk = Arc::clone(&self.disk);
        let path = self.path.clone();
        if epoch == self.state.borrow().acknowledged {
            return;
        }

        #[expect(
            clippy::disallowed_methods,
            reason = "a download can stall the disk for seconds, and no simulation of actors has a budget"
        )]
        let saved =
            tokio::task::spawn_blocking(move || disk.write_durably(&path, &serde_json::to_vec(&orders)?));

        // A node that did not acknowledge would be spared further cuts.
        if let Err(error) = saved.await.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "power share is not saved, so a restart would begin with an older one; check the disk");
        }

        self.state.send_modify(|state| state.acknowledged = epoch);
    }

    /// Returns the share of its highest clock that a GPU may run at; `None` without a limit.
    pub(crate) fn ceiling<R: RunningShard>(&self, gpu: &GpuId, shards: &ShardTable<R>) -> Option<f64> {
        let index = self.index(gpu)?;
        let mut ceiling = None;
        self.state.send_if_modified(|State { limiter, orders, .. }| {
            ceiling = limiter
                .limit()
                .map(|_| limiter.ceiling(index, || self.replicas(orders, shards), self.started.elapsed()));
            false
        });

        ceiling
    }

    /// Records a reading of a GPU, and whether its driver has answered an order under the limit.
    pub(crate) fn record(&self, gpu: &GpuId, sample: PowerSample, is_enforced: bool) {
        let Some(index) = self.index(gpu) else { return };
        self.state.send_if_modified(|state| {
            state.limiter.record(index, sample, self.started.elapsed());
            if is_enforced { state.enforced.insert(gpu.clone()) } else { state.enforced.remove(gpu) }
        });
    }

    /// Waits until the limit, if there is one, applies to these GPUs; to all if the list is empty.
    pub(crate) async fn wait_until_enforced(&self, gpus: &[GpuId]) {
        let is_enforced = |state: &State| {
            let mut own = self.gpus.iter().filter(|gpu| gpus.is_empty() || gpus.contains(gpu));
            state.limiter.limit().is_none() || own.all(|gpu| state.enforced.contains(gpu))
        };
        if timeout(ENFORCEMENT_TIMEOUT, self.state.subscribe().wait_for(is_enforced)).await.is_err() {
            tracing::warn!(?gpus, "the driver has not applied the power limit; starting the engine anyway");
        }
    }

    pub(crate) fn report<R: RunningShard>(&self, shards: &ShardTable<R>) -> PowerReport {
        let state = self.state.borrow();
        let report = state.limiter.report(|| self.replicas(&state.orders, shards));
        PowerReport { limit: self.configured, share_epoch: state.acknowledged, ..report }
    }

    fn index(&self, gpu: &GpuId) -> Option<usize> {
        self.gpus.iter().position(|own| own == gpu)
    }

    fn replicas<R: RunningShard>(&self, orders: &Orders, shards: &ShardTable<R>) -> Vec<PoweredReplica> {
        let replica = |(id, shard): (&ReplicaId, &ShardSlot<R>)| {
            let running = shard.running.as_deref();
            let gpus = running.map_or_else(|| shard.desired.replica.gpus.clone(), RunningShard::gpus);
            PoweredReplica {
                gpus: gpus.iter().filter_map(|gpu| self.index(gpu)).collect(),
                group: shard.rank.map(|_| *id),
                priority: orders.priorities.get(id).copied().unwrap_or(0),
                load: running.map(RunningShard::load).unwrap_or_default(),
            }
        };
        shards.iter().map(replica).collect()
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::disk::MemoryDisk;
    use helixflow_proto::v1::PowerShare;

    use super::*;

    #[tokio::test]
    async fn a_share_outlasts_restarts_and_lagging_coordinators() {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let folder = Path::new("/node");
        disk.create_dir_all(folder).unwrap();

        let open = || NodePower::open(Arc::clone(&disk), folder, &[], Some(900)).unwrap();
        for (epoch, watts, limit) in [
            (5, Some(500), 500),
            (4, Some(800), 500),
            (3, None, 500),
            (6, Some(2000), 900),
            (7, Some(1), 1),
            (8, None, 900),
        ] {
            let power_share = watts.map(|watts| PowerShare { watts, epoch });
            open().accept(&NodePart { epoch, power_share, ..NodePart::default() }).await;
            assert_eq!(open().state.borrow().limiter.limit(), Some(limit), "epoch {epoch}");
        }
    }
}
