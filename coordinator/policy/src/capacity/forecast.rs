//! The forecast for one pool: what its past traffic would have cost with other caches, or with other numbers of people.

use helixflow_model::UnixMillis;

use super::caches::{CacheChange, PoolCaches};
use super::history::TrafficQuarter;
use super::model::{PrefillWork, TrafficSpan};
use super::traffic::PromptTraffic;

/// The forecast for one pool.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolForecast {
    /// The beginning of the traffic from which it is made.
    pub since: UnixMillis,
    /// The requests since then.
    pub requests: u64,
    /// The prompt tokens that the engines have computed for them, divided by the new ones.
    pub measured_ratio: f64,
    /// The beginning of the quarter of an hour with the most people.
    pub peak_start: UnixMillis,
    /// The mean number of people in that quarter.
    pub peak_people: f64,
    /// The pool as it is, and then with each possible change.
    pub scenarios: Vec<CacheScenario>,
}

/// The forecast for one size of the caches.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CacheScenario {
    /// The change; `None` for the pool as it is.
    pub change: Option<CacheChange>,
    /// The tokens that all replicas hold.
    pub cache_tokens: f64,
    /// The computed prompt tokens divided by the new ones, over the whole time.
    pub prefill_ratio: f64,
    /// The share of the engines' time that prompts take in the busiest quarter.
    pub peak_load: f64,
    /// The number of people at which the cliff begins, if they work as those of the busiest quarter.
    pub people_that_fit: f64,
}

/// Makes the forecast; `None` without traffic. With `people`, all traffic is scaled until its busiest quarter has so many.
pub fn forecast(
    quarters: &[TrafficQuarter],
    caches: &PoolCaches,
    people: Option<u32>,
) -> Option<PoolForecast> {
    let present = caches.capacity(None);
    let spans: Vec<TrafficSpan> = quarters
        .iter()
        .map(|quarter| TrafficSpan::new(quarter.traffic.clone(), quarter.length, present))
        .collect();
    let (peak_quarter, peak) = quarters
        .iter()
        .zip(&spans)
        .max_by(|(_, left), (_, right)| left.people().total_cmp(&right.people()))?;

    let scale =
        people.filter(|_| peak.people() > 0.0).map_or(1.0, |people| f64::from(people) / peak.people());

    let scenario = |change: Option<CacheChange>| {
        let capacity = caches.capacity(change);
        let work = |span: &TrafficSpan| span.work(capacity, span.growth_to(scale * span.people()));

        let mut total = PrefillWork::default();
        for part in spans.iter().map(work) {
            total.new_tokens += part.new_tokens;
            total.computed_tokens += part.computed_tokens;
        }

        CacheScenario {
            change,
            cache_tokens: capacity.tokens,
            prefill_ratio: total.ratio(),
            peak_load: work(peak).load,
            people_that_fit: peak.people_that_fit(capacity),
        }
    };

    let mut measured = PromptTraffic::default();
    for quarter in quarters {
        measured.add(&quarter.traffic);
    }

    let changes = caches.possible_changes().into_iter().map(Some);
    Some(PoolForecast {
        since: quarters.iter().map(|quarter| quarter.start).min()?,
        requests: measured.requests,
        measured_ratio: measured.computed_tokens as f64 / measured.new_tokens.max(1) as f64,
        peak_start: peak_quarter.start,
        peak_people: peak.people(),
        scenarios: std::iter::once(None).chain(changes).map(scenario).collect(),
    })
}
