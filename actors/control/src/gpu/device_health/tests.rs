//! Tests of the GPU health state machine: degradation and recovery.

use proptest::prelude::*;

use super::*;

/// The signals of a healthy GPU.
const HEALTHY: HealthSignals = HealthSignals {
    band: Band::Cool,
    is_blind: false,
    is_fresh: true,
    faults: SchedulingState::Active,
    is_fenced: false,
    now: Duration::ZERO,
};

const HOT: HealthSignals = HealthSignals { band: Band::Hot, ..HEALTHY };
const CRITICAL: HealthSignals = HealthSignals { band: Band::Critical, ..HEALTHY };

/// A GPU's health and the time.
#[derive(Default)]
struct Gpu {
    health: DeviceHealth,
    now: Duration,
}

impl Gpu {
    /// Returns the state after these signals have lasted for a time, with a reading each second.
    fn after(&mut self, signals: HealthSignals, time: Duration) -> SchedulingState {
        let end = self.now + time;
        let mut state = self.health.update(&HealthSignals { now: self.now, ..signals });
        while self.now < end {
            self.now += Duration::from_secs(1);
            state = self.health.update(&HealthSignals { now: self.now, ..signals });
        }

        state
    }
}

#[test]
fn critical_heat_cordons_at_once_then_drains_but_never_quarantines() {
    let mut gpu = Gpu::default();
    assert_eq!(gpu.after(CRITICAL, Duration::ZERO), SchedulingState::Cordoned);
    assert_eq!(gpu.after(CRITICAL, CRITICAL_DRAINS), SchedulingState::Draining);
    assert_eq!(gpu.after(CRITICAL, Duration::from_hours(1)), SchedulingState::Draining);
}

#[test]
fn a_hot_gpu_is_cordoned_after_a_while_and_keeps_its_shards() {
    let mut gpu = Gpu::default();
    assert_eq!(gpu.after(HOT, HOT_CORDONS - Duration::from_secs(1)), SchedulingState::Active);
    assert_eq!(gpu.after(HOT, Duration::from_secs(3600)), SchedulingState::Cordoned);
}

#[test]
fn a_temperature_that_is_unknown_for_long_drains() {
    let blind = HealthSignals { is_blind: true, ..HOT };
    assert_eq!(Gpu::default().after(blind, BLIND_DRAINS), SchedulingState::Draining);
}

#[test]
fn a_gpu_gets_better_one_state_at_a_time_after_a_quiet_time() {
    let mut gpu = Gpu::default();
    gpu.after(CRITICAL, CRITICAL_DRAINS);
    assert_eq!(gpu.after(HEALTHY, QUIET_TIME), SchedulingState::Cordoned);
    assert_eq!(gpu.after(HEALTHY, QUIET_TIME), SchedulingState::Active);
}

#[test]
fn a_gpu_leaves_quarantine_through_probation_and_each_quarantine_is_longer() {
    let mut gpu = Gpu::default();
    let fenced = HealthSignals { is_fenced: true, ..HEALTHY };
    let second = Duration::from_secs(1);

    assert_eq!(gpu.after(fenced, Duration::ZERO), SchedulingState::Quarantined);
    assert_eq!(gpu.after(HEALTHY, QUARANTINE.first - second), SchedulingState::Quarantined);
    assert_eq!(gpu.after(HEALTHY, second), SchedulingState::Probation);
    assert_eq!(gpu.after(fenced, Duration::ZERO), SchedulingState::Quarantined);
    assert_eq!(gpu.after(HEALTHY, QUARANTINE.first * 2 - second), SchedulingState::Quarantined);
    assert_eq!(gpu.after(HEALTHY, second), SchedulingState::Probation);
    assert_eq!(gpu.after(HEALTHY, PROBATION - second), SchedulingState::Probation);
    assert_eq!(gpu.after(HEALTHY, second), SchedulingState::Active);
}

#[test]
fn a_gpu_on_probation_is_restricted_no_further_than_another_one() {
    let on_probation = || {
        let mut gpu = Gpu::default();
        gpu.after(HealthSignals { is_fenced: true, ..HEALTHY }, Duration::ZERO);
        assert_eq!(gpu.after(HEALTHY, QUARANTINE.first), SchedulingState::Probation);
        gpu
    };
    assert_eq!(on_probation().after(HOT, PROBATION - Duration::from_secs(1)), SchedulingState::Probation);
    assert_eq!(on_probation().after(HOT, PROBATION), SchedulingState::Cordoned);

    let cordoned = HealthSignals { faults: SchedulingState::Cordoned, ..HEALTHY };
    assert_eq!(on_probation().after(cordoned, PROBATION), SchedulingState::Cordoned);

    for (trouble, expected) in [
        (HealthSignals { faults: SchedulingState::Draining, ..HEALTHY }, SchedulingState::Draining),
        (HealthSignals { is_fenced: true, ..HEALTHY }, SchedulingState::Quarantined),
        (CRITICAL, SchedulingState::Cordoned),
    ] {
        assert_eq!(on_probation().after(trouble, Duration::ZERO), expected, "{trouble:?}");
    }
}

#[test]
fn a_drain_does_not_prolong_a_quarantine() {
    let mut gpu = Gpu::default();
    let draining = HealthSignals { faults: SchedulingState::Draining, ..HEALTHY };
    gpu.after(HealthSignals { is_fenced: true, ..draining }, Duration::ZERO);
    assert_eq!(gpu.after(draining, QUARANTINE.first), SchedulingState::Draining);
}

