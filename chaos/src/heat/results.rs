//! The results of a stage: metrics of each policy, paired differences from the baseline (b), requirements and targets.

use std::collections::BTreeMap;

use helixflow_simulator::{Cap, FleetOutcome, Policy, Setting};
use serde::Serialize;

use super::metrics::{Interval, Metric};
use super::plan::Stage;

/// A scenario is relevant only if the baseline throttles for more than this share of GPU time at 70 to 90 % load.
const RELEVANT_THROTTLING: f64 = 0.02;
/// Reduction of throttle seconds: the requirement and the target.
const REQUIRED_THROTTLE_REDUCTION: f64 = 0.8;
const TARGET_THROTTLE_REDUCTION: f64 = 0.98;
/// Target reduction of the peak temperature rise.
const TARGET_RISE_REDUCTION: f64 = 0.18;

/// The results of one stage of a scenario.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StageResults {
    /// The key in plot and row names.
    pub key: &'static str,
    /// The description in reports.
    #[serde(rename = "what")]
    pub description: &'static str,
    /// Number of GPUs.
    #[serde(rename = "boards")]
    pub gpus: usize,
    /// Start and end of each span, in hours of the day.
    pub hours: Vec<(f64, f64)>,
    /// Requests per policy in the measured time, over all seeds.
    pub requests: u64,
    /// The share of GPU time in which the baseline throttles at 70 to 90 % load.
    #[serde(rename = "least_loaded_throttles")]
    pub baseline_throttling: f64,
    /// Whether that is enough for the stage to be relevant.
    #[serde(rename = "counts")]
    pub is_relevant: bool,
    /// Each policy.
    pub policies: Vec<PolicyResults>,
    /// Requirements, then targets.
    pub checks: Vec<Check>,
}

/// The results of a policy in a stage.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PolicyResults {
    /// The policy's letter.
    pub letter: char,
    /// The policy's name.
    pub policy: &'static str,
    /// Its static cap, if any.
    pub cap: Option<Cap>,
    /// Each metric, with one value per seed.
    pub runs: BTreeMap<Metric, Vec<f64>>,
    /// The mean paired difference of each metric from the baseline.
    #[serde(rename = "against_least_loaded")]
    pub difference_from_baseline: BTreeMap<Metric, Interval>,
    /// The mean paired difference of HelixFlow from this policy.
    #[serde(rename = "helixflow_against")]
    pub difference_of_helixflow: BTreeMap<Metric, Interval>,
    /// Secondary metrics.
    #[serde(rename = "beside")]
    pub secondary: SecondaryMetrics,
    /// The mean share of throttled GPUs per quarter hour of the day; null where nothing was measured.
    pub by_quarter: Vec<Option<f64>>,
}

/// Secondary metrics, as means over the seeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct SecondaryMetrics {
    /// GPU seconds with hardware thermal slowdown (0x40).
    #[serde(rename = "hardware_seconds")]
    pub hardware_thermal_seconds: f64,
    /// GPU seconds at the power limit (0x4).
    pub power_cap_seconds: f64,
    /// GPU seconds with the power brake (0x80).
    pub power_brake_seconds: f64,
    /// GPU seconds with a requested clock limit (0x2), from the governor or static.
    pub requested_seconds: f64,
    /// The mean clock reduction of busy GPUs, as a share of the highest clock, whatever its reason.
    #[serde(rename = "clock_lost")]
    pub clock_reduction: f64,
    /// The mean speed of busy GPUs, relative to the highest clock.
    pub speed: f64,
    /// The mean over GPUs of their highest temperature rise, K.
    #[serde(rename = "mean_rise")]
    pub mean_peak_rise: f64,
    /// Offered requests per second.
    pub offered: f64,
    /// Refused requests.
    pub refused: f64,
    /// GPUs that shut down because of overheating.
    #[serde(rename = "turned_off")]
    pub shut_down: f64,
}

/// A requirement or a target.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Check {
    /// What is checked.
    #[serde(rename = "what")]
    pub criterion: String,
    /// Whether it is a requirement, which must hold, or a target.
    #[serde(rename = "is_bar")]
    pub is_required: bool,
    /// The measured result.
    #[serde(rename = "found")]
    pub result: String,
    /// Whether it holds.
    pub holds: bool,
}

/// The runs of one policy in a stage, in the order of the seeds.
#[derive(Clone, Debug)]
pub(super) struct PolicyRuns {
    pub(super) setting: Setting,
    pub(super) outcomes: Vec<FleetOutcome>,
}

impl PolicyRuns {
    fn values(&self, metric: Metric) -> Vec<f64> {
        self.outcomes.iter().map(|outcome| metric.of(outcome)).collect()
    }

