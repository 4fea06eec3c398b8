//! The plan of the study: fleet sizes, hours and seeds.

use helixflow_simulator::{Peak, Scenario, Span};
use serde::Serialize;

/// Warm-up in seconds before the measured time: ten times the longest thermal time constant of a GPU, about a minute.
const WARM_UP: f64 = 600.0;
/// Warm-up of a sampled stage, which dominates its run time: seven time constants leave a thousandth of the initial
/// error.
const SAMPLED_WARM_UP: f64 = 420.0;
/// Number of windows in a sampled hour, one per seed, and the length of each in hours.
const WINDOWS: u32 = 10;
const WINDOW: f64 = 120.0 / 3600.0;

/// The amount of simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scale {
    /// A day with 64 GPUs, the peak hours with 512, and the peak hour with 10,000 (sampled).
    Full,
    /// Half an hour of the peak with 64 GPUs.
    Quick,
    /// A few minutes of it, as a smoke test.
    Sample,
}

/// One stage of a scenario: a fleet size and the hours to simulate.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Stage {
    /// The key in plot and row names.
    pub(super) key: &'static str,
    /// The description in reports.
    pub(super) description: &'static str,
    /// The hours to simulate with each seed, from seed 1.
    pub(super) spans: Vec<Span>,
}

/// The stages of a scenario.
#[must_use]
pub(super) fn stages(scenario: &Scenario, scale: Scale, seeds: u64) -> Vec<Stage> {
    let Peak { hours, hour } = scenario.peak;
    let span = |gpus, from, to| Span { gpus, from, to, warm_up: WARM_UP };
    let stage = |key, description, spans: &[Span]| {
        let spans = (1..=seeds).zip(spans.iter().cycle()).map(|(_, span)| *span).collect();
        Stage { key, description, spans }
    };
    match scale {
        Scale::Full => vec![
            stage("64", "a day", &[span(64, WARM_UP / 3600.0, 24.0)]),
            stage("512", "the peak hours", &[span(512, hours.0, hours.1)]),
            stage("10000", "the peak hour, sampled", &windows(hour, 10_000)),
        ],
        Scale::Quick => vec![stage("64", "half an hour of the peak", &[span(64, hour.0, hour.0 + 0.5)])],
        Scale::Sample => {
            let brief = Span { warm_up: WARM_UP / 2.0, ..span(64, hour.0, hour.0 + 0.1) };
            vec![stage("64", "a few minutes of the peak", &[brief])]
        }
    }
}

/// Windows at equal distances in an hour.
fn windows(hour: (f64, f64), gpus: usize) -> Vec<Span> {
    let distance = (hour.1 - hour.0) / f64::from(WINDOWS);
    let window = |n: u32| {
        let from = hour.0 + distance * (f64::from(n) + 0.5);
        Span { gpus, from, to: from + WINDOW, warm_up: SAMPLED_WARM_UP }
    };
    (0..WINDOWS).map(window).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::heat::scenarios;

    #[test]
    fn every_span_lies_within_the_day() {
        for name in scenarios::names() {
            let scenario = scenarios::load(name).unwrap();
            for scale in [Scale::Full, Scale::Quick, Scale::Sample] {
                let spans = stages(&scenario, scale, 10).into_iter().flat_map(|stage| stage.spans);
                for Span { from, to, warm_up, .. } in spans {
                    assert!(from * 3600.0 - warm_up >= 0.0 && from < to && to <= 24.0, "{name} {scale:?}");
                }
            }
        }
    }

    #[test]
    fn the_full_study_has_its_published_sizes() {
        let stages = stages(&scenarios::load("heat-wave").unwrap(), Scale::Full, 11);
        let sizes: Vec<_> = stages.iter().map(|stage| (stage.spans[0].gpus, stage.spans.len())).collect();
        assert_eq!(sizes, [(64, 11), (512, 11), (10_000, 11)]);
        let sampled = &stages[2].spans;
        assert!(sampled[..10].windows(2).all(|pair| pair[0].to < pair[1].from));
        assert_eq!(sampled[10], sampled[0], "more seeds use the same windows again");
    }
}
