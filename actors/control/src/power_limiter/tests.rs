//! The limiter in a closed loop with simple GPUs.

use super::*;

const IDLE: PowerSample = PowerSample {
    watts: 70.0,
    rated_watts: 700.0,
    is_busy: false,
    is_governed: true,
    clock: 1.0,
    min_clock: 0.1,
    max_clock: 1.0,
};
const BUSY: PowerSample = PowerSample { watts: 600.0, is_busy: true, ..IDLE };

fn replica(gpus: &[usize], priority: i32, active: u32) -> PoweredReplica {
    let load = LoadReport { active, sequences: 32, ..LoadReport::default() };
    PoweredReplica { gpus: gpus.iter().copied().collect(), group: None, priority, load }
}

/// Runs GPUs for 20 s, whose sensors average over `window` readings and whose curve is not the assumed one. Returns the last ceilings, and
/// the draw at each reading.
fn run(
    gpus: &[PowerSample],
    replicas: &[PoweredReplica],
    limit: u32,
    exponent: i32,
    window: usize,
) -> (Vec<f64>, Vec<f64>) {
    let mut limiter = PowerLimiter::new(gpus.iter().map(|_| IDLE));
    let mut clocks = vec![1.0_f64; gpus.len()];
    let mut draws = Vec::new();
    let mut past = vec![Vec::new(); gpus.len()];
    for tick in 0..220 {
        let now = Duration::from_millis(100 * tick);
        limiter.set_limit((tick >= 20).then_some(limit));
        for (index, gpu) in gpus.iter().enumerate() {
            let clock = if gpu.is_governed { clocks[index] } else { 1.0 };
            past[index].push(70.0 + (gpu.watts - 70.0) * (0..exponent).map(|_| clock).product::<f64>());
            let watts = past[index].iter().rev().take(window).sum::<f64>() / window as f64;
            clocks[index] = limiter.ceiling(index, || replicas.to_vec(), now);
            limiter.record(index, PowerSample { watts, clock, ..*gpu }, now);
        }

        draws.push(past.iter().map(|own| own[own.len() - 1]).sum());
    }

    (clocks, draws.split_off(20))
}

fn ceilings(gpus: &[PowerSample], replicas: &[PoweredReplica], limit: u32) -> Vec<f64> {
    run(gpus, replicas, limit, 2, 1).0
}

#[test]
fn the_draw_settles_just_below_the_limit_for_any_curve_and_sensor() {
    for limit in (900..2300).step_by(35) {
        for plant @ (exponent, window) in
            [1, 2, 3].into_iter().flat_map(|exponent| [1, 3, 5, 8, 10].map(|window| (exponent, window)))
        {
            let (_, draws) = run(&[BUSY; 4], &[], limit, exponent, window);
            let limit = f64::from(limit);
            assert!(
                draws[50..].windows(20).all(|draws| draws.iter().any(|draw| *draw <= limit)),
                "{limit} {plant:?}: {draws:.0?}"
            );

            let mean = draws[100..].iter().sum::<f64>() / 100.0;
            assert!((0.9 * limit..=limit).contains(&mean), "{limit} {plant:?}: {mean}");
        }
    }
}

#[test]
fn the_gpus_of_a_replica_follow_its_hottest_one() {
    let gpus = [BUSY, PowerSample { max_clock: 0.6, ..BUSY }, BUSY];
    assert_eq!(ceilings(&gpus, &[replica(&[0, 1], 0, 8), replica(&[2], 0, 8)], 1300), [0.6, 0.6, 1.0]);
}

#[test]
fn a_low_priority_falls_to_the_efficient_clock_before_a_high_one_slows() {
    let replicas = [replica(&[0], 1, 1), replica(&[1], 0, 32)];
    let [mild, severe] = [1000, 600].map(|limit| ceilings(&[BUSY; 2], &replicas, limit));
    assert!(mild[0] >= 1.0 && mild[1] < 0.8, "{mild:?}");
    assert!(severe[0] < 0.8 && (severe[1] - EFFICIENT_CLOCK).abs() < 1e-9, "{severe:?}");
}

#[test]
fn full_batches_and_frugal_gpus_get_higher_clocks() {
    let replicas = [replica(&[0], 0, 8), replica(&[1], 0, 32), replica(&[2], 0, 8)];
    let clocks = ceilings(&[BUSY, BUSY, PowerSample { watts: 350.0, ..BUSY }], &replicas, 1000);
    assert!(clocks[1] > clocks[0] + 0.05 && clocks[2] > clocks[0] + 0.05, "{clocks:?}");
}

#[test]
fn idle_gpus_lend_their_watts_and_wait_at_a_safe_clock() {
    let clocks = ceilings(&[BUSY, IDLE], &[], 700);
    assert!(clocks[0] >= 1.0 && 700.0 * relative_draw(clocks[1]) < 400.0, "{clocks:?}");
}

#[test]
fn the_others_make_up_for_a_gpu_whose_clock_cannot_be_set() {
    let (_, draws) = run(&[BUSY, PowerSample { is_governed: false, ..BUSY }], &[], 900, 2, 1);
    assert!(draws[50..].iter().all(|draw| *draw <= 900.0), "{draws:?}");
}

#[test]
fn gpus_whose_clocks_cannot_be_set_get_the_ceiling_that_would_keep_the_limit() {
    let monitored = PowerSample { is_governed: false, ..BUSY };
    let clocks = ceilings(&[monitored; 2], &[], 900);

    let expected_draw: f64 = clocks.iter().map(|clock| BUSY.watts * relative_draw(*clock)).sum();
    assert!((850.0..=900.0).contains(&expected_draw), "{expected_draw} W at {clocks:?}");
}
