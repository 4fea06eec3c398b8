//! Sums usage records for the console's charts and tables, so that a view need not read a month of records. Pure.
//!
//! For example, ann of the tenant acme sends two requests to the model `coder` with her key `laptop`, at 9:10 and at 9:40.
//!
//! - [`HourlyTally`] keeps one sum for both: under (acme, ann, laptop, coder) and the hour 9:00. [`report`] turns such sums into the
//!   usage view. That view has a point for 9:00 in its chart, and a row in each of its tables: for `coder`, for `laptop`, and for ann.
//! - [`MinuteTally`] keeps one sum for 9:10 and one for 9:40, without any names. It also counts their times to the first token, from
//!   which the chart of the last hour gets its percentiles.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;

use helixflow_proto::v1::RecordEntry;
use helixflow_records::entry::{CANCELLED, OK, UNFINISHED};
use serde::Serialize;
use serde_json::{Value, json};
use sketches_ddsketch::DDSketch;

pub(super) const MINUTE_MS: i64 = 60 * 1000;
pub(super) const HOUR_MS: i64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * HOUR_MS;
/// Most sums that an [`HourlyTally`] keeps under their names. Each takes about 100 bytes.
const MAX_SUMS: usize = 500_000;
/// Most rows that a table shows.
const MAX_ROWS: usize = 500;
const MICROSECONDS_PER_SECOND: f64 = 1e6;

/// The sum of some requests. The page reads the fields by these names.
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
        // A client that hangs up is no failure of the service, and neither is a request whose end is not known.
        let has_failed = ![OK, CANCELLED, UNFINISHED].contains(&record.outcome.as_str());

        Self {
            requests: 1,
            failed: u64::from(has_failed),
            prompt_tokens: record.prompt_tokens.into(),
            cached_tokens: record.cached_tokens.into(),
            generated_tokens: record.generated_tokens.into(),
        }
    }

    fn all_tokens(&self) -> u64 {
        self.prompt_tokens + self.generated_tokens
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

/// Totals by the start of their hour, in Unix milliseconds.
type TotalsByHour = BTreeMap<i64, Totals>;

/// The names under which a request is counted, like the labels of a metric.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Labels {
    tenant: String,
    user: String,
    key: String,
    model: String,
}

/// The totals of each hour, by tenant, user, key and model. When there are too many, the oldest days get one sum each.
#[derive(Default)]
pub(super) struct HourlyTally {
    series: BTreeMap<Labels, TotalsByHour>,
    /// The number of hours in all series together.
    sum_count: usize,
    /// The days before this time have one sum each, under their first hour in UTC.
    daily_before: i64,
    /// The latest hour that has a sum.
    newest_hour: i64,
}

impl HourlyTally {
    pub(super) fn add(&mut self, record: RecordEntry) {
        let hour = round_down(record.began_unix_ms, HOUR_MS);
        let totals = Totals::of(&record);
        let labels =
            Labels { tenant: record.tenant, user: record.user, key: record.api_key, model: record.model };

        self.add_to_series(labels, [(hour, totals)]);
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (labels, hours) in other.series {
            self.add_to_series(labels, hours);
        }
    }

    /// Whether further requests are counted without their names.
    pub(super) const fn is_full(&self) -> bool {
        self.sum_count >= MAX_SUMS
    }

    fn add_to_series(&mut self, labels: Labels, hours: impl IntoIterator<Item = (i64, Totals)>) {
        while self.is_full() && self.merge_oldest_day() {}

        // Memory must stay bounded, however many people, keys and models there are. A series without names keeps the overall totals right.
        let labels = if self.is_full() { Labels::default() } else { labels };
        let series = self.series.entry(labels).or_default();

        let length_before = series.len();
        for (hour, totals) in hours {
            let start = if hour < self.daily_before { round_down(hour, DAY_MS) } else { hour };
            *series.entry(start).or_default() += totals;
            self.newest_hour = self.newest_hour.max(hour);
        }
        self.sum_count += series.len() - length_before;
    }

    /// Merges the hours of the oldest day that still has them. Returns `false` if that is the newest day, which keeps its hours.
    fn merge_oldest_day(&mut self) -> bool {
        let newest_day = round_down(self.newest_hour, DAY_MS);
        if self.daily_before >= newest_day {
            return false;
        }

        let first_hours =
            self.series.values().filter_map(|series| Some(*series.range(self.daily_before..).next()?.0));
        let day = round_down(first_hours.min().unwrap_or(newest_day), DAY_MS);
        if day >= newest_day {
            self.daily_before = newest_day;
            return false;
        }

        for series in self.series.values_mut() {
            let later_hours: Vec<(i64, Totals)> =
                series.extract_if(day + 1..day + DAY_MS, |_, _| true).collect();
            for (_, totals) in later_hours {
                *series.entry(day).or_default() += totals;
            }
        }

        self.daily_before = day + DAY_MS;
        self.sum_count = self.series.values().map(BTreeMap::len).sum();
        true
    }
}

/// The one person whose usage a report shows. A name is unique only within its tenant.
#[derive(Clone, Copy)]
pub(super) struct PersonFilter<'a> {
    pub(super) tenant: &'a str,
    pub(super) user: &'a str,
}

impl PersonFilter<'_> {
    fn matches(self, labels: &Labels) -> bool {
        labels.tenant == self.tenant && labels.user == self.user
    }
}

