//! The metrics of a run, for which an experiment sets bounds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_linearizability::RegisterAction;
use helixflow_model::quantile;
use serde::{Deserialize, Serialize};

use super::recording::{NodeSample, Recording, Sample};
use crate::load::{RequestOutcome, RequestRecord};

/// A figure of a run. Reports show what stands here.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumMessage,
    strum::VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Measure {
    /// Requests with a complete answer
    AnsweredRequests,
    /// Requests that failed
    FailedRequests,
    /// Streams that went on at another node or coordinator
    ContinuedStreams,
    /// Tokens a second, over the whole run
    TokensPerSecond,
    /// Longest wait of a client for its first or next token, in milliseconds
    LongestPauseMs,
    /// Writes to the replicated state that were acknowledged
    AcknowledgedWrites,
    /// Writes that were refused or got no answer
    FailedWrites,
    /// Slowest acknowledged write, in milliseconds
    LongestWriteMs,
    /// Seconds from the end of the faults to the steady state
    RecoveryS,
    /// Raft terms that began
    Elections,
    /// Processes that were started again
    Restarts,
    /// Nodes that were declared lost
    LostNodes,
    /// Regions that were declared lost
    FailedRegions,
    /// Replicas that were placed anew
    PlacedReplicas,
    /// Replicas that were stopped before they started again, with no successor ready
    MovedReplicas,
    /// Nodes with a GPU that got less work because of its health
    RestrictedNodes,
    /// Highest temperature of a GPU, in °C
    PeakCelsius,
    /// Median clock of the slowest GPU while it computed during a fault, in MHz
    SlowestClockMhz,
    /// Longest time in which a node's reported temperature stayed the same, in seconds
    FlatTemperatureS,
    /// Greatest age of a node's last report, in seconds
    OldestReportS,
    /// Greatest difference between the calendar clocks that coordinators showed to clients, in seconds
    ClockSpreadS,
    /// CPU time that the threads of pressure took from the machine, in seconds
    PressureCpuS,
    /// Calls of a flood that found a queue full
    FloodRefusals,
    /// Time to first token before the faults, 99th percentile, in milliseconds
    CalmFirstTokenMs,
    /// Time to first token during the faults, 99th percentile, in milliseconds
    FirstTokenMs,
    /// Median time between two tokens during the faults, which is one batch step, in milliseconds
    BatchStepMs,
    /// Longest time in which GPUs drew more than their power budget, in seconds
    OverBudgetS,
}

impl Measure {
    pub(super) fn of(self, recording: &Recording) -> f64 {
        let Recording { requests, operations, samples, .. } = recording;
        let writes =
            || operations.iter().filter(|operation| matches!(operation.action, RegisterAction::Write(_)));
        let write_times = || writes().filter_map(|write| Some(write.returned? - write.invoked));
        let nodes = || samples.iter().flat_map(|sample| &sample.nodes);
        let nodes_that = |holds: fn(&NodeSample) -> bool| {
            distinct(nodes().filter(|(_, node)| holds(node)).map(|(id, _)| id))
        };

        match self {
            Self::AnsweredRequests => requests.iter().filter_map(tokens).count() as f64,
            Self::FailedRequests => {
                requests.iter().filter(|request| tokens(request).is_none()).count() as f64
            }
            Self::ContinuedStreams => {
                requests.iter().filter(|request| request.stream.was_continued).count() as f64
            }
            Self::TokensPerSecond => tokens_per_second(requests),
            Self::LongestPauseMs => {
                requests.iter().map(longest_pause).max().unwrap_or_default().as_millis() as f64
            }
            Self::AcknowledgedWrites => write_times().count() as f64,
            Self::FailedWrites => recording.failed_writes as f64,
            Self::LongestWriteMs => (write_times().max().unwrap_or_default() / 1000) as f64,
            Self::RecoveryS => rounded_seconds(recording.longest_recovery().0),
            Self::Elections => elections(samples),
            Self::Restarts => recording.restarts as f64,
            Self::LostNodes => nodes_that(|node| node.is_lost),
            Self::FailedRegions => distinct(samples.iter().flat_map(|sample| &sample.failed_regions)),
            Self::PlacedReplicas => placed_replicas(samples),
            Self::MovedReplicas => moved_replicas(samples),
            Self::RestrictedNodes => nodes_that(|node| node.is_restricted),
            Self::PeakCelsius => nodes().filter_map(|(_, node)| node.celsius).fold(0.0, f64::max),
            Self::SlowestClockMhz => slowest_clock(recording).into(),
            Self::FlatTemperatureS => rounded_seconds(flat_temperature(samples)),
            Self::OldestReportS => rounded_seconds(oldest_report(samples)),
            Self::OverBudgetS => rounded_seconds(time_over_budget(samples)),
            Self::ClockSpreadS => clock_spread(requests),
            Self::PressureCpuS => rounded_seconds(recording.pressure_cpu),
            Self::FloodRefusals => recording.flood_refusals as f64,
            Self::CalmFirstTokenMs => {
                let calm = requests
                    .iter()
                    .filter(|request| recording.faults.iter().all(|fault| request.end <= fault.during.start));
                percentile_ms(calm.map(first_token), 99)
            }
            Self::FirstTokenMs => percentile_ms(during_faults(recording).map(first_token), 99),
            Self::BatchStepMs => {
                let pairs =
                    during_faults(recording).flat_map(|request| request.stream.token_times.windows(2));
                percentile_ms(pairs.map(|pair| pair[1].saturating_sub(pair[0])), 50)
            }
        }
    }