#[test]
fn a_gpu_that_its_faults_cordon_leaves_quarantine() {
    let mut gpu = Gpu::default();
    let cordoned = HealthSignals { faults: SchedulingState::Cordoned, ..HEALTHY };
    gpu.after(HealthSignals { is_fenced: true, ..cordoned }, Duration::ZERO);
    assert_eq!(gpu.after(cordoned, QUARANTINE.first), SchedulingState::Probation);
}

#[test]
fn a_time_without_readings_is_no_quiet_time() {
    let mut gpu = Gpu::default();
    gpu.after(HealthSignals { is_fenced: true, ..HEALTHY }, Duration::ZERO);
    gpu.after(HEALTHY, Duration::ZERO);
    gpu.now += QUARANTINE.longest;
    assert_eq!(gpu.after(HEALTHY, Duration::ZERO), SchedulingState::Quarantined);
}

#[test]
fn quarantines_are_short_again_after_a_day_without_one() {
    let fenced = HealthSignals { is_fenced: true, ..HEALTHY };
    for (active_for, quarantine) in
        [(FORGIVEN_AFTER / 2, QUARANTINE.first * 2), (FORGIVEN_AFTER, QUARANTINE.first)]
    {
        let mut gpu = Gpu::default();
        gpu.after(fenced, Duration::ZERO);
        gpu.after(HEALTHY, QUARANTINE.first);
        assert_eq!(gpu.after(HEALTHY, PROBATION), SchedulingState::Active);

        gpu.after(HEALTHY, active_for);
        gpu.after(fenced, Duration::ZERO);
        assert_eq!(gpu.after(HEALTHY, quarantine - Duration::from_secs(1)), SchedulingState::Quarantined);
        assert_eq!(gpu.after(HEALTHY, Duration::from_secs(1)), SchedulingState::Probation);
    }
}

#[test]
fn a_missing_reading_now_and_then_only_delays_a_better_state() {
    let mut gpu = Gpu::default();
    gpu.after(CRITICAL, CRITICAL_DRAINS);

    let half = QUIET_TIME / 2;
    gpu.after(HEALTHY, half);
    gpu.after(HealthSignals { is_fresh: false, ..HEALTHY }, Duration::from_secs(10));
    assert_eq!(gpu.after(HEALTHY, half - Duration::from_secs(1)), SchedulingState::Draining);
    assert_eq!(gpu.after(HEALTHY, Duration::from_secs(1)), SchedulingState::Cordoned);
}

#[test]
fn a_gpu_does_not_get_better_while_readings_are_missing() {
    let mut gpu = Gpu::default();
    gpu.after(CRITICAL, CRITICAL_DRAINS);
    let missing = HealthSignals { is_fresh: false, ..HEALTHY };
    assert_eq!(gpu.after(missing, Duration::from_secs(3600)), SchedulingState::Draining);
}

fn bands() -> impl Strategy<Value = Band> {
    prop_oneof![Just(Band::Cool), Just(Band::Warm), Just(Band::Hot), Just(Band::Critical)]
}

fn signals() -> impl Strategy<Value = (HealthSignals, u64)> {
    let faults = prop_oneof![
        8 => Just(SchedulingState::Active), 1 => Just(SchedulingState::Cordoned), 1 => Just(SchedulingState::Draining), 1 => Just(SchedulingState::Quarantined)
    ];
    (
        bands(),
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.9),
        faults,
        prop::bool::weighted(0.1),
        0u64..400,
    )
        .prop_map(|(band, is_blind, is_fresh, faults, is_fenced, step)| {
            (HealthSignals { band, is_blind, is_fresh, faults, is_fenced, now: Duration::ZERO }, step)
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn no_change_of_state_is_unsafe(walk in prop::collection::vec(signals(), 1..200)) {
        let mut health = DeviceHealth::default();
        let mut now = Duration::ZERO;
        let mut before = SchedulingState::Active;
        for (signals, step) in walk {
            now += Duration::from_secs(step);
            let state = health.update(&HealthSignals { now, ..signals });
            prop_assert!(signals.band < Band::Critical || !state.accepts_shards() && state >= SchedulingState::Cordoned);

            let on_probation = state == SchedulingState::Probation && signals.faults < SchedulingState::Draining;
            prop_assert!(state >= signals.faults || on_probation && !state.accepts_shards());
            prop_assert!(!signals.is_fenced || state == SchedulingState::Quarantined);

            if before == SchedulingState::Quarantined {
                prop_assert!(state != SchedulingState::Active);
            } else if state == SchedulingState::Quarantined {
                prop_assert!(signals.is_fenced || signals.faults == SchedulingState::Quarantined);
            }

            if before == SchedulingState::Draining {
                prop_assert!(state >= SchedulingState::Cordoned);
            }

            before = state;
        }
    }

    #[test]
    fn a_hotter_gpu_never_gets_the_milder_state(
        walk in prop::collection::vec(signals(), 1..60), last in signals(), cooler in bands(), hotter in bands(),
    ) {
        let mut health = DeviceHealth::default();
        let mut now = Duration::ZERO;
        for (signals, step) in walk {
            now += Duration::from_secs(step);
            health.update(&HealthSignals { now, ..signals });
        }

        now += Duration::from_secs(last.1);
        let state = |band| health.clone().update(&HealthSignals { band, now, ..last.0 });
        prop_assert!(state(cooler.min(hotter)) <= state(cooler.max(hotter)));
    }
}
