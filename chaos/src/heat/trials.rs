//! Trials before the study choose the static caps: on one peak hour of each scenario, with a seed of their own.
//!
//! Each capped policy gets the cap with the best goodput. That favours it: the cap is chosen on the scenario that
//! evaluates it.

use helixflow_simulator::{Cap, FleetOutcome, Policy, Setting};

use super::metrics::Metric;

/// The seed of the trials; the seeds of the study start at 1.
pub(super) const SEED: u64 = 0;
/// Caps to try, as shares of the highest clock or power limit.
const CAPS: [f64; 5] = [0.95, 0.9, 0.85, 0.8, 0.7];
/// Tolerance for equal goodput: about the uncertainty of a single seed.
const GOODPUT_TOLERANCE: f64 = 0.0001;

/// The settings to try.
pub(super) fn capped_settings() -> Vec<Setting> {
    let clock = |share| Setting { policy: Policy::ClockCap, cap: Some(Cap::Clock(share)) };
    let power = |share| Setting { policy: Policy::PowerCap, cap: Some(Cap::Power(share)) };
    CAPS.into_iter().map(clock).chain(CAPS.into_iter().map(power)).collect()
}

/// Returns the setting of a policy for the study. Among the trials with the best goodput, that is the one with the least
/// throttling, then with the lowest p99 time to first token.
pub(super) fn best_setting(policy: Policy, trials: &[(Setting, FleetOutcome)]) -> Setting {
    let of_policy = || trials.iter().filter(|(setting, _)| setting.policy == policy);
    let best = of_policy().map(|(_, outcome)| outcome.goodput()).fold(0.0, f64::max);
    let good = of_policy().filter(|(_, outcome)| outcome.goodput() >= best * (1.0 - GOODPUT_TOLERANCE));
    let chosen = good.min_by(|(_, left), (_, right)| {
        let compare = |metric: Metric| metric.of(left).total_cmp(&metric.of(right));
        compare(Metric::ThrottleSeconds).then_with(|| compare(Metric::P99Ttft))
    });
    chosen.map_or(Setting { policy, cap: None }, |(setting, _)| *setting)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cap_is_chosen_by_goodput_then_by_throttling_then_by_p99() {
        let clock = |share| Setting { policy: Policy::ClockCap, cap: Some(Cap::Clock(share)) };
        let trial = |(share, good, throttled)| {
            let mut outcome = FleetOutcome { seconds: 100.0, good, ..FleetOutcome::default() };
            outcome.clock_limits.thermal = throttled;
            (clock(share), outcome)
        };

        let trials = [
            (0.95, 99_980, 0.0),
            (0.9, 100_000, 9.0),
            (0.85, 99_995, 3.0),
            (0.8, 100_000, 3.0),
            (0.7, 90_000, 0.0),
        ]
        .map(trial);
        assert_eq!(best_setting(Policy::ClockCap, &trials), clock(0.85));
        assert_eq!(best_setting(Policy::HelixFlow, &trials).cap, None);
    }
}
