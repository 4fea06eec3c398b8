//! Output columns for requests, audit actions and totals.

use std::collections::BTreeMap;

use helixflow_proto::v1::RecordEntry;
use helixflow_records::entry::OK;
use serde_json::Value;

use crate::output::time;

/// A column's name, whether tables have it too, and its value.
pub(super) type Column = (&'static str, bool, fn(&RecordEntry) -> Value);

pub(super) const REQUESTS: &[Column] = &[
    ("began", true, |record| time::format(record.began_unix_ms).into()),
    ("request_id", true, |record| record.request_id.as_str().into()),
    ("tenant", true, |record| record.tenant.as_str().into()),
    ("user", false, |record| record.user.as_str().into()),
    ("key", false, |record| record.api_key.as_str().into()),
    ("operation", false, |record| record.operation.as_str().into()),
    ("model", true, |record| record.model.as_str().into()),
    ("version", false, |record| record.model_version.as_str().into()),
    ("region", false, |record| record.region.as_str().into()),
    ("served_in", false, |record| record.served_in.clone().into()),
    ("outcome", true, |record| record.outcome.as_str().into()),
    ("prompt_tokens", true, |record| record.prompt_tokens.into()),
    ("cached_tokens", false, |record| record.cached_tokens.into()),
    ("generated_tokens", true, |record| record.generated_tokens.into()),
    ("first_token_ms", true, |record| record.first_token_us.map(thousandths).into()),
    ("duration_ms", true, |record| thousandths(record.duration_us).into()),
    ("joules", true, |record| record.microjoules.map(millionths).into()),
    ("cached", false, |record| record.cached.into()),
    ("coordinator", false, |record| record.coordinator.into()),
    ("id", false, |record| record.id.as_str().into()),
    ("other_numerics_from", false, |record| record.other_numerics_from.into()),
    ("cache_miss", false, |record| record.cache_miss.as_deref().into()),
    ("changed_message", false, |record| record.changed_message.into()),
];

pub(super) const ACTIONS: &[Column] = &[
    ("began", true, |record| time::format(record.began_unix_ms).into()),
    ("operator", true, |record| record.operator.as_str().into()),
    ("address", true, |record| record.address.as_str().into()),
    ("action", true, |record| record.operation.as_str().into()),
    ("tenant", true, |record| record.tenant.as_str().into()),
    ("details", true, details),
    ("outcome", true, |record| record.outcome.as_str().into()),
    ("duration_ms", false, |record| thousandths(record.duration_us).into()),
    ("region", false, |record| record.region.as_str().into()),
    ("coordinator", false, |record| record.coordinator.into()),
    ("request_id", false, |record| record.request_id.as_str().into()),
    ("id", false, |record| record.id.as_str().into()),
];

/// Details that were cut are no JSON any more, and stay text.
fn details(record: &RecordEntry) -> Value {
    let text = || Some(record.details.as_str()).filter(|text| !text.is_empty()).into();
    serde_json::from_str(&record.details).unwrap_or_else(|_| text())
}

fn thousandths(count: u64) -> f64 {
    count as f64 / 1e3
}

fn millionths(count: u64) -> f64 {
    count as f64 / 1e6
}

/// What requests are grouped by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Grouping {
    Tenant,
    User,
    Key,
    Model,
    Version,
    Region,
    Operation,
    Outcome,
    #[value(alias = "cache_miss")]
    CacheMiss,
    Day,
    Month,
}

impl Grouping {
    const fn name(self) -> &'static str {
        match self {
            Self::Tenant => "tenant",
            Self::User => "user",
            Self::Key => "key",
            Self::Model => "model",
            Self::Version => "version",
            Self::Region => "region",
            Self::Operation => "operation",
            Self::Outcome => "outcome",
            Self::CacheMiss => "cache_miss",
            Self::Day => "day",
            Self::Month => "month",
        }
    }

    fn of(self, record: &RecordEntry) -> String {
        let date = |like: &str| time::format(record.began_unix_ms).chars().take(like.len()).collect();
        match self {
            Self::Tenant => record.tenant.clone(),
            Self::User => record.user.clone(),
            Self::Key => record.api_key.clone(),
            Self::Model => record.model.clone(),
            Self::Version => record.model_version.clone(),
            Self::Region => record.region.clone(),
            Self::Operation => record.operation.clone(),
            Self::Outcome => record.outcome.clone(),
            Self::CacheMiss => record.cache_miss().to_owned(),
            Self::Day => date("YYYY-MM-DD"),
            Self::Month => date("YYYY-MM"),
        }
    }
}

/// The sums of each group of requests.
pub(super) struct Totals {
    by: Vec<Grouping>,
    groups: BTreeMap<Vec<String>, Sums>,
}

#[derive(Default)]
struct Sums {
    requests: u64,
    not_ok: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    generated_tokens: u64,
    duration_us: u64,
    /// `None` if no GPU has reported its power.
    microjoules: Option<u64>,
}

impl Totals {
    pub(super) const fn new(by: Vec<Grouping>) -> Self {
        Self { by, groups: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, record: &RecordEntry) {
        let sums =
            self.groups.entry(self.by.iter().map(|grouping| grouping.of(record)).collect()).or_default();
        sums.requests += 1;

        sums.not_ok += u64::from(record.outcome != OK);
        sums.prompt_tokens += u64::from(record.prompt_tokens);
        sums.cached_tokens += u64::from(record.cached_tokens);
        sums.generated_tokens += u64::from(record.generated_tokens);
        sums.duration_us = sums.duration_us.saturating_add(record.duration_us);
        sums.microjoules = sums.microjoules.into_iter().chain(record.microjoules).reduce(u64::saturating_add);
    }

    pub(super) fn columns(&self) -> Vec<&'static str> {
        let sums =
            ["requests", "not_ok", "prompt_tokens", "cached_tokens", "generated_tokens", "seconds", "joules"];
        self.by.iter().map(|grouping| grouping.name()).chain(sums).collect()
    }

    pub(super) fn into_rows(self) -> Vec<Vec<Value>> {
        let row = |(group, sums): (Vec<String>, Sums)| {
            let counts =
                [sums.requests, sums.not_ok, sums.prompt_tokens, sums.cached_tokens, sums.generated_tokens];
            let measures = [millionths(sums.duration_us).into(), sums.microjoules.map(millionths).into()];
            group.into_iter().map(Value::from).chain(counts.map(Value::from)).chain(measures).collect()
        };
        self.groups.into_iter().map(row).collect()
    }
}