/// Returns the usage view since a time: the totals of each hour, and tables by model, by key and by person.
pub(super) fn report(tallies: &[&HourlyTally], since_unix_ms: i64, only: Option<PersonFilter<'_>>) -> Value {
    let mut by_hour = TotalsByHour::new();
    let mut by_model = Table::default();
    let mut by_key = Table::default();
    let mut by_person = Table::default();

    for (labels, hours) in tallies.iter().flat_map(|tally| &tally.series) {
        if only.is_some_and(|person| !person.matches(labels)) {
            continue;
        }

        let mut in_period = Totals::default();
        for (hour, totals) in hours.range(since_unix_ms..) {
            *by_hour.entry(*hour).or_default() += *totals;
            in_period += *totals;
        }

        // A model, key or person that was last used before the period gets no row of zeros.
        if in_period.requests == 0 {
            continue;
        }

        by_model.add(RowName { name: &labels.model, tenant: "" }, in_period);
        by_key.add(RowName { name: &labels.key, tenant: "" }, in_period);
        by_person.add(RowName { name: &labels.user, tenant: &labels.tenant }, in_period);
    }

    json!({
        "hours": Vec::from_iter(by_hour),
        "by_model": by_model.into_rows(),
        "by_key": by_key.into_rows(),
        "by_person": by_person.into_rows(),
    })
}

/// One table of the usage view, while it is being summed.
#[derive(Default)]
struct Table<'a>(BTreeMap<RowName<'a>, Totals>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowName<'a> {
    name: &'a str,
    /// Tells two people of the same name apart. It is empty for models and keys.
    tenant: &'a str,
}

#[derive(Serialize)]
struct Row<'a> {
    name: &'a str,
    tenant: &'a str,
    totals: Totals,
}

impl<'a> Table<'a> {
    fn add(&mut self, name: RowName<'a>, totals: Totals) {
        *self.0.entry(name).or_default() += totals;
    }

    /// Returns the rows with the most tokens, the largest first.
    fn into_rows(self) -> Vec<Row<'a>> {
        let mut rows: Vec<Row<'a>> = self
            .0
            .into_iter()
            .map(|(RowName { name, tenant }, totals)| Row { name, tenant, totals })
            .collect();

        // The sort is stable, so rows with equal tokens stay in the order of their names.
        rows.sort_by_key(|row| Reverse(row.totals.all_tokens()));
        rows.truncate(MAX_ROWS);
        rows
    }
}

/// The totals and the times to first token of each minute, by its start in Unix milliseconds.
#[derive(Default)]
pub(super) struct MinuteTally(BTreeMap<i64, Minute>);

#[derive(Default)]
struct Minute {
    totals: Totals,
    /// In seconds, with quantiles that are accurate to 1 %.
    first_token: DDSketch,
}

impl MinuteTally {
    pub(super) fn add(&mut self, record: &RecordEntry) {
        let start = round_down(record.began_unix_ms, MINUTE_MS);
        let minute = self.0.entry(start).or_default();

        minute.totals += Totals::of(record);

        // A request that ended without a token has no such time, and must not lower the percentiles.
        if let Some(microseconds) = record.first_token_us {
            minute.first_token.add(microseconds as f64 / MICROSECONDS_PER_SECOND);
        }
    }

    /// Returns one point of the chart for each minute that had a request.
    pub(super) fn report(&self) -> Value {
        let points = self.0.iter().map(|(start, minute)| {
            json!({
                "time_unix_ms": start,
                "totals": minute.totals,
                "first_token_p50_s": minute.first_token.quantile(0.5).ok(),
                "first_token_p95_s": minute.first_token.quantile(0.95).ok(),
            })
        });

        points.collect()
    }
}

/// Returns the start of the hour or the minute in which a time lies.
fn round_down(unix_ms: i64, period_ms: i64) -> i64 {
    unix_ms.div_euclid(period_ms) * period_ms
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

        let own = report(&[&settled, &recent], HOUR_MS, Some(PersonFilter { tenant: "a", user: "ann" }));
        assert_eq!([0, 1].map(|hour| own["hours"][hour][1]["prompt_tokens"].clone()), [10, 32]);
        assert_eq!(own["by_model"][0]["totals"]["prompt_tokens"], 42);
        assert!(!own.to_string().contains("bob"));

        let all = report(&[&settled, &recent], 0, None);
        assert_eq!(
            [0, 1, 2].map(|row| all["by_person"][row]["totals"]["prompt_tokens"].clone()),
            [43, 16, 4]
        );
    }

    #[test]
    fn a_thousand_people_at_all_hours_keep_their_names_for_a_month() {
        let mut tally = HourlyTally::default();
        let people: Vec<String> = (0..1000).map(|number| number.to_string()).collect();
        for hour in 0..22 * 24 {
            people.iter().for_each(|person| tally.add(record("a", person, hour, 1)));
        }

        let own = report(&[&tally], 0, Some(PersonFilter { tenant: "a", user: "999" }));

        assert_eq!(own["by_model"][0]["totals"]["requests"], 22 * 24, "the person has lost requests");
        assert_eq!(own["hours"][0][1]["requests"], 24, "the oldest day is one sum");
        assert_eq!(
            own["hours"].as_array().unwrap().last().unwrap()[1]["requests"],
            1,
            "the newest day has hours"
        );
    }

    #[test]
    fn percentiles_are_accurate_to_one_per_cent() {
        let mut tally = MinuteTally::default();
        (1..=100).for_each(|tenths| {
            tally.add(&RecordEntry { first_token_us: Some(tenths * 100_000), ..Default::default() });
        });

        for (key, exact) in [("first_token_p50_s", 5.0), ("first_token_p95_s", 9.5)] {
            assert!(
                (exact * 0.99..exact * 1.01).contains(&tally.report()[0][key].as_f64().unwrap()),
                "{key}"
            );
        }
    }
}
