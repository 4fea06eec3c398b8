//! Progress detection: whether a GPU's shards are computing or about to, observed without a driver call.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use helixflow_control::GpuWork;
use helixflow_model::{Fence, GpuId, Permille, ShardPhase};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::host::RunningShard;
use crate::shard_table::{ShardSlot, ShardTable};

/// A shard without requests computes a canary every ten seconds, and a batch may come before it.
const PROGRESS_WITHIN: Duration = Duration::from_secs(15);

/// The progress of each shard on one GPU, and when it last changed.
#[derive(Debug, Default)]
pub(super) struct Progress {
    counts: BTreeMap<Fence, (u64, Instant)>,
}

impl Progress {
    /// Reads the progress of the GPU's shards. Returns whether one of them has computed anything lately or has only
    /// just started, or there is none.
    pub(super) fn update<R: RunningShard>(&mut self, table: &ShardTable<R>, gpu: &GpuId) -> bool {
        let since = |fence: &Fence, count: u64| match self.counts.get(fence) {
            Some((last, at)) if *last == count => *at,
            _ => Instant::now(),
        };
        self.counts = shards_on(table, gpu)
            .map(|(fence, shard)| (fence, shard.progress()))
            .map(|(fence, count)| (fence, (count, since(&fence, count))))
            .collect();

        self.counts.is_empty() || self.is_computing()
    }

    fn is_computing(&self) -> bool {
        self.counts.values().any(|(_, at)| at.elapsed() < PROGRESS_WITHIN)
    }

    /// Returns the work on the GPU, with the progress of the last update.
    pub(super) fn work<R: RunningShard>(&self, table: &ShardTable<R>, gpu: &GpuId) -> GpuWork {
        let share = |slot: &ShardSlot<R>| match (&slot.desired.replica, &slot.running) {
            (_, _) if matches!(slot.phase, ShardPhase::Fetching | ShardPhase::Failed) => None,
            (assigned, _) if !assigned.gpus.is_empty() => {
                assigned.gpus.contains(gpu).then_some(assigned.gpu_share)
            }
            (_, Some(running)) => running.gpus().contains(gpu).then_some(Permille::WHOLE),
            // The node chooses its GPUs, and tells them only once it runs.
            (_, None) => Some(Permille::WHOLE),
        };

        let own = || table.values().filter_map(|slot| Some((slot.phase, share(slot)?)));
        GpuWork {
            claimed: Permille::clamped(own().map(|(_, share)| u32::from(share.0)).sum()),
            is_working: self.is_computing() || own().any(|(phase, _)| phase == ShardPhase::Loading),
        }
    }
}

/// Waits for a request to one of the GPU's shards, also to those that are added meanwhile. It listens from the call
/// on, not from the first poll.
pub(super) fn next_request<R: RunningShard>(
    mut table: watch::Receiver<ShardTable<R>>,
    gpu: GpuId,
) -> impl Future<Output = ()> + Send {
    let mut request = Box::pin(request_to_any(&table.borrow_and_update(), &gpu));
    async move {
        loop {
            tokio::select! {
                () = &mut request => return,
                changed = table.changed() => if changed.is_err() {
                    // The node ends.
                    std::future::pending::<()>().await;
                },
            }
            request.set(request_to_any(&table.borrow_and_update(), &gpu));
        }
    }
}

/// Waits for a request to one of the GPU's present shards; for ever where there is none.
fn request_to_any<R: RunningShard>(
    table: &ShardTable<R>,
    gpu: &GpuId,
) -> impl Future<Output = ()> + Send + use<R> {
    let mut requests: FuturesUnordered<_> = shards_on(table, gpu)
        .map(|(_, shard)| shard.requests())
        .map(|mut requests| async move { requests.changed().await.is_ok() })
        .collect();
    async move {
        // `false` comes from a shard that has ended.
        while let Some(is_request) = requests.next().await {
            if is_request {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

/// Returns the running shards on the GPU. A shard that names no GPUs uses all.
fn shards_on<'r, R: RunningShard>(
    table: &'r ShardTable<R>,
    gpu: &'r GpuId,
) -> impl Iterator<Item = (Fence, &'r R)> {
    let running = table.values().filter_map(|slot| Some((slot.desired.fence(), slot.running.as_deref()?)));
    running.filter(|(_, shard)| {
        let gpus = shard.gpus();
        gpus.is_empty() || gpus.contains(gpu)
    })
}