    fn mean(&self, value: impl Fn(&FleetOutcome) -> f64) -> f64 {
        Interval::of(&self.outcomes.iter().map(value).collect::<Vec<_>>()).mean
    }

    fn results(&self, helixflow: &Self, baseline: &Self) -> PolicyResults {
        let each = |interval: &dyn Fn(Metric) -> Interval| {
            Metric::ALL.into_iter().map(|metric| (metric, interval(metric))).collect()
        };
        PolicyResults {
            letter: self.setting.policy.letter(),
            policy: self.setting.policy.name(),
            cap: self.setting.cap,
            runs: Metric::ALL.into_iter().map(|metric| (metric, self.values(metric))).collect(),
            difference_from_baseline: each(&|metric| self.difference(baseline, metric)),
            difference_of_helixflow: each(&|metric| helixflow.difference(self, metric)),
            secondary: self.secondary(),
            by_quarter: self.by_quarter(),
        }
    }

    /// The mean paired difference of a metric from another policy.
    fn difference(&self, other: &Self, metric: Metric) -> Interval {
        Interval::of_pairs(&self.values(metric), &other.values(metric))
    }

    fn secondary(&self) -> SecondaryMetrics {
        SecondaryMetrics {
            hardware_thermal_seconds: self.mean(|outcome| outcome.clock_limits.hardware_thermal),
            power_cap_seconds: self.mean(|outcome| outcome.clock_limits.power_cap),
            power_brake_seconds: self.mean(|outcome| outcome.clock_limits.power_brake),
            requested_seconds: self.mean(|outcome| outcome.clock_limits.requested),
            clock_reduction: self.mean(FleetOutcome::clock_reduction),
            speed: self.mean(FleetOutcome::speed),
            mean_peak_rise: self.mean(FleetOutcome::mean_peak_rise),
            offered: self.mean(FleetOutcome::offered),
            refused: self.mean(|outcome| outcome.refused as f64),
            shut_down: self.mean(|outcome| outcome.shut_down as f64),
        }
    }

    fn by_quarter(&self) -> Vec<Option<f64>> {
        let quarters = self.outcomes.iter().map(|outcome| outcome.by_quarter.len()).max().unwrap_or_default();
        let shares = |at: usize| {
            let runs = self.outcomes.iter();
            runs.filter_map(|outcome| outcome.by_quarter.get(at)?.throttled_share()).collect::<Vec<_>>()
        };
        (0..quarters).map(shares).map(|all| (!all.is_empty()).then(|| Interval::of(&all).mean)).collect()
    }
}

/// Evaluates the runs of a stage; `None` where the baseline or HelixFlow is missing.
pub(super) fn evaluate(stage: &Stage, all: &[PolicyRuns]) -> Option<StageResults> {
    let of = |policy: Policy| all.iter().find(|runs| runs.setting.policy == policy);
    let baseline = of(Policy::LeastLoaded)?;
    let helixflow = of(Policy::HelixFlow)?;
    let gpus = stage.spans.first()?.gpus;
    let mut hours: Vec<_> = stage.spans.iter().map(|span| (span.from, span.to)).collect();
    hours.sort_by(|(left, _), (right, _)| left.total_cmp(right));
    hours.dedup();

    let baseline_throttling = baseline.mean(|outcome| outcome.clock_limits_under_load.thermal_share());
    let mut checks = requirements(helixflow, baseline);
    checks.extend(targets(helixflow, baseline));

    let capped = [Policy::ClockCap, Policy::PowerCap].into_iter();
    checks.extend(capped.filter_map(|policy| Some(goodput_above(helixflow, of(policy)?))));

    Some(StageResults {
        key: stage.key,
        description: stage.description,
        gpus,
        hours,
        requests: baseline.outcomes.iter().map(|outcome| outcome.requests).sum(),
        baseline_throttling,
        is_relevant: baseline_throttling > RELEVANT_THROTTLING,
        policies: all.iter().map(|runs| runs.results(helixflow, baseline)).collect(),
        checks,
    })
}

fn requirements(helixflow: &PolicyRuns, baseline: &PolicyRuns) -> Vec<Check> {
    let goodput = helixflow.difference(baseline, Metric::Goodput);
    let ttft = helixflow.difference(baseline, Metric::P99Ttft);
    vec![
        Check {
            criterion: "goodput not significantly below baseline (b)".to_owned(),
            is_required: true,
            result: format!("{:+.4} requests/s ({:+.4} to {:+.4})", goodput.mean, goodput.low, goodput.high),
            holds: goodput.high >= 0.0,
        },
        Check {
            criterion: "p99 time to first token not significantly above baseline (b)".to_owned(),
            is_required: true,
            result: format!("{:+.4} s ({:+.4} to {:+.4})", ttft.mean, ttft.low, ttft.high),
            holds: ttft.low <= 0.0,
        },
        reduction(Metric::ThrottleSeconds, REQUIRED_THROTTLE_REDUCTION, true, helixflow, baseline),
    ]
}

