//! The first part of a drain, in which a replica goes on with its conversations until gateways have cached them elsewhere.

use std::time::Duration;

use helixflow_control::HandoverLeases;
use helixflow_model::{CoordinatorId, HandoverProgress};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The interval at which a drain looks at the leases and at its GPUs.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The handover of one shard.
#[derive(Debug)]
pub struct Handover {
    leases: Mutex<HandoverLeases>,
    origin: Instant,
}

impl Default for Handover {
    fn default() -> Self {
        Self { leases: Mutex::default(), origin: Instant::now() }
    }
}

impl Handover {
    /// Records that a gateway keeps a conversation, and returns whether the shard takes its turn while it drains.
    pub(crate) fn admit_turn(&self, gateway: CoordinatorId) -> bool {
        let mut leases = self.leases.lock();
        let takes_turns = leases.takes_turns();
        leases.record_turn(gateway);
        takes_turns
    }

    pub(crate) fn update(&self, gateway: CoordinatorId, progress: HandoverProgress) {
        self.leases.lock().update(gateway, progress, self.origin.elapsed());
    }

    pub(crate) fn progress(&self) -> Option<HandoverProgress> {
        self.leases.lock().progress(self.origin.elapsed())
    }

    pub(crate) fn takes_turns(&self) -> bool {
        self.leases.lock().takes_turns()
    }

    /// Waits for the gateways, but neither beyond the deadline nor while the GPUs are in danger.
    pub(crate) async fn wait(&self, deadline: Instant, is_urgent: impl Fn() -> bool) {
        let began = self.origin.elapsed();
        while Instant::now() < deadline
            && !is_urgent()
            && self.leases.lock().is_awaited(began, self.origin.elapsed())
        {
            sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        }

        self.leases.lock().close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_gateway_holds_a_drain_until_its_deadline_or_until_a_gpu_is_critical() {
        for (critical_at, expected) in [(0, 0), (20, 20), (1000, 300)] {
            let handover = Handover::default();
            let began = Instant::now();
            let hold = async {
                loop {
                    handover.update(CoordinatorId(1), HandoverProgress { pending: 1, ..Default::default() });
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };

            let is_urgent = || began.elapsed().as_secs() >= critical_at;
            tokio::select! {
                biased;
                () = hold => {}
                () = handover.wait(began + Duration::from_secs(300), is_urgent) => {}
            }

            assert_eq!(began.elapsed().as_secs(), expected);
            assert!(!handover.admit_turn(CoordinatorId(1)) && handover.progress().unwrap().cold == 1);
        }
    }
}