    /// Whether more is better; `None` for a measure that only tells what has happened.
    pub(super) const fn is_better_higher(self) -> Option<bool> {
        match self {
            Self::TokensPerSecond => Some(true),
            Self::FailedRequests | Self::LongestPauseMs | Self::LongestWriteMs | Self::RecoveryS => {
                Some(false)
            }
            _ => None,
        }
    }
}

/// Returns the requests that began during a fault.
fn during_faults(Recording { requests, faults, .. }: &Recording) -> impl Iterator<Item = &RequestRecord> {
    requests.iter().filter(|request| faults.iter().any(|fault| fault.during.contains(&request.start)))
}

fn percentile_ms(times: impl Iterator<Item = Duration>, percent: usize) -> f64 {
    let mut times: Vec<Duration> = times.collect();
    times.sort_unstable();
    quantile(&times, percent as f64 / 100.0).map_or(0.0, |time| time.as_millis() as f64)
}

fn first_token(request: &RequestRecord) -> Duration {
    request.stream.token_times.first().copied().unwrap_or(request.end - request.start)
}

/// A median, since a GPU that has just begun to compute still shows its idle clock.
fn slowest_clock(Recording { samples, faults, .. }: &Recording) -> u32 {
    let mut clocks: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    let during = samples.iter().filter(|sample| faults.iter().any(|fault| fault.during.contains(&sample.at)));
    for (id, node) in during.flat_map(|sample| &sample.nodes).filter(|(_, node)| node.is_busy) {
        clocks.entry(*id).or_default().extend(node.clock_mhz);
    }

    clocks.values_mut().for_each(|clocks| clocks.sort_unstable());
    clocks.values().filter_map(|clocks| clocks.get(clocks.len() / 2).copied()).min().unwrap_or_default()
}

fn tokens_per_second(requests: &[RequestRecord]) -> f64 {
    let end = requests.iter().map(|request| request.end).max().unwrap_or(Duration::MAX);
    (requests.iter().filter_map(tokens).sum::<usize>() as f64 / end.as_secs_f64()).round()
}

fn time_over_budget(samples: &[Sample]) -> Duration {
    let spans = samples.split_inclusive(|sample| !sample.is_over_budget);
    spans.filter_map(|span| Some(span.last()?.at.saturating_sub(span.first()?.at))).max().unwrap_or_default()
}

fn elections(samples: &[Sample]) -> f64 {
    let terms = || samples.iter().map(|sample| sample.term);
    (terms().max().unwrap_or_default() - terms().next().unwrap_or_default()) as f64
}

fn placed_replicas(samples: &[Sample]) -> f64 {
    let replicas = |count| {
        distinct(samples.iter().take(count).flat_map(|sample| &sample.shards).map(|shard| shard.fence))
    };
    replicas(samples.len()) - replicas(1)
}

/// A replica that moves keeps its id, and gets another generation.
fn moved_replicas(samples: &[Sample]) -> f64 {
    let fences = || samples.iter().flat_map(|sample| &sample.shards).map(|shard| shard.fence);
    distinct(fences()) - distinct(fences().map(|fence| fence.replica))
}

fn flat_temperature(samples: &[Sample]) -> Duration {
    let mut last_changes = BTreeMap::new();
    let mut longest = Duration::ZERO;
    for Sample { at, nodes, .. } in samples {
        for (id, celsius) in nodes.iter().filter_map(|(id, node)| Some((id, node.celsius?.to_bits()))) {
            let (value, since) = last_changes.entry(id).or_insert((celsius, *at));
            if *value != celsius {
                *value = celsius;
                *since = *at;
            }
            longest = longest.max(at.saturating_sub(*since));
        }
    }

    longest
}

fn oldest_report(samples: &[Sample]) -> Duration {
    let age = |sample: &Sample| {
        Some(sample.at.saturating_sub(sample.nodes.values().filter_map(|node| node.reported).min()?))
    };
    samples.iter().filter_map(age).max().unwrap_or_default()
}

/// Each stream tells when the run began by its coordinator's clock, give or take the request's way there.
fn clock_spread(requests: &[RequestRecord]) -> f64 {
    let origin = |request: &RequestRecord| {
        Some(request.stream.began_unix_ms? as f64 / 1e3 - request.start.as_secs_f64())
    };
    let origins = || requests.iter().filter_map(origin);
    origins().reduce(f64::max).zip(origins().reduce(f64::min)).map_or(0.0, |(max, min)| (max - min).round())
}

fn rounded_seconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 10.0).round() / 10.0
}

fn distinct(values: impl Iterator<Item = impl Ord>) -> f64 {
    values.collect::<BTreeSet<_>>().len() as f64
}

/// Returns the number of tokens of a complete answer.
pub(super) fn tokens(request: &RequestRecord) -> Option<usize> {
    if let RequestOutcome::Answered(answer) = &request.outcome { Some(answer.tokens.len()) } else { None }
}

pub(super) fn longest_pause(request: &RequestRecord) -> Duration {
    first_token(request).max(request.longest_gap)
}
