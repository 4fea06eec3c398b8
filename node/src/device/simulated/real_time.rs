//! A simulated GPU in real time: each access advances the model to the present, with the work done since the last access.

use std::time::Duration;

use helixflow_physics::{ThermalModel, Work};
use tokio::time::Instant;

/// The most seconds of work that a GPU may still have to catch up on: one long step, and its longest delay. Two busy
/// replicas on one GPU add two seconds of work a second, of which it can catch up on one; the excess counts as done
/// at the same time.
const MAX_PENDING_WORK: f64 = 4.0;

/// A GPU model, the time that it has reached, and the work that it has yet to catch up on.
pub(super) struct RealTimeGpu {
    model: ThermalModel,
    reached: Instant,
    /// Seconds of pending work, delays included.
    pending: f64,
    /// Seconds of pending work in which the compute units wait for memory.
    pending_memory_bound: f64,
}

impl RealTimeGpu {
    pub(super) fn new(model: ThermalModel) -> Self {
        Self { model, reached: Instant::now(), pending: 0.0, pending_memory_bound: 0.0 }
    }

    /// Returns the model after it has caught up with `now`.
    pub(super) fn catch_up(&mut self, now: Instant) -> &mut ThermalModel {
        let elapsed = now.saturating_duration_since(self.reached).as_secs_f64();
        if elapsed > 0.0 {
            self.reached = now;

            // Work is added when its step ends, before its delay has passed: what does not fit into this time stays
            // pending.
            let busy = self.pending.min(elapsed);
            let memory_bound =
                if self.pending > 0.0 { self.pending_memory_bound / self.pending } else { 0.0 };
            self.model.step(elapsed, Work { busy: busy / elapsed, memory_bound });
            self.pending -= busy;
            self.pending_memory_bound = self.pending * memory_bound;
        }

        &mut self.model
    }

    /// Adds the work of one step that took this long on the CPU. Returns how long the replica must wait to run at the
    /// GPU's speed, at most `max_delay`.
    pub(super) fn add_work(
        &mut self,
        duration: Duration,
        memory_bound: f64,
        max_delay: Duration,
    ) -> Duration {
        let speed = self.model.speed_for(memory_bound);
        let delay = if speed >= 1.0 {
            Duration::ZERO
        } else {
            let seconds = duration.as_secs_f64() * (1.0 / speed - 1.0);
            Duration::try_from_secs_f64(seconds).map_or(max_delay, |delay| delay.min(max_delay))
        };

        let busy = (duration + delay).as_secs_f64();
        self.pending += busy;
        self.pending_memory_bound += busy * memory_bound;

        // A single step that took longer than the maximum still counts in full.
        let max = MAX_PENDING_WORK.max(busy);
        if self.pending > max {
            self.pending_memory_bound *= max / self.pending;
            self.pending = max;
        }

        delay
    }
}
