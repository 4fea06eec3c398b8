//! GPU leases: a shard starts on its GPUs only when their previous owner has left.
//!
//! The cluster frees a GPU as soon as it removes a replica, but the replica first drains, and its engine takes seconds to exit.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{GpuId, Permille};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::host::{ShardError, ShardStatusText};

/// Longer than an engine takes to be killed.
const EXIT_TIME: Duration = Duration::from_secs(30);
/// A process with much GPU memory may take this much longer to be gone.
const EXTRA_TIME: Duration = Duration::from_secs(90);

/// The use of a node's GPUs by its shards.
#[derive(Clone, Debug, Default)]
pub struct GpuLeases {
    gpus: watch::Sender<BTreeMap<GpuId, Occupancy>>,
    drain_timeout: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Occupancy {
    /// The sum of the assigned shares, in thousandths.
    assigned: u32,
    /// The number of shards for which the node chose the GPU.
    unassigned: u32,
}

/// A shard's use of some GPUs. Dropping it frees them.
#[derive(Debug)]
pub struct GpuLease {
    leases: GpuLeases,
    gpus: Vec<GpuId>,
    occupancy: Occupancy,
}

impl GpuLeases {
    /// Returns the leases of a node whose shards drain for this long at most.
    pub fn new(drain_timeout: Duration) -> Self {
        Self { drain_timeout, ..Self::default() }
    }

    /// Waits until this share of each GPU is free, and takes it.
    pub async fn acquire(
        &self,
        gpus: &[GpuId],
        share: Permille,
        notes: &ShardStatusText,
    ) -> Result<GpuLease, ShardError> {
        // An unassigned shard may stay for good if the cluster has no other GPU for it, so it only delays the start.
        for (limit, waits_for_unassigned) in [(EXIT_TIME, true), (self.drain_timeout + EXTRA_TIME, false)] {
            let has_room = |occupancy: Occupancy| {
                let is_blocked = waits_for_unassigned && occupancy.unassigned > 0 && share.0 > 0;
                !is_blocked && occupancy.assigned + u32::from(share.0) <= u32::from(Permille::WHOLE.0)
            };

            let wait = async {
                let mut changes = self.gpus.subscribe();
                loop {
                    if let Some(lease) =
                        self.take(gpus, Occupancy { assigned: share.0.into(), unassigned: 0 }, has_room)
                    {
                        return lease;
                    }

                    notes.set("waiting for the previous replica to leave its GPUs");

                    // The sender is `self`, so it cannot be gone.
                    let _ = changes.changed().await;
                }
            };
            if let Ok(lease) = timeout(limit, wait).await {
                return Ok(lease);
            }
        }

        Err(ShardError::transient(
            "the previous replica has not left the GPUs: look for a hanging engine process on the node",
        ))
    }

    /// Records a shard that runs on GPUs of the node's own choice, whoever else uses them.
    pub fn occupy(&self, gpus: &[GpuId]) -> Option<GpuLease> {
        self.take(gpus, Occupancy { assigned: 0, unassigned: 1 }, |_| true)
    }

    /// Takes all of the GPUs or none, so that no two shards wait for each other.
    fn take(
        &self,
        gpus: &[GpuId],
        occupancy: Occupancy,
        has_room: impl Fn(Occupancy) -> bool,
    ) -> Option<GpuLease> {
        let is_taken = self.gpus.send_if_modified(|all| {
            let is_free = gpus.iter().all(|gpu| has_room(all.get(gpu).copied().unwrap_or_default()));
            if is_free {
                update(all, gpus, occupancy, u32::saturating_add);
            }
            is_free
        });
        is_taken.then(|| GpuLease { leases: self.clone(), gpus: gpus.to_vec(), occupancy })
    }
}

impl Drop for GpuLease {
    fn drop(&mut self) {
        self.leases.gpus.send_modify(|all| update(all, &self.gpus, self.occupancy, u32::saturating_sub));
    }
}

fn update(all: &mut BTreeMap<GpuId, Occupancy>, gpus: &[GpuId], by: Occupancy, change: fn(u32, u32) -> u32) {
    for gpu in gpus {
        let known = all.entry(gpu.clone()).or_default();
        *known = Occupancy {
            assigned: change(known.assigned, by.assigned),
            unassigned: change(known.unassigned, by.unassigned),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    fn gpus(names: &[&str]) -> Vec<GpuId> {
        names.iter().map(|name| GpuId::new(*name).expect("a valid name")).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_shard_waits_until_all_its_gpus_have_room() {
        let leases = GpuLeases::default();
        let notes = ShardStatusText::default();
        let both = gpus(&["a", "b"]);
        let first = leases.acquire(&both[1..], Permille(500), &notes).await.expect("a free GPU");
        let second = leases.acquire(&both[1..], Permille(500), &notes).await.expect("its other half");
        assert!(leases.acquire(&both, Permille::WHOLE, &notes).await.is_err());

        let mut waiting = pin!(leases.acquire(&both, Permille::WHOLE, &notes));
        drop(first);
        assert!(timeout(EXIT_TIME / 2, &mut waiting).await.is_err());

        drop(
            leases.acquire(&both[..1], Permille::WHOLE, &notes).await.expect("a waiting shard holds no GPU"),
        );

        drop(second);
        assert!(waiting.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_shard_outwaits_the_drain_of_the_previous_one() {
        let drain_timeout = Duration::from_secs(600);
        let notes = ShardStatusText::default();
        let gpu = gpus(&["a"]);
        let leases = GpuLeases::new(drain_timeout);
        let draining = leases.acquire(&gpu, Permille::WHOLE, &notes).await.expect("a free GPU");
        let mut waiting = pin!(leases.acquire(&gpu, Permille::WHOLE, &notes));
        assert!(timeout(drain_timeout + EXIT_TIME, &mut waiting).await.is_err());

        drop(draining);
        assert!(waiting.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unassigned_shard_delays_the_owner_but_does_not_lock_it_out() {
        let leases = GpuLeases::default();
        let notes = ShardStatusText::default();
        let gpu = gpus(&["a"]);
        let _unassigned = leases.occupy(&gpu);
        let mut waiting = pin!(leases.acquire(&gpu, Permille::WHOLE, &notes));
        assert!(timeout(EXIT_TIME / 2, &mut waiting).await.is_err());
        assert!(waiting.await.is_ok());
    }
}
