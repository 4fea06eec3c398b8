//! Routes each request by the policy. The routing of HelixFlow itself is in `crate::production`.
//!
//! The policies that are compared with it know the exact number of requests on each GPU at any time. No load balancer
//! with several gateways could, so the comparison favours them.

use std::time::Duration;

use helixflow_model::InvalidName;
use helixflow_policy::routing::{InFlight, KnownPrefix};

use super::gpus::Gpus;
use crate::production::ProductionRouting;
use crate::random::{Stream, bits};
use crate::{Policy, Serving};

/// Picks a GPU for each request.
pub(super) struct Routing {
    policy: Policy,
    /// Only for the policies with HelixFlow.
    production: Option<ProductionRouting>,
    seed: u64,
    /// Number of picks so far.
    picks: u64,
    in_flight: InFlightCounts,
}

impl Routing {
    pub(super) fn new(policy: Policy, gpus: &Gpus, seed: u64) -> Result<Self, InvalidName> {
        let production = || ProductionRouting::new(gpus.len(), gpus.parameters());
        let production = policy.control().map(|_| production()).transpose()?;
        Ok(Self { policy, production, seed, picks: 0, in_flight: InFlightCounts::new(gpus.len()) })
    }

    /// Updates the routing table with new reports of the GPUs.
    pub(super) fn update_reports(&mut self, gpus: &mut Gpus, serving: &Serving, now: Duration) {
        if let Some(production) = &mut self.production {
            let counts = &self.in_flight.counts;
            let own = |gpu: usize| counts.get(gpu).copied().unwrap_or_default();
            production.update_reports(Duration::ZERO, own, |number, gpu, replica| {
                let Some((outcome, load)) = gpus.report(serving, number, now) else { return };
                gpu.reading.clone_from(&outcome.reading);
                gpu.assessment = outcome.assessment;
                replica.load = load;
            });
        }
    }

    /// Picks a GPU for the next request; `None` when no GPU can take it.
    pub(super) fn pick(&mut self, gpus: &Gpus) -> Option<usize> {
        let number = self.picks;
        let random = bits(self.seed, Stream::Picks, number);
        self.picks += 1;

        let counts = &self.in_flight.counts;
        match self.policy {
            Policy::RoundRobin => usize::try_from(number).ok()?.checked_rem(counts.len()),
            Policy::LeastLoaded | Policy::ClockCap | Policy::PowerCap => self.in_flight.pick_least(random),
            Policy::TwoChoices => pick_of_two(counts, random),
            Policy::HelixFlow | Policy::MonitorOnly => {
                let in_flight = |gpu| InFlight {
                    requests: counts.get(gpu).copied().unwrap_or_default(),
                    awaiting_first_token: gpus.without_first_token(gpu),
                    ..InFlight::default()
                };
                self.production.as_ref()?.pick(KnownPrefix::default(), in_flight, random).map(|(gpu, _)| gpu)
            }
        }
    }

    /// Counts a request that a GPU has accepted.
    pub(super) fn request_started(&mut self, gpu: usize) {
        self.in_flight.change(gpu, 1);
    }

    /// Stops counting a request that has ended.
    pub(super) fn request_ended(&mut self, gpu: usize) {
        self.in_flight.change(gpu, -1);
    }
}

/// The number of requests in flight on each GPU, with an index from that number to the GPUs.
pub(crate) struct InFlightCounts {
    counts: Vec<u32>,
    /// The GPUs by their count, in no particular order.
    gpus_by_count: Vec<Vec<u32>>,
    /// The index of each GPU in its list.
    positions: Vec<usize>,
}

impl InFlightCounts {
    pub(crate) fn new(gpus: usize) -> Self {
        Self {
            counts: vec![0; gpus],
            gpus_by_count: vec![(0..gpus as u32).collect()],
            positions: (0..gpus).collect(),
        }
    }

    pub(crate) fn change(&mut self, gpu: usize, by: i32) {
        let before = self.counts[gpu];
        let after = before.saturating_add_signed(by);
        let list = &mut self.gpus_by_count[before as usize];
        list.swap_remove(self.positions[gpu]);
        if let Some(&moved) = list.get(self.positions[gpu]) {
            self.positions[moved as usize] = self.positions[gpu];
        }

        if self.gpus_by_count.len() <= after as usize {
            self.gpus_by_count.push(Vec::new());
        }

        self.positions[gpu] = self.gpus_by_count[after as usize].len();
        self.gpus_by_count[after as usize].push(gpu as u32);
        self.counts[gpu] = after;
    }

    /// The number of requests on each GPU.
    pub(crate) fn of_gpus(&self) -> &[u32] {
        &self.counts
    }

    /// Picks a random GPU among those with the fewest requests.
    pub(crate) fn pick_least(&self, random: u64) -> Option<usize> {
        let least = self.gpus_by_count.iter().find(|gpus| !gpus.is_empty())?;
        least.get(below(random, least.len())).map(|gpu| *gpu as usize)
    }
}

/// Picks two random GPUs and returns the one with fewer requests.
pub(crate) fn pick_of_two(counts: &[u32], random: u64) -> Option<usize> {
    let first = below(random >> 32, counts.len());
    let second = below(random & 0xffff_ffff, counts.len() - 1);
    let second = if second >= first { second + 1 } else { second };
    match (counts.get(first), counts.get(second)) {
        (Some(of_first), Some(of_second)) if of_second < of_first => Some(second),
        (of_first, _) => of_first.map(|_| first),
    }
}

/// Maps 32 random bits onto `0..count`; to 0 for an empty range.
pub(crate) fn below(bits: u64, count: usize) -> usize {
    (((bits & 0xffff_ffff) as u128 * count as u128) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_with_the_fewest_requests_are_picked_evenly() {
        let mut in_flight = InFlightCounts::new(4);
        (0..3).for_each(|_| in_flight.change(1, 1));
        (0..4).for_each(|gpu| in_flight.change(gpu, 1));
        in_flight.change(2, 1);
        in_flight.change(2, -1);
        assert_eq!(in_flight.counts, [1, 4, 1, 1]);

        let mut picks = [0; 4];
        for n in 0..3000 {
            picks[in_flight.pick_least(bits(1, Stream::Picks, n)).unwrap()] += 1;
        }

        assert_eq!(picks[1], 0);
        assert!([0, 2, 3].into_iter().all(|gpu| (900..1100).contains(&picks[gpu])), "{picks:?}");
    }

    #[test]
    fn of_two_gpus_the_one_with_fewer_requests_is_picked() {
        let mut picks = [0; 3];
        for n in 0..3000 {
            picks[pick_of_two(&[9, 5, 1], bits(1, Stream::Picks, n)).unwrap()] += 1;
        }
        assert_eq!(picks[0], 0, "the other GPU always has fewer");
        assert!(picks[2] > 1800 && picks[1] > 900, "{picks:?}");
    }
}
