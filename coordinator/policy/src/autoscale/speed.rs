//! Measures the speed of a deployment's replicas and the size of its requests.

use std::collections::VecDeque;
use std::time::Duration;

use helixflow_model::LoadReport;

use super::arrivals::Ratio;
use super::{Observation, real};
use crate::routing::curve::Curve;

/// The number of load reports to which the latency is fitted. Batches vary over time, so one replica suffices for a line.
const MAX_SAMPLES: usize = 256;
/// The number of recent requests over which the size of a request is averaged.
const RECENT_REQUESTS: f64 = 500.0;
/// The time constant for the KV cache that a sequence takes, in seconds.
const CACHE_PERIOD: f64 = 60.0;
/// Even a short prompt waits for an engine step or two, in which the replica could take further prompts. In seconds.
const FIRST_TOKEN_OVERHEAD: f64 = 0.05;
/// The assumed batch limit of a node that does not report one.
const DEFAULT_SEQUENCES: u32 = 16;

#[derive(Clone, Debug, Default)]
pub(super) struct Speed {
    samples: VecDeque<LoadReport>,
    /// Generated tokens and finished requests.
    size: Ratio,
    /// Seconds in batches and finished requests.
    duration: Ratio,
    /// Seconds in which replicas had prompts to process, and finished requests.
    prefill: Ratio,
    /// Sequences, and the share of a replica's KV cache that they take.
    cache: Ratio,
    /// The reported batch limit.
    limit: u32,
    /// The number of sequences in all batches at the previous observation.
    active: Option<f64>,
    finished: u64,
}

/// The largest batch that meets the target.
pub(super) struct Batch {
    pub(super) sequences: f64,
    pub(super) unit: &'static str,
    pub(super) seconds_per_unit: f64,
    pub(super) work_per_request: f64,
}

impl Speed {
    pub(super) fn record(&mut self, seen: &Observation<'_>) {
        let busy = || seen.loads.iter().filter(|load| load.active > 0 && load.millitokens_per_second > 0);
        let tokens_per_second: f64 = busy().map(|load| real(load.millitokens_per_second) / 1000.0).sum();

        // The router balances the replicas, so the smallest and the largest batch say most about the slope.
        let extremes = [busy().min_by_key(|load| load.busy_milli), busy().max_by_key(|load| load.busy_milli)];
        for load in extremes.into_iter().flatten() {
            let sequences = limit(load);
            // Requests that wait beyond the batch do not slow it.
            let in_batch = if load.queued > 0 { load.active } else { sequences };
            let busy_milli = load.busy_milli.min(in_batch.saturating_mul(1000));
            if self.samples.len() == MAX_SAMPLES {
                self.samples.pop_front();
            }

            self.samples.push_back(LoadReport { busy_milli, sequences, ..*load });
        }

        let finished = real(seen.finished);
        let weight = RECENT_REQUESTS / (RECENT_REQUESTS + finished);
        let active = seen.loads.iter().map(|load| f64::from(load.active)).sum();

        // Running requests are half done on average.
        let done = finished + (active - self.active.replace(active).unwrap_or(active)) / 2.0;
        self.size.add(weight, tokens_per_second * seen.elapsed.as_secs_f64(), done);
        self.duration.add(weight, active * seen.elapsed.as_secs_f64(), done);
        self.finished = self.finished.saturating_add(seen.finished);
        self.limit = seen.loads.iter().map(limit).min().unwrap_or(self.limit);
        self.record_prefill(seen, done);
        self.record_cache(seen);
    }

    /// Replicas with a queue are left out, because their prompts wait for a place in the batch.
    fn record_prefill(&mut self, seen: &Observation<'_>, done: f64) {
        let measured = || seen.loads.iter().filter(|load| load.queued == 0);
        let share = real(measured().count() as u64) / real(seen.loads.len().max(1) as u64);
        let prefilling = real(measured().filter(|load| load.prefill_backlog > 0).count() as u64);
        let weight = RECENT_REQUESTS / share.mul_add(real(seen.finished), RECENT_REQUESTS);
        self.prefill.add(weight, prefilling * seen.elapsed.as_secs_f64(), share * done);
    }

    /// Returns the mean time for which a prompt occupies a replica, in seconds.
    pub(super) fn prefill_time(&self) -> f64 {
        (self.prefill.numerator / self.prefill.denominator.max(1.0) - FIRST_TOKEN_OVERHEAD).max(0.0)
    }

    fn record_cache(&mut self, seen: &Observation<'_>) {
        let mut sequences = 0.0;
        let mut share = 0.0;
        let seconds = seen.elapsed.as_secs_f64();
        for load in
            seen.loads.iter().filter(|load| load.active > 0 && load.kv_pages_free < load.kv_pages_total)
        {
            sequences += f64::from(load.active);
            share += 1.0 - f64::from(load.kv_pages_free) / f64::from(load.kv_pages_total);
        }

        if sequences > 0.0 {
            self.cache.add(CACHE_PERIOD / (CACHE_PERIOD + seconds), sequences * seconds, share * seconds);
        }
    }

    /// Returns the largest batch. With long contexts, the KV cache is full before the engine's limit is reached.
    fn largest_batch(&self) -> f64 {
        let Ratio { numerator: sequences, denominator: share } = self.cache;
        let fitting = if share > 0.0 { sequences / share } else { f64::INFINITY };
        fitting.min(f64::from(self.limit)).max(1.0)
    }

    /// A target that even a single request misses is ignored, because no number of replicas would meet it.
    pub(super) fn batch(&self, target: Option<Duration>) -> Option<Batch> {
        let limit = self.largest_batch();
        let mean = |sums: Ratio| sums.numerator / sums.denominator.max(1.0);
        if self.finished == 0 || self.duration.numerator <= 0.0 {
            return None;
        }

        if self.samples.is_empty() {
            let seconds_per_unit = mean(self.duration).max(f64::EPSILON);
            return Some(Batch {
                sequences: limit,
                unit: "requests",
                seconds_per_unit,
                work_per_request: 1.0,
            });
        }

        let curve = Curve::fit(self.samples.iter().map(|load| (load, 1000)));
        let [one, two] = [1000, 2000].map(|requests| real(curve.time_per_token(requests)) / 1e9);
        let slope = (two - one).max(f64::EPSILON);
        let target = target.map(|time| time.as_secs_f64()).filter(|&time| time >= one);
        let sequences = target.map_or(limit, |time| (1.0 + (time - one) / slope).min(limit));
        let seconds_per_unit = slope.mul_add(sequences - 1.0, one);
        Some(Batch { sequences, unit: "tokens", seconds_per_unit, work_per_request: mean(self.size) })
    }
}

fn limit(load: &LoadReport) -> u32 {
    if load.sequences == 0 { load.active.max(DEFAULT_SEQUENCES) } else { load.sequences }
}
