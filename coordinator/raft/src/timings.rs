//! Raft and lease timings: the `timings` table of a coordinator's configuration.

use std::time::Duration;

use helixflow_env::config::ConfigError;
use helixflow_policy::failover::NODE_LEASE;
use serde::Deserialize;

/// Default pause of a leader between heartbeats.
const HEARTBEAT: Duration = Duration::from_millis(80);
/// Default shortest election timeout. A silent leader is replaced after the longest timeout and another one between the
/// shortest and the longest: 500 to 600 ms, long enough for a machine whose cores are all busy.
const ELECTION_MIN: Duration = Duration::from_millis(200);
/// Default longest election timeout, and the leader's lease.
const ELECTION_MAX: Duration = Duration::from_millis(300);
/// The fewest heartbeats that must fit into the leader's lease: one may be late or lost.
const HEARTBEATS_PER_LEASE: u32 = 3;
/// Nodes report at least once a second, and a few missed reports must not declare a node lost.
const SHORTEST_NODE_LEASE: Duration = Duration::from_secs(4);

/// Heartbeats, elections and leases, in milliseconds in the file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timings {
    /// The interval between the leader's heartbeats.
    #[serde(rename = "heartbeat_ms", deserialize_with = "millis")]
    pub heartbeat: Duration,
    /// The shortest election timeout.
    #[serde(rename = "election_min_ms", deserialize_with = "millis")]
    pub election_min: Duration,
    /// The longest election timeout, and the leader's lease.
    #[serde(rename = "election_max_ms", deserialize_with = "millis")]
    pub election_max: Duration,
    /// Time without a report after which a node is declared lost; at least 30 s while no node of its region reports.
    #[serde(rename = "node_lease_ms", deserialize_with = "millis")]
    pub node_lease: Duration,
}

fn millis<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Duration, D::Error> {
    u64::deserialize(value).map(Duration::from_millis)
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat: HEARTBEAT,
            election_min: ELECTION_MIN,
            election_max: ELECTION_MAX,
            node_lease: NODE_LEASE,
        }
    }
}

impl Timings {
    /// Checks the values against each other.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: String| Err(ConfigError::Value { key, problem });
        let Self { heartbeat, election_min, election_max, node_lease } = *self;
        if heartbeat.is_zero() {
            return value("timings.heartbeat_ms", "0 would keep every core busy: give at least 1".to_owned());
        }

        if election_min <= heartbeat {
            let problem = format!("{election_min:?} must be above heartbeat_ms, {heartbeat:?}");
            return value("timings.election_min_ms", problem);
        }
        if election_max <= election_min {
            let problem = format!("{election_max:?} must be above election_min_ms, {election_min:?}");
            return value("timings.election_max_ms", problem);
        }

        if election_max < heartbeat * HEARTBEATS_PER_LEASE {
            let least = heartbeat * HEARTBEATS_PER_LEASE;
            let problem = format!(
                "{election_max:?} is under {least:?}, three heartbeats: raise it, or lower heartbeat_ms"
            );
            return value("timings.election_max_ms", problem);
        }

        let least = SHORTEST_NODE_LEASE.max(election_max * 4);
        if node_lease < least {
            let problem = format!(
                "{node_lease:?} is under {least:?}: a new leader could not receive reports from all nodes in time"
            );
            return value("timings.node_lease_ms", problem);
        }

        Ok(())
    }
}
