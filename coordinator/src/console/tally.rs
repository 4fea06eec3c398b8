//! Sums of usage records by hour and by minute. Pure.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use helixflow_proto::v1::RecordEntry;
use helixflow_records::entry::{CANCELLED, OK, UNFINISHED};
use serde::Serialize;
use serde_json::{Value, json};

pub(super) const MINUTE_MS: i64 = 60 * 1000;
pub(super) const HOUR_MS: i64 = 60 * MINUTE_MS;
/// The most hourly sums, of about 100 bytes each. Beyond that, requests count without their names.
const MAX_SUMS: usize = 500_000;
/// The most rows of a table, those with the most tokens first.
const MAX_ROWS: usize = 500;
/// The buckets of the time to first token for each doubling. A percentile is then at most 9 % too high.
const BUCKETS_PER_DOUBLING: f64 = 8.0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct Totals {
    requests: u64,
    failed: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    generated_tokens: u64,
}

impl Totals {
    fn of(record: &RecordEntry) -> Self {
        Self {
            requests: 1,
            failed: u64::from(![OK, CANCELLED, UNFINISHED].contains(&record.outcome.as_str())),
            prompt_tokens: record.prompt_tokens.into(),
            cached_tokens: record.cached_tokens.into(),
            generated_tokens: record.generated_tokens.into(),
        }
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.generated_tokens += other.generated_tokens;
    }
}

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Spender {
    tenant: String,
    user: String,
    key: String,
    model: String,
}

/// Totals by tenant, user, key and model, and by the beginning of the hour.
#[derive(Default)]
pub(super) struct HourlyTally {
    sums: BTreeMap<Spender, BTreeMap<i64, Totals>>,
    count: usize,
}

impl HourlyTally {
    pub(super) fn add(&mut self, record: RecordEntry) {
        let hour = record.began_unix_ms.div_euclid(HOUR_MS) * HOUR_MS;
        let totals = Totals::of(&record);
        let spender =
            Spender { tenant: record.tenant, user: record.user, key: record.api_key, model: record.model };
        self.add_sums(spender, [(hour, totals)]);
    }

    fn add_sums(&mut self, spender: Spender, sums: impl IntoIterator<Item = (i64, Totals)>) {
        let hours = self.sums.entry(if self.is_full() { Spender::default() } else { spender }).or_default();
        let before = hours.len();
        for (hour, totals) in sums {
            *hours.entry(hour).or_default() += totals;
        }
        self.count += hours.len() - before;
    }

    pub(super) fn merge(&mut self, other: Self) {
        other.sums.into_iter().for_each(|(spender, hours)| self.add_sums(spender, hours));
    }

    pub(super) const fn is_full(&self) -> bool {
        self.count >= MAX_SUMS
    }
}

/// Returns the totals since a time by hour, model, key and person: those of one tenant's user, or else all.
pub(super) fn report(tallies: [&HourlyTally; 2], since_unix_ms: i64, only: Option<(&str, &str)>) -> Value {
    let mut hours = BTreeMap::<i64, Totals>::new();
    let mut tables = <[BTreeMap<[&str; 2], Totals>; 3]>::default();
    let all = tallies.into_iter().flat_map(|tally| &tally.sums);
    for (spender, sums) in all.filter(|(spender, _)| {
        only.is_none_or(|only| only == (spender.tenant.as_str(), spender.user.as_str()))
    }) {
        let mut sum = Totals::default();
        for (hour, totals) in sums.range(since_unix_ms..) {
            *hours.entry(*hour).or_default() += *totals;
            sum += *totals;
        }

        let names = [[spender.model.as_str(), ""], [&spender.key, ""], [&spender.user, &spender.tenant]];
        for (table, names) in tables.iter_mut().zip(names).filter(|_| sum.requests > 0) {
            *table.entry(names).or_default() += sum;
        }
    }

    let [by_model, by_key, by_person] = tables.map(|table| {
        let mut rows = Vec::from_iter(table);
        rows.sort_by_key(|(_, totals)| std::cmp::Reverse(totals.prompt_tokens + totals.generated_tokens));
        let row = |([name, tenant], totals): ([&str; 2], Totals)| json!({ "name": name, "tenant": tenant, "totals": totals });
        rows.into_iter().take(MAX_ROWS).map(row).collect::<Vec<_>>()
    });
    json!({ "hours": Vec::from_iter(hours), "by_model": by_model, "by_key": by_key, "by_person": by_person })
}

