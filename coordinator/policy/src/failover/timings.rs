//! Checks whether the heartbeat interval and the election timeouts fit the network's round-trip time.

use std::{fmt, time::Duration};

/// The minimum election timeout, in round trips. etcd's tuning guide recommends ten. An election takes three
/// (pre-vote, vote, first append), of which one may be lost and repeated. Below five, a successful election is
/// interrupted by the next one.
const ROUND_TRIPS_PER_ELECTION: u32 = 5;
/// The recommended minimum: etcd's ten.
const ADVISED_ROUND_TRIPS: u32 = 10;
/// The ratio of the longest to the shortest election timeout, as in the defaults.
const SPREAD: f64 = 1.5;

/// Recommended timings, because the configured ones do not fit the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The measured round-trip time.
    pub round_trip: Duration,
    /// The recommended heartbeat interval.
    pub heartbeat: Duration,
    /// The recommended shortest election timeout.
    pub election_min: Duration,
    /// The recommended longest election timeout.
    pub election_max: Duration,
}

/// Compares the configured timings with the longest measured round trip; `None` if they fit.
///
/// The next heartbeat is sent only after the answer to the last one, so an interval below the round-trip time is
/// never kept.
pub fn advise(heartbeat: Duration, election_min: Duration, round_trip: Duration) -> Option<Advice> {
    if heartbeat >= round_trip && election_min >= round_trip * ROUND_TRIPS_PER_ELECTION {
        return None;
    }

    let round_trip = Duration::from_millis(u64::try_from(round_trip.as_millis()).unwrap_or(u64::MAX).max(1));
    let election_min = election_min.max(round_trip * ADVISED_ROUND_TRIPS);
    Some(Advice {
        round_trip,
        heartbeat: heartbeat.max(round_trip * 2),
        election_min,
        election_max: election_min.mul_f64(SPREAD),
    })
}

impl Advice {
    /// Says what is wrong with the configured timings.
    pub fn cause(&self) -> String {
        format!(
            "the heartbeat and election timings are too short for a round trip of {} ms, so elections will fail",
            self.round_trip.as_millis()
        )
    }

    /// Names the recommended timings as the configuration has them.
    pub fn next_step(&self) -> String {
        format!(
            "in the [timings] of every coordinator set heartbeat_ms = {}, election_min_ms = {}, election_max_ms = {}",
            self.heartbeat.as_millis(),
            self.election_min.as_millis(),
            self.election_max.as_millis()
        )
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause(), self.next_step())
    }
}
