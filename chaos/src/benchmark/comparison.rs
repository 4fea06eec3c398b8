//! Finds the statistically significant differences between two benchmark reports.

use std::collections::BTreeMap;

use super::{BenchmarkReport, Figure, FigureKind};

/// How a figure has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// By no more than chance explains.
    Same,
    /// For the better.
    Better,
    /// For the worse.
    Worse,
    /// There were too few requests to know.
    Unknown,
}

/// A figure in both reports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Difference {
    /// Which one.
    pub kind: FigureKind,
    /// In the first report.
    pub before: Figure,
    /// In the second report.
    pub after: Figure,
    /// How it has changed.
    pub verdict: Verdict,
}

/// Compares the figures of two benchmarks with equal options, whose requests arrived at the same times. One differs by more than chance if its two
/// confidence intervals have nothing in common.
#[must_use]
pub fn compare(before: &BenchmarkReport, after: &BenchmarkReport) -> Vec<Difference> {
    compare_figures(&before.figures, &after.figures)
}

pub(super) fn compare_figures(
    before: &BTreeMap<FigureKind, Figure>,
    after: &BTreeMap<FigureKind, Figure>,
) -> Vec<Difference> {
    let both = before.iter().filter_map(|(kind, figure)| Some((*kind, *figure, *after.get(kind)?)));
    let is_below = |lower: Figure, upper: Figure| Some(lower.high? < upper.low?);
    both.map(|(kind, before, after)| {
        let verdict = match (is_below(before, after), is_below(after, before)) {
            (Some(true), _) if kind.is_better_higher() => Verdict::Better,
            (_, Some(true)) if !kind.is_better_higher() => Verdict::Better,
            (Some(true), _) | (_, Some(true)) => Verdict::Worse,
            (Some(false), Some(false)) => Verdict::Same,
            _ => Verdict::Unknown,
        };
        Difference { kind, before, after, verdict }
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::super::measurement::PARTS;
    use super::super::report::tests::{options, outcomes};
    use super::*;

    #[test]
    fn only_what_exceeds_chance_is_a_difference() {
        let report = |slowest, requests: usize| {
            let outcomes = outcomes(slowest).into_iter().step_by(1000 / requests).collect();
            BenchmarkReport::new(options(), outcomes, [40; PARTS])
        };
        let verdicts = |before: f64, after: f64, requests| {
            let differences = compare(&report(before, requests), &report(after, requests));
            let kinds = [FigureKind::FirstTokenP99, FigureKind::PerTokenP50, FigureKind::GoodRequests];
            kinds.map(|kind| differences.iter().find(|difference| difference.kind == kind).unwrap().verdict)
        };

        use Verdict::{Better, Same, Unknown, Worse};

        assert_eq!(verdicts(2000.0, 2010.0, 1000), [Same; 3]);
        assert_eq!(verdicts(2000.0, 3000.0, 1000), [Worse, Same, Worse]);
        assert_eq!(verdicts(3000.0, 2000.0, 1000), [Better, Same, Better]);
        assert_eq!(verdicts(2000.0, 3000.0, 100), [Unknown, Same, Same]);
    }
}