/// Totals and histograms of the time to first token, by the beginning of the minute.
#[derive(Default)]
pub(super) struct MinuteTally(BTreeMap<i64, (Totals, BTreeMap<u32, u64>)>);

impl MinuteTally {
    pub(super) fn add(&mut self, record: &RecordEntry) {
        let (totals, histogram) =
            self.0.entry(record.began_unix_ms.div_euclid(MINUTE_MS) * MINUTE_MS).or_default();
        *totals += Totals::of(record);
        if let Some(micros) = record.first_token_us {
            *histogram
                .entry(((micros.max(1) as f64).log2() * BUCKETS_PER_DOUBLING).ceil() as u32)
                .or_default() += 1;
        }
    }

    pub(super) fn report(&self) -> Value {
        let minutes = self.0.iter().map(|(minute, (totals, histogram))| {
            let [p50, p95] = [50, 95].map(|percent| {
                let rank = (histogram.values().sum::<u64>() * percent).div_ceil(100);
                let mut below = 0;
                let (bucket, _) = histogram.iter().find(|(_, count)| {
                    below += **count;
                    below >= rank
                })?;
                Some((f64::from(*bucket) / BUCKETS_PER_DOUBLING).exp2() / 1e6)
            });
            json!({ "time_unix_ms": minute, "totals": totals, "first_token_p50_s": p50, "first_token_p95_s": p95 })
        });
        minutes.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(tenant: &str, user: &str, hour: i64, prompt_tokens: u32) -> RecordEntry {
        let [tenant, user, model, outcome] = [tenant, user, "m", OK].map(str::to_owned);
        RecordEntry {
            tenant,
            user,
            model,
            outcome,
            prompt_tokens,
            began_unix_ms: hour * HOUR_MS + 5,
            ..Default::default()
        }
    }

    #[test]
    fn a_person_gets_only_their_own_sums_of_the_period() {
        let [mut settled, mut later, mut recent] = <[HourlyTally; 3]>::default();
        [record("a", "ann", 0, 1), record("a", "ann", 1, 2), record("a", "bob", 1, 4)]
            .into_iter()
            .for_each(|entry| settled.add(entry));
        [record("a", "ann", 1, 8), record("b", "ann", 1, 16)].into_iter().for_each(|entry| later.add(entry));
        settled.merge(later);
        recent.add(record("a", "ann", 2, 32));

        let own = report([&settled, &recent], HOUR_MS, Some(("a", "ann")));
        assert_eq!([0, 1].map(|hour| own["hours"][hour][1]["prompt_tokens"].clone()), [10, 32]);
        assert_eq!(own["by_model"][0]["totals"]["prompt_tokens"], 42);
        assert!(!own.to_string().contains("bob"));

        let all = report([&settled, &recent], 0, None);
        assert_eq!(
            [0, 1, 2].map(|row| all["by_person"][row]["totals"]["prompt_tokens"].clone()),
            [43, 16, 4]
        );
    }

    #[test]
    fn percentiles_are_at_most_a_tenth_too_high() {
        let mut tally = MinuteTally::default();
        (1..=100).for_each(|tenths| {
            tally.add(&RecordEntry { first_token_us: Some(tenths * 100_000), ..Default::default() });
        });

        for (key, exact) in [("first_token_p50_s", 5.0), ("first_token_p95_s", 9.5)] {
            assert!((exact..exact * 1.1).contains(&tally.report()[0][key].as_f64().unwrap()), "{key}");
        }
    }
}
