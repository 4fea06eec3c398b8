//! Properties of the simulated fleet under every policy.
#![expect(clippy::expect_used, reason = "a test's own functions fail with it")]

use helixflow_simulator::{
    Cap, Curve, FanFailure, FleetOutcome, Inlet, Lengths, OfferedLoad, Peak, Policy, ProductName, Requests,
    Scenario, Setting, Span, run,
};

/// A warm data hall with a failed fan row.
fn scenario(celsius: f64) -> Scenario {
    Scenario {
        name: "test".to_owned(),
        product: ProductName::H100,
        rows: 2,
        inlet: Inlet { celsius: Curve(vec![(0.0, celsius)]), spread: 1.0, behind: 6.0 },
        warmer: Vec::new(),
        fans: vec![FanFailure { rows: vec![1], from: 0.0, to: 24.0, speed: 0.5 }],
        load: OfferedLoad { share: Curve(vec![(0.0, 0.8)]) },
        requests: Requests {
            prompt: Lengths { median: 600.0, sigma: 0.5, most: 4000 },
            answer: Lengths { median: 400.0, sigma: 0.5, most: 2000 },
        },
        peak: Peak { hours: (13.0, 16.0), hour: (14.0, 15.0) },
    }
}

const SPAN: Span = Span { gpus: 16, from: 14.0, to: 14.1, warm_up: 300.0 };

fn outcome(celsius: f64, policy: Policy, seed: u64) -> FleetOutcome {
    let cap = match policy {
        Policy::ClockCap => Some(Cap::Clock(0.8)),
        Policy::PowerCap => Some(Cap::Power(0.8)),
        _ => None,
    };
    run(&scenario(celsius), SPAN, Setting { policy, cap }, seed).expect("the fleet can be built")
}

#[test]
fn the_same_seed_gives_the_same_outcome_and_another_gives_another() {
    for policy in Policy::ALL {
        assert_eq!(outcome(34.0, policy, 1), outcome(34.0, policy, 1), "{policy:?}");
        assert_ne!(outcome(34.0, policy, 1), outcome(34.0, policy, 2), "{policy:?}");
    }
}

#[test]
fn every_policy_gets_the_same_requests_and_loses_none() {
    // In a cool room each request ends before the run does.
    let arrived = outcome(20.0, Policy::LeastLoaded, 3).requests;
    assert!(arrived > 1000, "{arrived} requests are too few");

    for policy in Policy::ALL {
        let outcome = outcome(20.0, policy, 3);
        let refused = outcome.refused;
        let completed = outcome.time_to_first_token.count();
        assert_eq!((outcome.requests, refused + completed), (arrived, arrived), "{policy:?}");
    }
}

#[test]
fn energy_is_gpu_power_over_time() {
    for policy in Policy::ALL {
        let outcome = outcome(34.0, policy, 4);
        assert!((outcome.clock_limits.total - 16.0 * 360.0).abs() < 1e-6);
        let watts = outcome.joules / outcome.clock_limits.total;
        assert!((150.0..700.0).contains(&watts), "{policy:?} draws {watts} W a GPU");
        assert!((outcome.energy_per_token() * outcome.tokens as f64 - outcome.joules).abs() < 1.0);
    }
}

#[test]
fn heat_throttles_the_baseline_and_a_cool_room_throttles_no_policy() {
    let hot = outcome(36.0, Policy::LeastLoaded, 5);
    assert!(
        hot.clock_limits.thermal_share() > 0.05
            && hot.by_quarter[56].throttled_share() == Some(hot.clock_limits.thermal_share())
    );

    for policy in Policy::ALL {
        assert_eq!(outcome(20.0, policy, 5).clock_limits.thermal, 0.0, "{policy:?}");
    }
}

#[test]
fn the_governor_avoids_thermal_throttling_by_lowering_clocks() {
    let baseline = outcome(36.0, Policy::LeastLoaded, 6);
    let ours = outcome(36.0, Policy::HelixFlow, 6);
    assert!(ours.clock_limits.thermal < 0.2 * baseline.clock_limits.thermal, "{:?}", ours.clock_limits);
    assert!(ours.clock_reduction() > 0.0 && ours.speed() < 1.0, "it did not reduce the clock");
}

#[test]
fn a_static_clock_cap_counts_as_a_requested_limit_and_a_power_cap_does_not() {
    let capped = outcome(34.0, Policy::ClockCap, 7);
    assert!((capped.clock_reduction() - 0.2).abs() < 0.01 && capped.clock_limits.requested > 0.0);
    let limited = outcome(34.0, Policy::PowerCap, 7);
    assert_eq!(limited.clock_limits.requested, 0.0);
    assert!(limited.clock_limits.power_cap > outcome(34.0, Policy::LeastLoaded, 7).clock_limits.power_cap);
}

#[test]
fn the_governor_keeps_a_clock_cap_that_an_operator_has_set() {
    let setting = Setting { policy: Policy::HelixFlow, cap: Some(Cap::Clock(0.8)) };
    let capped = run(&scenario(36.0), SPAN, setting, 8).expect("the fleet can be built");
    assert!((capped.clock_reduction() - 0.2).abs() < 0.01);
}

#[test]
fn a_governor_that_only_monitors_requests_no_clock_limit() {
    let monitored = outcome(36.0, Policy::MonitorOnly, 9);
    assert!(
        monitored.clock_limits.requested == 0.0 && monitored.clock_limits.thermal > 0.0,
        "{:?}",
        monitored.clock_limits
    );
}
