//! The adaptive polling interval of a GPU: ten readings per second while active, one while cool and idle.
//!
//! The next reading shows that a GPU has started to work. A caller that knows earlier, because a request has come,
//! may read it sooner, but no more often than an active GPU.

use std::time::Duration;

use helixflow_model::{Band, GpuAssessment, GpuReading, MilliCelsius, SchedulingState};

/// The pause between readings of a GPU that is busy or warm, or whose temperature changes.
pub const ACTIVE_READ_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between readings of a cool and idle GPU, whose readings are not worth more CPU time.
const IDLE_READ_INTERVAL: Duration = Duration::from_secs(1);

/// Utilization from which a GPU is busy, permille.
const BUSY: u16 = 10;

/// The change between two readings from which the temperature changes: more than the flicker of a whole-degree sensor.
const CHANGE: MilliCelsius = MilliCelsius(1_500);

/// How long a GPU counts as active after it was: work comes in bursts.
const ACTIVE_FOR: Duration = Duration::from_secs(5);

/// When a GPU was last active.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadInterval {
    core: Option<MilliCelsius>,
    last_active: Option<Duration>,
}

impl ReadInterval {
    /// Returns how long to wait after this reading.
    pub(super) fn next(
        &mut self,
        reading: &GpuReading,
        is_busy: bool,
        assessment: &GpuAssessment,
        now: Duration,
    ) -> Duration {
        let core = reading.core.read();
        let is_changing =
            self.core.zip(core).is_some_and(|(a, b)| a.0.abs_diff(b.0) >= CHANGE.0.unsigned_abs());
        self.core = core;

        let is_busy = reading.utilization.live().map_or(is_busy, |busy| busy.0 >= BUSY);
        let needs_attention = assessment.band > Band::Cool
            || assessment.target_clock.is_some()
            || assessment.weight.0 < 1000
            || assessment.scheduling == SchedulingState::Probation;
        if is_busy || is_changing || needs_attention {
            self.last_active = Some(now);
        }

        let is_active = self.last_active.is_some_and(|at| now.saturating_sub(at) < ACTIVE_FOR);
        if is_active { ACTIVE_READ_INTERVAL } else { IDLE_READ_INTERVAL }
    }
}
