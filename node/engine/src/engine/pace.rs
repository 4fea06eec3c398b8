//! Pacing: a delay after each step slows the engine down to the speed of a simulated GPU.
//!
//! The CPU computes for a simulated GPU, whose clock may be lower. The delays make up the difference, so that the
//! clock affects every measurement. Commands are still executed during a delay; only the next step waits.

use std::time::{Duration, Instant};

use crate::schedule::StepStats;

/// Maximum delay after one step. A longer one is a mistake and could overflow an `Instant`.
const MAX_DELAY: Duration = Duration::from_secs(3_600);

/// Determines the delay after each step. Called on the engine's thread, so it must not block.
pub trait Throttle: Send {
    /// Returns how long to wait after a step that took the duration `worked`.
    fn delay(&mut self, step: StepStats, worked: Duration) -> Duration;
}

/// Runs at full speed.
pub(super) struct Unthrottled;

impl Throttle for Unthrottled {
    fn delay(&mut self, _: StepStats, _: Duration) -> Duration {
        Duration::ZERO
    }
}

/// Returns the duration of a step with its delay, and when the next one may start; `None` for immediately.
pub(super) fn delay_after_step(
    pace: &mut dyn Throttle,
    step: StepStats,
    started: Instant,
    finished: Instant,
) -> (Duration, Option<Instant>) {
    let worked = finished.duration_since(started);
    let delay = pace.delay(step, worked).min(MAX_DELAY);
    if delay.is_zero() { (worked, None) } else { (worked + delay, Some(finished + delay)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FixedDelay(Duration);

    impl Throttle for FixedDelay {
        fn delay(&mut self, _: StepStats, _: Duration) -> Duration {
            self.0
        }
    }

    fn with_delay(delay: Duration) -> (Duration, Option<Duration>) {
        #[expect(clippy::disallowed_methods, reason = "any instant will do")]
        let started = Instant::now();
        let finished = started + Duration::from_millis(40);
        let (took, next) = delay_after_step(&mut FixedDelay(delay), StepStats::default(), started, finished);
        (took, next.map(|next| next.duration_since(finished)))
    }

    #[test]
    fn without_a_delay_the_duration_is_unchanged() {
        assert_eq!(with_delay(Duration::ZERO), (Duration::from_millis(40), None));
    }

    #[test]
    fn a_delay_as_long_as_the_step_doubles_its_duration() {
        let delay = Duration::from_millis(40);
        assert_eq!(with_delay(delay), (Duration::from_millis(80), Some(delay)));
    }

    #[test]
    fn the_delay_is_limited() {
        assert_eq!(with_delay(Duration::MAX).1, Some(MAX_DELAY));
    }
}
