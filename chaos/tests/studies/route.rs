//! HelixFlow's routing is never slower than power of two choices, and finds the replicas that have a prompt's prefix cached.
#![expect(clippy::unwrap_used, reason = "a test's own functions fail with it")]

use helixflow_chaos::route::{Balancer, PolicyTimes, RouteOptions, RouteStudy, own_workloads, route_study};

/// The measured requests of each workload. With 10,000, the 99th percentile to the first token varies by more than the policies
/// differ.
const REQUESTS: u32 = 40_000;
/// The uncertainty of a percentile in so small a sample, as a share of it.
const NOISE: f64 = 0.02;
/// The share of the ideal's cache hits that must be reached.
const MIN_HITS: f64 = 0.9;

fn study(replicas: usize, speeds: &[f64], gateways: usize, report_age: f64) -> RouteStudy {
    let speeds: Vec<f64> = speeds.iter().copied().cycle().take(replicas).collect();
    let workloads = own_workloads(&speeds, REQUESTS, 1.0, 1).unwrap();
    let policies = vec![Balancer::HelixFlow, Balancer::TwoChoices];
    let options = RouteOptions { speeds, gateways, report_age, seed: 1, threads: 2, policies };
    route_study(&options, &workloads, &mut |_| {}).unwrap()
}

#[test]
#[ignore = "computes for minutes: make verify-studies"]
fn routing_is_never_slower_than_two_choices_and_finds_cached_prompts() {
    let fleets = [(&[1.0, 1.0, 0.7, 0.5][..], 4, 1.0), (&[1.0], 1, 0.0), (&[1.0], 4, 5.0)];
    for (speeds, gateways, report_age) in fleets {
        for workload in study(16, speeds, gateways, report_age).workloads {
            let of = |name| workload.policies.iter().find(|times| times.policy == name).unwrap();
            let p99 = |times: &PolicyTimes| {
                [times.ttft_p99, times.completion_p99].map(|time| time.unwrap_or(f64::INFINITY))
            };

            let ours = of("helixflow");
            let theirs = of("two-choices");
            for (ours, theirs) in p99(ours).into_iter().zip(p99(theirs)) {
                assert!(ours <= theirs * (1.0 + NOISE), "{workload:#?}");
            }

            assert!(ours.hit_ratio >= workload.ideal_hit_ratio * MIN_HITS, "{workload:#?}");
        }
    }
}
