//! Recent history of this gateway's in-flight requests per replica.
//!
//! A replica's report contains the requests of all gateways at that time. Routing replaces this gateway's part by what it
//! knows now, so that an old report misleads it only about the others.

use std::collections::VecDeque;
use std::time::Duration;

use helixflow_model::DataRank;
use tokio::time::Instant;

/// The number of samples. There is one for each routing table, at most ten a second, so they reach back for three seconds
/// or more. For an older report, the oldest one counts.
const MAX_SAMPLES: usize = 32;

/// The latest samples, the newest last. Each is sorted by replica and leaves out those without requests.
#[derive(Default)]
pub(crate) struct OwnRequests(VecDeque<(Instant, Vec<(DataRank, u32)>)>);

impl OwnRequests {
    /// Adds a sample.
    pub(crate) fn record(&mut self, now: Instant, requests: Vec<(DataRank, u32)>) {
        if self.0.len() == MAX_SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back((now, requests));
    }

    /// Returns the number of requests at a replica at this time before `now`.
    pub(crate) fn at(&self, replica: DataRank, now: Instant, age: Duration) -> u32 {
        let later = self.0.partition_point(|(at, _)| now.saturating_duration_since(*at) >= age);
        let Some((_, requests)) = self.0.get(later.saturating_sub(1)) else { return 0 };
        let found = requests.binary_search_by_key(&replica, |(id, _)| *id).ok();
        found.and_then(|index| requests.get(index)).map_or(0, |(_, count)| *count)
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::ReplicaId;

    use super::*;

    #[test]
    fn a_report_contains_the_requests_of_its_own_time() {
        let start = Instant::now();
        let mut own = OwnRequests::default();
        assert_eq!(own.at(ReplicaId(1).into(), start, Duration::ZERO), 0);

        let after = |seconds| start + Duration::from_secs(seconds);
        for second in 0..=40_u32 {
            own.record(after(second.into()), vec![(ReplicaId(1).into(), second), (ReplicaId(7).into(), 1)]);
        }

        let at = |age| own.at(ReplicaId(1).into(), after(40), Duration::from_millis(age));
        assert_eq!([at(0), at(900), at(1000), at(5500)], [40, 39, 39, 34]);
        assert_eq!(at(100_000), 9, "the oldest sample");
        assert_eq!(own.at(ReplicaId(2).into(), after(40), Duration::ZERO), 0);
    }
}
