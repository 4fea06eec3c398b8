//! Compares the time per token of a replica with that of the version's other replicas on the same kind of GPU.
//!
//! Every doubt favours the replica: one of its faster samples is compared with the others' typical ones, and only with those that had
//! about as much work or more.

use std::collections::VecDeque;
use std::time::Duration;

use helixflow_model::{DecodeSample, median};

use super::CheckTimings;
use super::watched::WatchedReplica;
use crate::state::{ClusterState, ReplicaVerdict};

/// The factor from which a replica is too slow. Text that suits speculative decoding stays below it.
const SLOW_FACTOR: u64 = 4;
/// The factor below which it has recovered.
const RECOVERED_FACTOR: u64 = 2;
/// The samples from which a replica is found slow.
const MIN_SAMPLES: usize = 5;
/// The samples of another replica from which it is a reference.
const MIN_REFERENCE_SAMPLES: usize = 3;
/// The most replicas with which one is compared.
const MAX_REFERENCES: usize = 8;
/// A faster reference counts as this time per token. Speculative decoding can be far faster on a predictable text, such as a check.
const FAST_ENOUGH_MICROS: u64 = 10_000;
/// Below this many tokens in a batch, the context hardly adds to the time of a step.
const SMALL_CONTEXT: u64 = 4096;

/// The recent samples of one replica, the oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct PaceHistory {
    samples: VecDeque<(Duration, DecodeSample)>,
    /// The sample in the last report. An idle replica keeps reporting it.
    reported: Option<DecodeSample>,
    /// Since when the state has the replica as slow.
    slow_since: Option<Duration>,
}

impl PaceHistory {
    pub(super) fn observe(
        &mut self,
        sample: Option<DecodeSample>,
        is_slow: bool,
        timings: CheckTimings,
        now: Duration,
    ) {
        self.slow_since = is_slow.then(|| self.slow_since.unwrap_or(now));
        self.samples.retain(|(time, _)| now.saturating_sub(*time) < timings.comparison());

        let is_too_soon = self.samples.back().is_some_and(|(time, _)| now < *time + timings.confirmation());
        if !is_too_soon && std::mem::replace(&mut self.reported, sample) != sample {
            self.samples.extend(sample.map(|sample| (now, sample)));
        }
    }

    /// Whether the samples are so many, over so long a time, that no passing stall explains them.
    fn is_significant(&self, timings: CheckTimings) -> bool {
        let ends = self.samples.front().zip(self.samples.back());
        let span = ends.map_or(Duration::ZERO, |((first, _), (last, _))| last.saturating_sub(*first));

        self.samples.len() >= MIN_SAMPLES && span >= timings.interval
    }

    /// Returns the sample at the lower quartile of the time per token.
    fn fast_sample(&self) -> Option<DecodeSample> {
        let mut samples: Vec<DecodeSample> = self.samples.iter().map(|(_, sample)| *sample).collect();
        samples.sort_unstable_by_key(|sample| sample.token_micros);

        samples.get(samples.len() / 4).copied()
    }

    /// Returns the median time per token with about as much work as in the given sample, or more.
    fn time_at(&self, work: DecodeSample) -> Option<u64> {
        let is_comparable = |sample: &DecodeSample| {
            let has_batch = u64::from(sample.sequences) * 3 >= u64::from(work.sequences) * 2;
            has_batch
                && sample.context_tokens.max(SMALL_CONTEXT).saturating_mul(3)
                    >= work.context_tokens.saturating_mul(2)
        };

        let comparable = self.samples.iter().map(|(_, sample)| *sample).filter(is_comparable);
        let times: Vec<u64> = comparable.map(|sample| sample.token_micros).collect();
        (times.len() >= MIN_REFERENCE_SAMPLES).then(|| median(times))?
    }
}

pub(super) fn verdict(
    state: &ClusterState,
    replica: &WatchedReplica,
    siblings: &[&WatchedReplica],
    timings: CheckTimings,
    now: Duration,
) -> Option<ReplicaVerdict> {
    let Some(slow_since) = replica.pace.slow_since else {
        let factor = replica.pace.is_significant(timings).then(|| slowdown(state, replica, siblings))??;
        return (factor >= SLOW_FACTOR)
            .then(|| ReplicaVerdict::Slow(u32::try_from(factor).unwrap_or(u32::MAX)));
    };

    // Each return moves conversations. Without a comparison the replica gets another chance, since only requests would bring one.
    let has_waited = now.saturating_sub(slow_since) >= timings.idle();
    let may_return =
        has_waited && slowdown(state, replica, siblings).is_none_or(|factor| factor < RECOVERED_FACTOR);
    may_return.then_some(ReplicaVerdict::KeepsPace)
}

/// Returns the factor by which a replica is slower than the sound ones, if their samples can be compared.
fn slowdown(state: &ClusterState, replica: &WatchedReplica, siblings: &[&WatchedReplica]) -> Option<u64> {
    let own = replica.pace.fast_sample()?;

    let is_reference = |other: &&&WatchedReplica| {
        let is_sound = other.convicted_at.is_none() && state.slowdown(other.fence).is_none();
        is_sound && other.fence != replica.fence && other.gpu_kind == replica.gpu_kind
    };
    let references = siblings.iter().filter(is_reference).take(MAX_REFERENCES);
    let usual = median(references.filter_map(|other| other.pace.time_at(own)).collect())?;

    Some(own.token_micros / usual.max(FAST_ENOUGH_MICROS))
}
