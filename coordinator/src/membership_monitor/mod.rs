//! Membership monitor: keeps this coordinator's record and Raft address current, measures round trips to the other members,
//! and ends the process once the coordinator is no longer a member.
//!
//! Each other member is asked once for its identity, and again only while there is no contact with a leader. A
//! coordinator that learns that it was removed, or that the cluster has begun a new incarnation without it, stops: it
//! could only serve old state.

mod joining;
mod registration;
mod round_trips;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Randomness;
use helixflow_model::{CoordinatorId, Incarnation, RequestId};
use helixflow_policy::failover::Advice;
use helixflow_policy::state::Coordinator;
use helixflow_proto::context::CallContext;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

pub(crate) use self::joining::join;
use self::round_trips::RoundTrips;
use crate::config::Timings;
use crate::error::CoordinatorError;
use helixflow_raft::{CoordinatorIdentity, Handle, RaftRole, RaftStatus};

/// How often the membership is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Without a leader for this long, several elections have failed, and the other members are asked for the reason.
const LEADERLESS_LIMIT: Duration = Duration::from_secs(5);
/// Time until a member that did not answer is asked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Watches this coordinator's membership.
pub(crate) struct MembershipMonitor {
    pub(crate) raft: Handle,
    /// Its region and addresses as configured.
    pub(crate) about: Coordinator,
    pub(crate) timings: Timings,
    /// Draws a request id for each write.
    pub(crate) random: Arc<dyn Randomness>,
    /// Receives advice when the timings do not fit the network.
    pub(crate) advice: watch::Sender<Option<Advice>>,
}

impl MembershipMonitor {
    /// Runs for as long as it is polled; returns an error when this coordinator is no longer a member.
    pub(crate) async fn watch(self) -> Result<(), CoordinatorError> {
        let mut round_trips = RoundTrips::default();
        let mut asked: BTreeMap<CoordinatorId, Instant> = BTreeMap::new();
        let mut leaderless_since: Option<Instant> = None;
        loop {
            let status = self.raft.status();
            leaderless_since = match has_leader(&status, self.timings.election_max) {
                true => None,
                false => Some(leaderless_since.unwrap_or_else(Instant::now)),
            };

            let is_leaderless = leaderless_since.is_some_and(|since| since.elapsed() > LEADERLESS_LIMIT);
            self.ask_members(&status, is_leaderless, &mut round_trips, &mut asked).await?;
            self.keep_registered(&status).await;
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Asks the members whose round trip is not measured yet who they are; without a leader, all members.
    async fn ask_members(
        &self,
        status: &RaftStatus,
        is_leaderless: bool,
        round_trips: &mut RoundTrips,
        asked: &mut BTreeMap<CoordinatorId, Instant>,
    ) -> Result<(), CoordinatorError> {
        round_trips.retain(|id| status.members.contains_key(&id));
        for (id, address) in status.members.iter().filter(|(id, _)| **id != status.id) {
            let is_due = asked.get(id).is_none_or(|at| at.elapsed() > RETRY_INTERVAL);
            if !is_due || (round_trips.contains(*id) && !is_leaderless) {
                continue;
            }

            asked.insert(*id, Instant::now());
            let Ok(identity) = self.raft.describe(address.clone()).await else { continue };
            self.check_membership(&identity)?;

            if !round_trips.contains(*id) && round_trips.measure(&self.raft, *id, address).await {
                self.update_advice(round_trips);
            }
        }

        Ok(())
    }

    /// Fails if another member knows that this coordinator was removed.
    fn check_membership(&self, peer: &CoordinatorIdentity) -> Result<(), CoordinatorError> {
        let ours =
            self.raft.state().borrow().identity().map_or(Incarnation(0), |identity| identity.incarnation);
        let by = peer.id;
        let id = self.raft.identity().0;
        if ours.0 > 0 && peer.incarnation > ours {
            return Err(CoordinatorError::Overtaken { id, by, ours, theirs: peer.incarnation });
        }
        if peer.caller_was_removed {
            return Err(CoordinatorError::Removed { id, by });
        }

        Ok(())
    }

    /// Checks the timings against the round trips and publishes advice that has changed.
    fn update_advice(&self, round_trips: &RoundTrips) {
        let advice = round_trips.advise(&self.timings);
        self.advice.send_if_modified(|published| {
            let has_changed = *published != advice;
            if has_changed && let Some(advice) = &advice {
                tracing::error!(%advice, "heartbeat and election timings do not fit the network");
            }
            *published = advice;
            has_changed
        });
    }

    fn context(&self) -> CallContext {
        CallContext::new(RequestId::from_random(self.random.next_u64()))
    }
}

/// Whether this coordinator leads, or has received a message from its leader within `election_max`. Knowing the leader's id
/// is not enough: a removed member still knows the leader, which no longer sends to it.
fn has_leader(status: &RaftStatus, election_max: Duration) -> bool {
    let is_recent = status.quorum_age.is_some_and(|age| age <= election_max);
    status.role == RaftRole::Leader || (status.leader.is_some() && is_recent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_leader_that_is_silent_does_not_count() {
        let election_max = Duration::from_millis(300);
        let status = |role, leader: Option<u64>, quorum_age: Option<u64>| RaftStatus {
            id: CoordinatorId(1),
            role,
            leader: leader.map(CoordinatorId),
            term: 1,
            applied: 1,
            voters: Default::default(),
            members: BTreeMap::new(),
            quorum_age: quorum_age.map(Duration::from_millis),
            misdirected_message: None,
        };

        for (role, leader, quorum_age, expected) in [
            (RaftRole::Leader, Some(1), Some(9_000), true),
            (RaftRole::Follower, Some(2), Some(100), true),
            (RaftRole::Learner, Some(2), Some(100), true),
            (RaftRole::Follower, Some(2), Some(9_000), false),
            (RaftRole::Follower, Some(2), None, false),
            (RaftRole::Candidate, None, Some(100), false),
        ] {
            let status = status(role, leader, quorum_age);
            assert_eq!(has_leader(&status, election_max), expected, "{status:?}");
        }
    }
}
