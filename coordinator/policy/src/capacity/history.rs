//! The counts of the last day's prompts, by minute. Each coordinator counts its own gateway's requests, and copies the others' counts.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{CoordinatorId, ModelId, UnixMillis};

use super::traffic::PromptTraffic;

const MINUTE_MS: u64 = 60_000;
/// The minutes that are kept.
const KEPT_MINUTES: u64 = 24 * 60;
/// The most minutes of all gateways and models together, which take about 30 MB: a day of a dozen busy models with three gateways.
const MAX_ENTRIES: usize = 52_000;
/// The most minutes in one message to another coordinator.
const MAX_SHARED: usize = 2000;
/// The minutes of a span in which traffic counts as even. A cache turns over in a few minutes, so a rush of this length reaches the cliff.
const QUARTER_MINUTES: u64 = 15;

/// The prompts that one gateway has sent to one pool in one minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrafficMinute {
    /// The minutes since 1970.
    pub minute: u64,
    /// The coordinator of the gateway.
    pub gateway: CoordinatorId,
    /// The model, or its pool of prefill replicas.
    pub pool: ModelId,
    /// The counts.
    pub traffic: PromptTraffic,
}

/// The prompts of all gateways for one pool, in about a quarter of an hour.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficQuarter {
    /// The beginning of the span.
    pub start: UnixMillis,
    /// The length of the span.
    pub length: Duration,
    /// The counts.
    pub traffic: PromptTraffic,
}

/// The last day's traffic, as far as one coordinator knows it.
#[derive(Debug, Default)]
pub struct TrafficHistory {
    minutes: BTreeMap<u64, BTreeMap<(ModelId, CoordinatorId), PromptTraffic>>,
    entries: usize,
}

impl TrafficHistory {
    /// Adds a request of this coordinator's gateway.
    pub fn record(
        &mut self,
        gateway: CoordinatorId,
        pool: ModelId,
        traffic: &PromptTraffic,
        now: UnixMillis,
    ) {
        self.entry(now.0 / MINUTE_MS, gateway, pool).add(traffic);
        self.enforce_bound();
    }

    /// Takes over the counts that another coordinator knows. Counts only grow, so those with more requests are the newer ones.
    pub fn learn(&mut self, minutes: impl IntoIterator<Item = TrafficMinute>) {
        for TrafficMinute { minute, gateway, pool, traffic } in minutes {
            let known = self.entry(minute, gateway, pool);
            if traffic.requests > known.requests {
                *known = traffic;
            }
        }

        self.enforce_bound();
    }

    /// Returns the counts from a minute on for another coordinator, the oldest first.
    pub fn share(&self, first_minute: u64) -> Vec<TrafficMinute> {
        let minutes = self.minutes.range(first_minute..).flat_map(|(minute, entries)| {
            entries.iter().map(|((pool, gateway), traffic)| TrafficMinute {
                minute: *minute,
                gateway: *gateway,
                pool: pool.clone(),
                traffic: traffic.clone(),
            })
        });

        minutes.take(MAX_SHARED).collect()
    }

    /// Returns the minute from which to ask a coordinator next, after it has shared these. Its last minutes may still grow.
    pub fn next_to_ask(shared: &[TrafficMinute], now: UnixMillis) -> u64 {
        let previous_minute = (now.0 / MINUTE_MS).saturating_sub(1);
        let cut_off_at = shared.last().filter(|_| shared.len() >= MAX_SHARED);

        cut_off_at.map_or(previous_minute, |last| last.minute.min(previous_minute))
    }

    /// Forgets what is older than a day, and the pools that are no longer served.
    pub fn forget(&mut self, now: UnixMillis, is_served: impl Fn(&ModelId) -> bool) {
        let oldest = (now.0 / MINUTE_MS).saturating_sub(KEPT_MINUTES);

        self.minutes.retain(|minute, entries| {
            entries.retain(|(pool, _), _| is_served(pool));
            *minute >= oldest && !entries.is_empty()
        });
        self.entries = self.minutes.values().map(BTreeMap::len).sum();
    }

    /// Returns the quarters of an hour since some time in which each pool had requests, the latest first.
    pub fn quarters(&self, since: UnixMillis, now: UnixMillis) -> BTreeMap<ModelId, Vec<TrafficQuarter>> {
        let present = now.0 / MINUTE_MS;
        let first = since.0.div_ceil(MINUTE_MS).min(present);

        // The first minute of each pool, and its traffic by the number of quarters before the present.
        let mut pools: BTreeMap<&ModelId, (u64, BTreeMap<u64, PromptTraffic>)> = BTreeMap::new();

        for (minute, entries) in self.minutes.range(first..=present) {
            for ((pool, _), traffic) in entries {
                let (first_minute, quarters) = pools.entry(pool).or_insert((*minute, BTreeMap::new()));
                let age = ((present - minute) / QUARTER_MINUTES).min(oldest_quarter(*first_minute, present));
                quarters.entry(age).or_default().add(traffic);
            }
        }

        let with_times =
            |(pool, (first_minute, quarters)): (&ModelId, (u64, BTreeMap<u64, PromptTraffic>))| {
                let quarters =
                    quarters.into_iter().map(|(age, traffic)| quarter(age, traffic, first_minute, now));
                (pool.clone(), quarters.collect())
            };
        pools.into_iter().map(with_times).collect()
    }

    /// Returns the last quarter of an hour of each pool that had requests in it.
    pub fn last_quarters(&self, now: UnixMillis) -> BTreeMap<ModelId, TrafficQuarter> {
        let since = UnixMillis(now.0.saturating_sub(QUARTER_MINUTES * MINUTE_MS));
        let pools = self.quarters(since, now).into_iter();

        pools.filter_map(|(pool, quarters)| Some((pool, quarters.into_iter().next()?))).collect()
    }

    fn entry(&mut self, minute: u64, gateway: CoordinatorId, pool: ModelId) -> &mut PromptTraffic {
        self.minutes.entry(minute).or_default().entry((pool, gateway)).or_insert_with(|| {
            self.entries += 1;
            PromptTraffic::default()
        })
    }

    fn enforce_bound(&mut self) {
        while self.entries > MAX_ENTRIES
            && let Some((_, oldest)) = self.minutes.pop_first()
        {
            self.entries -= oldest.len();
        }
    }
}

/// Returns the age of a pool's first quarter. A rest of a few minutes joins the quarter after it, since it says little by itself.
const fn oldest_quarter(first_minute: u64, present: u64) -> u64 {
    (present - first_minute).saturating_sub(QUARTER_MINUTES / 2) / QUARTER_MINUTES
}

fn quarter(age: u64, traffic: PromptTraffic, first_minute: u64, now: UnixMillis) -> TrafficQuarter {
    let present = now.0 / MINUTE_MS;
    let end_minute = present + 1 - age * QUARTER_MINUTES;
    let is_oldest = age == oldest_quarter(first_minute, present);
    let start_minute = if is_oldest { first_minute } else { end_minute - QUARTER_MINUTES };

    let start = UnixMillis(start_minute * MINUTE_MS);
    let length = Duration::from_millis(now.0.min(end_minute * MINUTE_MS) - start.0);
    TrafficQuarter { start, length, traffic }
}
