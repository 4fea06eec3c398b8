//! Energy attribution: a request's share of the energy that its replica's GPUs report while the request runs.
//!
//! The requests that run at one moment share the power of that moment equally. What an idle GPU draws belongs to no request.

use std::time::Duration;

use helixflow_model::{NodeReport, ReplicaId, ShardReport};

use super::{PERMILLE, heat::gpus};

/// What a replica draws, and who else uses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PowerDraw {
    /// 0 if its GPUs report no power.
    pub milliwatts: u64,
    /// The requests of other gateways, in thousandths.
    pub others: u64,
}

/// Returns the milliwatts of a replica's shard on a node. Shards on the same GPU share it by their numbers of running requests.
pub(super) fn shard_power(report: &NodeReport, replica: ReplicaId) -> u64 {
    let is_own = |shard: &&ShardReport| shard.fence.replica == replica;
    let Some(own) = report.replicas.iter().find(is_own) else { return 0 };

    // The request that asks may not be in the report yet.
    let requests = u64::from(own.load.active.max(1));
    let shares = gpus(report, own).map(|gpu| {
        let sharing = report.replicas.iter().filter(|shard| shard.gpus.contains(&gpu.info.gpu));
        let others: u64 =
            sharing.filter(|shard| !is_own(shard)).map(|shard| u64::from(shard.load.active)).sum();
        gpu.reading.power.live().map_or(0, |power| u64::from(power.0)) * requests / (requests + others)
    });
    shares.sum()
}

/// Counts the energy of one request that has run on a replica since the beginning. The difference between two readings is that of a
/// request that ran between them.
#[derive(Clone, Copy, Debug, Default)]
pub struct EnergyCounter {
    /// What the replica draws from now on.
    pub draw: PowerDraw,
    nanojoules: u128,
}

impl EnergyCounter {
    /// Adds a time in which this gateway had so many requests at the replica. Returns the new reading in microjoules.
    pub fn advance(&mut self, time: Duration, own_requests: u32) -> u64 {
        if own_requests > 0 {
            let requests = u128::from(own_requests) * u128::from(PERMILLE) + u128::from(self.draw.others);
            self.nanojoules += u128::from(self.draw.milliwatts) * time.as_nanos() / requests;
        }
        u64::try_from(self.nanojoules / 1000).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_share_the_energy_of_the_time_in_which_they_run() {
        let second = Duration::from_secs(1);
        let mut counter = EnergyCounter { draw: PowerDraw { milliwatts: 300_000, others: 0 }, nanojoules: 0 };
        let first_begins = counter.advance(second * 60, 0);
        let second_begins = counter.advance(second, 1);
        let first_ends = counter.advance(second * 2, 2);
        counter.draw = PowerDraw { milliwatts: 400_000, others: 3 * PERMILLE };

        let second_ends = counter.advance(second, 1);
        let joules = |from: u64, to: u64| (to - from) / 1_000_000;
        assert_eq!(joules(first_begins, first_ends), 300 + 300);
        assert_eq!(joules(second_begins, second_ends), 300 + 100);
    }
}
