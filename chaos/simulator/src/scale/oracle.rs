//! The oracle: the fewest replicas with which each minute meets the target, started just in time.

use super::is_within_target;
use crate::{CompletedRequest, EngineSpec, SimulatedEngine, SimulatedRequest};

/// The seconds that have one number of replicas, and those before them that fill the batches.
const WINDOW: u32 = 60;
const WARM_UP: f64 = 40.0;
/// The share of a window's requests that may miss the target.
const MAX_MISSED: f64 = 0.01;
/// The seconds from a decision until its replica begins to start.
const DECISION_DELAY: u32 = 2;
/// More replicas do not help requests that miss the target on an idle one.
const MAX_REPLICAS: u32 = 512;

/// The replicas that one model needs.
pub(super) struct Schedule {
    by_window: Vec<u32>,
    /// How long before their window replicas are placed.
    lead: u32,
}

impl Schedule {
    pub(super) fn of(requests: &[SimulatedRequest], spec: &EngineSpec, start_seconds: u32) -> Self {
        let windows = requests.last().map_or(0, |last| last.arrival as u32 / WINDOW + 1);
        let from = |second: f64| requests.partition_point(|request| request.arrival < second);
        let mut by_window = Vec::new();
        let mut replicas = 1;
        for begin in (0..windows).map(|window| f64::from(window * WINDOW)) {
            let first = from(begin);
            let end = from(begin + f64::from(WINDOW));
            if first == end {
                by_window.push(0);
                continue;
            }

            let some = &requests[from(begin - WARM_UP)..end];
            let suffices = |replicas: u32| {
                replicas >= MAX_REPLICAS.min(some.len() as u32)
                    || missed(some, begin, replicas, spec) <= (end - first) as f64 * MAX_MISSED
            };

            replicas = if suffices(replicas) {
                (1..replicas).rev().take_while(|fewer| suffices(*fewer)).last().unwrap_or(replicas)
            } else {
                (replicas + 1..MAX_REPLICAS).find(|more| suffices(*more)).unwrap_or(MAX_REPLICAS)
            };

            by_window.push(replicas);
        }

        Self { by_window, lead: start_seconds + DECISION_DELAY }
    }

    /// Returns the replicas that serve or start in a second.
    pub(super) fn at(&self, second: u32) -> u32 {
        let windows = second / WINDOW..=(second + self.lead) / WINDOW;
        windows.filter_map(|window| self.by_window.get(window as usize)).copied().max().unwrap_or(0)
    }

    pub(super) fn peak(&self) -> u32 {
        self.by_window.iter().copied().max().unwrap_or(0).max(1)
    }
}

/// Returns how many requests from `begin` on miss the target, if each goes to the replica with the least work ahead of it.
fn missed(requests: &[SimulatedRequest], begin: f64, replicas: u32, spec: &EngineSpec) -> f64 {
    let mut engines = vec![SimulatedEngine::new(spec, begin - WARM_UP); replicas as usize];
    let mut late = 0_u32;
    let mut refused = 0_u32;
    let mut count =
        |done: CompletedRequest| late += u32::from(done.request.arrival >= begin && !is_within_target(&done));

    for request in requests {
        engines.iter_mut().for_each(|engine| engine.advance(spec, request.arrival, 1.0, &mut count));
        let best = engines.iter_mut().min_by_key(|engine| {
            let backlog = engine.load(spec).prefill_backlog;
            (engine.open_requests() >= spec.sequences, backlog / spec.rows as u32, engine.open_requests())
        });
        let Some(best) = best else { continue };

        // A request that an idle replica refuses is too long for any.
        refused +=
            u32::from(!best.submit(spec, *request) && best.open_requests() > 0 && request.arrival >= begin);
    }

    let far = begin + 1e6;
    engines.iter_mut().for_each(|engine| engine.advance(spec, far, 1.0, &mut count));
    f64::from(late + refused)
}
