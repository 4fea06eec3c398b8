//! The rules of other autoscalers, with their documented defaults. They see the load without the delay of a metrics pipeline.

use std::collections::VecDeque;

use super::fleet::ModelLoad;

/// Kubernetes' Horizontal Pod Autoscaler on the number of waiting requests for each replica.
#[derive(Default)]
pub(super) struct Hpa {
    /// The recommendations within the stabilization window.
    recommended: VecDeque<u32>,
}

impl Hpa {
    const SYNC_SECONDS: u32 = 15;
    const STABILIZATION_SECONDS: u32 = 300;
    const TOLERANCE: f64 = 0.1;
    /// The HPA has no default; llm-d calls a replica saturated at this queue length.
    const TARGET: f64 = 5.0;
    /// Each period may add this many replicas, or double them.
    const MIN_STEP: u32 = 4;

    pub(super) fn decide(&mut self, second: u32, replicas: u32, load: ModelLoad) -> u32 {
        let replicas = replicas.max(1);
        if !second.is_multiple_of(Self::SYNC_SECONDS) {
            return replicas;
        }

        let exact = f64::from(load.waiting) / Self::TARGET;
        let is_tolerated = (exact / f64::from(replicas) - 1.0).abs() <= Self::TOLERANCE;
        let wanted = if is_tolerated { replicas } else { (exact.ceil() as u32).max(1) };

        if self.recommended.is_empty() {
            self.recommended.push_back(replicas);
        }

        keep_last(&mut self.recommended, wanted, Self::STABILIZATION_SECONDS / Self::SYNC_SECONDS);
        let stabilized = self.recommended.iter().copied().max().unwrap_or(wanted).min(replicas);
        wanted.min((2 * replicas).max(replicas + Self::MIN_STEP)).max(stabilized)
    }
}

/// Knative's autoscaler on the concurrency, with the engine's batch limit as the container's concurrency.
#[derive(Default)]
pub(super) struct Knative {
    /// The open requests in each second of the stable window.
    concurrency: VecDeque<u32>,
    panic_until: u32,
    last_needed: u32,
}

impl Knative {
    const TICK_SECONDS: u32 = 2;
    const STABLE_SECONDS: u32 = 60;
    const PANIC_SECONDS: u32 = 6;
    const PANIC_THRESHOLD: f64 = 2.0;
    const UTILIZATION: f64 = 0.7;
    const MAX_SCALE_DOWN_RATE: u32 = 2;
    const GRACE_SECONDS: u32 = 30;

    pub(super) fn decide(&mut self, second: u32, replicas: u32, load: ModelLoad, sequences: usize) -> u32 {
        keep_last(&mut self.concurrency, load.open, Self::STABLE_SECONDS);
        if !second.is_multiple_of(Self::TICK_SECONDS) {
            return replicas.max(u32::from(load.open > 0));
        }

        let replicas_for = |seconds: u32| {
            let recent = self.concurrency.iter().rev().take(seconds as usize);
            let mean = f64::from(recent.clone().sum::<u32>()) / recent.count() as f64;
            (mean / (sequences as f64 * Self::UTILIZATION)).ceil() as u32
        };

        let stable = replicas_for(Self::STABLE_SECONDS);
        let panic = replicas_for(Self::PANIC_SECONDS);
        if f64::from(panic) >= Self::PANIC_THRESHOLD * f64::from(load.ready.max(1)) {
            self.panic_until = second + Self::STABLE_SECONDS;
        }

        let wanted = if second < self.panic_until { stable.max(panic).max(replicas) } else { stable };
        if wanted > 0 {
            self.last_needed = second;
        }

        let is_in_grace = replicas > 0 && second < self.last_needed + Self::GRACE_SECONDS;
        wanted.max(load.ready / Self::MAX_SCALE_DOWN_RATE).max(u32::from(is_in_grace))
    }
}

fn keep_last(values: &mut VecDeque<u32>, value: u32, count: u32) {
    values.push_back(value);
    if values.len() > count as usize {
        values.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the changes of the replicas with their seconds, under a load that ends after two minutes.
    fn changes(load: ModelLoad, mut decide: impl FnMut(u32, u32, ModelLoad) -> u32) -> Vec<(u32, u32)> {
        let mut changes = vec![(0, 1)];
        for second in 1..600 {
            let replicas = changes[changes.len() - 1].1;
            let load =
                ModelLoad { ready: replicas, ..if second <= 120 { load } else { ModelLoad::default() } };
            let wanted = decide(second, replicas, load);
            changes.extend((wanted != replicas).then_some((second, wanted)));
        }

        changes
    }

    #[test]
    fn the_hpa_grows_in_limited_steps_and_shrinks_after_five_minutes() {
        let mut hpa = Hpa::default();
        let changes = changes(ModelLoad { waiting: 60, ..Default::default() }, |at, now, load| {
            hpa.decide(at, now, load)
        });
        assert_eq!(changes, [(0, 1), (15, 5), (30, 10), (45, 12), (420, 1)]);
    }

    #[test]
    fn knative_aims_at_seventy_percent_and_stops_ninety_seconds_after_the_last_request() {
        let mut knative = Knative::default();
        let changes = changes(ModelLoad { open: 70, ..Default::default() }, |at, now, load| {
            knative.decide(at, now, load, 10)
        });
        assert_eq!((changes[1], changes[changes.len() - 1]), ((2, 10), (208, 0)));
    }
}
