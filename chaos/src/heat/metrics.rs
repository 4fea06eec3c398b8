//! The metrics by which policies are compared, and their statistics over several runs.

use helixflow_simulator::FleetOutcome;
use serde::Serialize;

/// Student's t at 97.5 % for 1 to 30 degrees of freedom: the factor of a two-sided 95 % interval.
const STUDENT: [f64; 30] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160, 2.145, 2.131,
    2.120, 2.110, 2.101, 2.093, 2.086, 2.080, 2.074, 2.069, 2.064, 2.060, 2.056, 2.052, 2.048, 2.045, 2.042,
];
/// For more degrees of freedom: the factor for 30, which is slightly too wide.
const STUDENT_BEYOND: f64 = 2.042;

/// A metric of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Metric {
    /// GPU seconds with thermal throttling by firmware or hardware (0x20, 0x40).
    ThrottleSeconds,
    /// The highest temperature rise of a die over its inlet air.
    PeakRise,
    /// Requests per second that met the objective.
    Goodput,
    /// The 99th percentile of the time to first token.
    P99Ttft,
    /// Energy of the GPUs per generated token.
    EnergyPerToken,
}

impl Metric {
    /// All metrics, in the order of the report.
    pub const ALL: [Self; 5] =
        [Self::ThrottleSeconds, Self::PeakRise, Self::Goodput, Self::P99Ttft, Self::EnergyPerToken];

    /// The name in reports and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ThrottleSeconds => "throttle-seconds",
            Self::PeakRise => "peak-rise",
            Self::Goodput => "goodput",
            Self::P99Ttft => "p99-ttft",
            Self::EnergyPerToken => "energy-per-token",
        }
    }

    /// The unit.
    #[must_use]
    pub const fn unit(self) -> &'static str {
        match self {
            Self::ThrottleSeconds | Self::P99Ttft => "s",
            Self::PeakRise => "K",
            Self::Goodput => "requests/s",
            Self::EnergyPerToken => "J",
        }
    }

    /// Whether a higher value is better.
    #[must_use]
    pub const fn is_better_higher(self) -> bool {
        matches!(self, Self::Goodput)
    }

    /// The value in a run.
    #[must_use]
    pub fn of(self, outcome: &FleetOutcome) -> f64 {
        match self {
            Self::ThrottleSeconds => outcome.clock_limits.thermal,
            Self::PeakRise => outcome.peak_rise,
            Self::Goodput => outcome.goodput(),
            Self::P99Ttft => outcome.time_to_first_token.quantile(0.99).unwrap_or_default(),
            Self::EnergyPerToken => outcome.energy_per_token(),
        }
    }
}

/// A mean with its 95 % confidence interval (Student's t).
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Interval {
    /// The mean.
    pub mean: f64,
    /// The lower end of the interval; equal to the mean for a single run.
    pub low: f64,
    /// The upper end of the interval.
    pub high: f64,
}

impl Interval {
    /// The mean of some values.
    #[must_use]
    pub fn of(values: &[f64]) -> Self {
        let count = values.len() as f64;
        let mean = values.iter().sum::<f64>() / count.max(1.0);
        let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
        let half = match values.len().checked_sub(1) {
            None | Some(0) => 0.0,
            Some(freedom) => {
                let factor = STUDENT.get(freedom - 1).copied().unwrap_or(STUDENT_BEYOND);
                factor * (squares / freedom as f64 / count).sqrt()
            }
        };
        Self { mean, low: mean - half, high: mean + half }
    }

    /// The mean of the paired differences.
    #[must_use]
    pub fn of_pairs(ours: &[f64], theirs: &[f64]) -> Self {
        let differences: Vec<f64> = ours.iter().zip(theirs).map(|(ours, theirs)| ours - theirs).collect();
        Self::of(&differences)
    }
}

/// The median of the paired ratios; `None` without pairs or where it is not finite.
#[must_use]
pub(super) fn median_ratio(ours: &[f64], theirs: &[f64]) -> Option<f64> {
    let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
    median(&ratios)
}

/// The median; `None` without values or where it is not finite.
pub(super) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let low = sorted.get(sorted.len().saturating_sub(1) / 2)?;
    let high = sorted.get(sorted.len() / 2)?;
    let median = f64::midpoint(*low, *high);
    median.is_finite().then_some(median)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_of_ten_values_matches_the_textbook() {
        let values: Vec<f64> = (1..=10).map(f64::from).collect();
        let interval = Interval::of(&values);
        // Mean 5.5, standard deviation 3.02765, t(9) = 2.262.
        assert!((interval.mean - 5.5).abs() < 1e-9);
        assert!((interval.high - interval.mean - 2.262 * 3.027_65 / 10f64.sqrt()).abs() < 1e-4);
    }

    #[test]
    fn paired_differences_cancel_what_the_pairs_have_in_common() {
        let ours = [11.0, 101.0, 1001.0];
        let theirs = [10.0, 100.0, 1000.0];
        assert_eq!(Interval::of_pairs(&ours, &theirs), Interval { mean: 1.0, low: 1.0, high: 1.0 });
        assert!(median_ratio(&ours, &theirs).is_some_and(|ratio| (ratio - 1.01).abs() < 1e-9));
        assert_eq!(median_ratio(&[0.0], &[0.0]), None);
        assert_eq!(median_ratio(&[], &[]), None);
    }
}
