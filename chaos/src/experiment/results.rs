//! The runs of each experiment, their statistics, and the verdict. JSON keys are added, never renamed.

use std::collections::BTreeMap;

use helixflow_env::{Randomness, SeededRandom};
use serde::{Deserialize, Serialize};
use strum::VariantArray;

use super::checks::INVARIANTS;
use super::recording::Recording;
use super::timeline::Timeline;
use super::{Bound, Experiment, Measure};
use crate::benchmark::Verdict;

/// The number of bootstrap samples.
const RESAMPLES: usize = 2000;
/// The fewest runs that are compared with a baseline. The intervals of three miss each other by chance in one comparison of ten.
pub(super) const MIN_RUNS_TO_COMPARE: usize = 3;
/// The fewest runs with which a worse figure fails the experiment. By chance, an interval lies above the other in one comparison of 252 with five
/// runs, and in one of 69 with seven, whose intervals leave out the extremes; [`TOLERANCE`] makes that rarer.
pub(super) const MIN_RUNS_TO_FAIL: usize = 5;
/// Medians that differ by less than this factor count as the same: so do the days of one machine.
pub(super) const TOLERANCE: f64 = 1.5;

/// The values of earlier runs, by experiment and measure.
pub type Baseline = BTreeMap<String, BTreeMap<Measure, Vec<f64>>>;

/// One run of an experiment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    /// Its seed.
    pub seed: u64,
    /// Its figures; none if it could not be run.
    pub measures: BTreeMap<Measure, f64>,
    /// What went wrong, by the name of the invariant or measure.
    pub failures: BTreeMap<String, String>,
    pub(crate) timeline: Timeline,
}

impl RunResult {
    pub(super) fn of(experiment: &Experiment, seed: u64, recording: &Recording) -> Self {
        let measures: BTreeMap<_, _> =
            Measure::VARIANTS.iter().map(|measure| (*measure, measure.of(recording))).collect();
        let violated = INVARIANTS.iter().filter_map(|invariant| {
            Some((invariant.name.to_owned(), (invariant.violation)(experiment, recording)?))
        });

        let missed = experiment.bounds.iter().filter(|(measure, bound)| !bound.holds(measures[measure]));
        let missed = missed.map(|(measure, bound)| {
            (measure.to_string(), format!("{}, and must be {bound}", measures[measure]))
        });
        let aborted = recording.aborted.clone().map(|reason| ("aborted".to_owned(), reason));
        let failures = violated.chain(missed).chain(aborted).collect();
        Self { seed, measures, failures, timeline: Timeline::of(recording) }
    }

    /// A run that an error has prevented or ended.
    #[must_use]
    pub fn error(seed: u64, error: String) -> Self {
        Self { seed, failures: [("error".to_owned(), error)].into(), ..Self::default() }
    }

    /// Returns a line for each failure.
    pub fn failure_lines(&self) -> impl Iterator<Item = String> {
        self.failures.iter().map(|(name, what)| format!("seed {}: {name}: {what}", self.seed))
    }
}

/// All runs of an experiment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExperimentResult {
    /// Its name.
    pub name: String,
    /// What it is to show.
    pub hypothesis: String,
    /// Its faults.
    pub faults: Vec<String>,
    /// What each run must keep.
    pub bounds: BTreeMap<Measure, Bound>,
    /// Why it was not run.
    pub skipped: Option<String>,
    /// Its runs.
    pub runs: Vec<RunResult>,
    /// The values with which they are compared.
    pub baseline: BTreeMap<Measure, Vec<f64>>,
}

impl ExperimentResult {
    /// One without runs yet.
    #[must_use]
    pub fn new(experiment: &Experiment) -> Self {
        Self {
            name: experiment.name.clone(),
            hypothesis: experiment.hypothesis.clone(),
            faults: experiment.faults.iter().map(ToString::to_string).collect(),
            bounds: experiment.bounds.clone(),
            skipped: None,
            runs: Vec::new(),
            baseline: BTreeMap::new(),
        }
    }

    pub(super) fn values(&self, measure: Measure) -> Vec<f64> {
        self.runs.iter().filter_map(|run| run.measures.get(&measure).copied()).collect()
    }

    /// Returns the median of a measure with its interval, as tables show it.
    #[must_use]
    pub fn summary(&self, measure: Measure) -> String {
        summary(&self.values(measure))
    }

    /// Compares a measure with the baseline.
    pub(super) fn change(&self, measure: Measure) -> Verdict {
        let enough = |values: &[f64]| Median::of(values).filter(|_| values.len() >= MIN_RUNS_TO_COMPARE);
        let now = enough(&self.values(measure));
        let before = self.baseline.get(&measure).and_then(|values| enough(values));
        let Some(now) = now else {
            return Verdict::Unknown;
        };

        let Some(before) = before else {
            return Verdict::Unknown;
        };
        let Some(is_better_higher) = measure.is_better_higher() else {
            return Verdict::Unknown;
        };

        match (now.exceeds(&before), before.exceeds(&now)) {
            (false, false) => Verdict::Same,
            (is_higher, _) if is_higher == is_better_higher => Verdict::Better,
            _ => Verdict::Worse,
        }
    }

    /// Returns why the experiment has failed; nothing if it has passed.
    #[must_use]
    pub fn failures(&self) -> Vec<String> {
        let worse = self.baseline.iter().filter(|(measure, before)| {
            before.len().min(self.runs.len()) >= MIN_RUNS_TO_FAIL && self.change(**measure) == Verdict::Worse
        });
        let worse = worse.map(|(measure, before)| {
            format!("{measure}: {}, worse than the baseline's {}", self.summary(*measure), summary(before))
        });
        self.runs.iter().flat_map(RunResult::failure_lines).chain(worse).collect()
    }

    /// `passed`, `FAILED` or `skipped`.
    #[must_use]
    pub fn verdict(&self) -> &'static str {
        match (&self.skipped, self.failures().is_empty()) {
            (Some(_), _) => "skipped",
            (None, true) => "passed",
            (None, false) => "FAILED",
        }
    }
}

pub(super) fn summary(values: &[f64]) -> String {
    let round = |value: f64| (value * 10.0).round() / 10.0;
    match Median::of(values) {
        Some(Median { value, low, high }) if low < high => {
            format!("{} ({} to {})", round(value), round(low), round(high))
        }
        Some(Median { value, .. }) => round(value).to_string(),
        None => String::new(),
    }
}

/// A median with its 95 % interval by the percentile bootstrap (Efron, 1979).
struct Median {
    value: f64,
    low: f64,
    high: f64,
}

impl Median {
    fn of(values: &[f64]) -> Option<Self> {
        values.first()?;
        let median = |mut values: Vec<f64>| {
            values.sort_by(f64::total_cmp);
            values[values.len() / 2].midpoint(values[(values.len() - 1) / 2])
        };

        let random = SeededRandom::new(1);
        let resample =
            |_| median(values.iter().map(|_| values[random.next_u64() as usize % values.len()]).collect());
        let mut medians: Vec<f64> = (0..RESAMPLES).map(resample).collect();
        medians.sort_by(f64::total_cmp);
        let tail = RESAMPLES / 40;
        Some(Self { value: median(values.to_vec()), low: medians[tail], high: medians[RESAMPLES - 1 - tail] })
    }

    fn exceeds(&self, other: &Self) -> bool {
        self.low > other.high && self.value > other.value * TOLERANCE
    }
}