fn targets(helixflow: &PolicyRuns, baseline: &PolicyRuns) -> Vec<Check> {
    vec![
        reduction(Metric::ThrottleSeconds, TARGET_THROTTLE_REDUCTION, false, helixflow, baseline),
        reduction(Metric::PeakRise, TARGET_RISE_REDUCTION, false, helixflow, baseline),
    ]
}

/// Checks the reduction of a metric compared with the baseline, over all seeds.
fn reduction(
    metric: Metric,
    wanted: f64,
    is_required: bool,
    helixflow: &PolicyRuns,
    baseline: &PolicyRuns,
) -> Check {
    let sum = |runs: &PolicyRuns| runs.values(metric).iter().sum::<f64>();
    let ours = sum(helixflow);
    let theirs = sum(baseline);
    let reduction = if theirs > 0.0 { 1.0 - ours / theirs } else { 0.0 };
    Check {
        criterion: format!("{} at least {:.0} % below baseline (b)", metric.name(), wanted * 100.0),
        is_required,
        result: format!("{:.1} % below", reduction * 100.0),
        holds: reduction >= wanted,
    }
}

/// Checks that HelixFlow has a higher goodput than a policy with a static cap.
fn goodput_above(helixflow: &PolicyRuns, other: &PolicyRuns) -> Check {
    let difference = helixflow.difference(other, Metric::Goodput);
    let theirs = other.mean(FleetOutcome::goodput).max(f64::MIN_POSITIVE);
    let [mean, low, high] =
        [difference.mean, difference.low, difference.high].map(|value| value / theirs * 100.0);

    let sum = |runs: &PolicyRuns, of: fn(&FleetOutcome) -> u64| runs.outcomes.iter().map(of).sum::<u64>();
    let missed =
        |runs: &PolicyRuns| sum(runs, |outcome| outcome.requests) - sum(runs, |outcome| outcome.good);
    let letter = other.setting.policy.letter();
    Check {
        criterion: format!("goodput above ({letter})"),
        is_required: false,
        result: format!(
            "{mean:+.4} % ({low:+.4} to {high:+.4}): {} of {} requests missed the objective, {} with ({letter})",
            missed(helixflow),
            sum(helixflow, |outcome| outcome.requests),
            missed(other)
        ),
        holds: difference.low > 0.0,
    }
}

#[cfg(test)]
mod tests {
    use helixflow_simulator::Span;

    use super::*;

    fn outcome(throttled: f64, good: u64, peak_rise: f64) -> FleetOutcome {
        let mut outcome =
            FleetOutcome { seconds: 100.0, good, requests: good, peak_rise, ..FleetOutcome::default() };
        outcome.clock_limits.thermal = throttled;
        outcome.clock_limits.total = 1000.0;
        outcome.clock_limits_under_load = outcome.clock_limits;
        outcome
    }

    fn runs(policy: Policy, outcomes: [FleetOutcome; 3]) -> PolicyRuns {
        PolicyRuns { setting: Setting { policy, cap: None }, outcomes: outcomes.into() }
    }

    fn checks(helixflow: [FleetOutcome; 3]) -> Vec<bool> {
        let span = Span { gpus: 64, from: 14.0, to: 15.0, warm_up: 0.0 };
        let stage = Stage { key: "64", description: "a test", spans: vec![span; 3] };
        let baseline =
            runs(Policy::LeastLoaded, [50.0, 60.0, 70.0].map(|throttled| outcome(throttled, 900, 50.0)));
        let cap = runs(Policy::ClockCap, [0.0; 3].map(|throttled| outcome(throttled, 850, 40.0)));
        let results = evaluate(&stage, &[baseline, runs(Policy::HelixFlow, helixflow), cap]).unwrap();
        assert!(results.is_relevant && results.baseline_throttling > 0.05);

        results.checks.iter().map(|check| check.holds).collect()
    }

    #[test]
    fn little_throttling_with_the_same_goodput_passes_every_check() {
        let helixflow = [900, 901, 899].map(|good| outcome(1.0, good, 40.0));
        assert_eq!(checks(helixflow), [true, true, true, true, true, true]);
    }

    #[test]
    fn lower_goodput_throttling_and_high_temperatures_fail_their_checks() {
        let helixflow = [800, 801, 799].map(|good| outcome(30.0, good, 49.0));
        assert_eq!(checks(helixflow), [false, true, false, false, false, false]);
    }
}
