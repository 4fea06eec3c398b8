//! The pace of batches: the capacity that other requests leave, and the replicas that a deadline needs.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::LoadReport;

/// The assumed batch size of an engine that reports none.
const DEFAULT_SEQUENCES: u32 = 16;
/// The requests for each replica that may be on their way or queued. The cost of a prompt shows only once it runs.
const LOOK_AHEAD: u32 = 8;
/// The time for which a report may still count a request that has ended.
const REPORT_LAG: Duration = Duration::from_secs(2);
/// Batches stay throttled this long after an interactive request, to cover the pauses between an agent's turns.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// The estimates for a batch without any answer.
const BYTES_PER_TOKEN: u64 = 4;
const DEFAULT_ANSWER_TOKENS: u64 = 1024;

/// The state of a model's ready replicas.
#[derive(Clone, Copy, Debug)]
pub struct ModelLoad<'a> {
    /// Their reports.
    pub reports: &'a [LoadReport],
    /// This gateway's requests at them.
    pub in_flight: u32,
    /// The running requests of its batches.
    pub own: u32,
}

/// Limits on the running requests of all batches of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// A further one starts while there are fewer.
    pub start_below: u32,
    /// Those beyond this number are aborted.
    pub keep: u32,
}

/// The recent past of a model's load.
#[derive(Clone, Debug, Default)]
pub struct Pacer {
    /// The last time at which each number of own requests ran.
    own: BTreeMap<u32, Duration>,
    busy_until: Duration,
}

impl Pacer {
    /// Lets batches fill three quarters of idle replicas. Beside other requests they fill one quarter, unless a deadline is at risk.
    pub fn pace(&mut self, load: ModelLoad<'_>, is_urgent: bool, now: Duration) -> Pace {
        let sum = |value: fn(&LoadReport) -> u32| load.reports.iter().map(value).fold(0, u32::saturating_add);
        self.own.insert(load.own, now);
        self.own.retain(|_, at| now.saturating_sub(*at) < REPORT_LAG);

        let slots = sum(sequences);
        let active = sum(|load| load.active);
        let recent = self.own.keys().next_back().copied().unwrap_or(0);
        let others = active
            .saturating_add(sum(|load| load.queued))
            .saturating_sub(recent)
            .max(load.in_flight.saturating_sub(load.own));

        if others > 0 {
            self.busy_until = now + QUIET_TIME;
        }

        let free = sum(|load| load.kv_pages_free);
        let pages = sum(|load| load.kv_pages_total);
        let window = match now < self.busy_until && !is_urgent {
            _ if free < pages / 4 => 1,
            true => slots.div_ceil(4),
            false => slots - slots / 4,
        };

        let keep = match others {
            0 => u32::MAX,
            _ if free < pages / 10 => recent / 2,
            _ => (slots - slots / 8).saturating_sub(others),
        };
        Pace {
            start_below: window.saturating_sub(others).min(active.saturating_add(sum(|_| LOOK_AHEAD))),
            keep,
        }
    }
}

fn sequences(load: &LoadReport) -> u32 {
    if load.sequences == 0 { DEFAULT_SEQUENCES } else { load.sequences }
}

/// The progress of a batch towards its deadline.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    /// The requests without a result.
    pub requests: u32,
    /// The mean duration of a request, once one has finished.
    pub duration: Option<Duration>,
    /// The time since the batch was created.
    pub age: Duration,
    /// The time until its deadline.
    pub left: Duration,
}

impl Backlog {
    /// Returns the replicas like this one that would finish it in half of the time that is left.
    pub fn replicas(&self, like: &LoadReport) -> f64 {
        let Some(duration) = self.duration else { return f64::from(self.age > self.left) };
        let places = f64::from(self.requests)
            * (2.0 * duration.as_secs_f64() / self.left.as_secs_f64().max(1.0)).min(1.0);
        places / (0.75 * f64::from(sequences(like)))
    }

    /// Whether the quarter that it gets of these replicas beside other requests may be too little.
    pub fn is_urgent(&self, reports: &[LoadReport]) -> bool {
        self.age > self.left
            || reports.first().is_some_and(|like| 3.0 * self.replicas(like) > reports.len() as f64)
    }
}

/// The sizes of a batch's answered requests, from which the tokens of the next ones are estimated.
#[derive(Clone, Copy, Debug, Default)]
pub struct LineSizes {
    requests: u64,
    bytes: u64,
    prompt_tokens: u64,
    generated_tokens: u64,
}

impl LineSizes {
    /// Records a request with a body of this many bytes.
    pub fn record(&mut self, bytes: usize, prompt_tokens: u32, generated_tokens: u32) {
        self.requests += 1;
        self.bytes += bytes as u64;
        self.prompt_tokens += u64::from(prompt_tokens);
        self.generated_tokens += u64::from(generated_tokens);
    }

    /// Returns the tokens that a request is expected to be charged. It rounds up, or many small requests would take from a reserve.
    pub fn expected_tokens(&self, bytes: usize, max_tokens: Option<u32>) -> u64 {
        let bytes = bytes as u64;
        let limit = max_tokens.map(u64::from);
        let mean = |sum: u64, count: u64| (count > 0).then(|| sum.div_ceil(count));
        let prompt =
            mean(bytes.saturating_mul(self.prompt_tokens), self.bytes).unwrap_or(bytes / BYTES_PER_TOKEN);
        let answer = mean(self.generated_tokens, self.requests).or(limit).unwrap_or(DEFAULT_ANSWER_TOKENS);
        prompt + answer.min(limit.unwrap_or(u64::MAX))
    }
}
