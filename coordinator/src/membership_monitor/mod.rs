//! Membership monitor: keeps this coordinator's record and Raft address current, measures round trips to the other members,
//! and ends the process once the coordinator is no longer a member.
//!
//! Each other member is asked for its identity every few seconds. A coordinator that learns that it was removed, or that the cluster has
//! begun a new incarnation without it, stops: it could only serve old state.

mod incarnations;
mod joining;
mod registration;
mod round_trips;

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Env;
use helixflow_model::{CoordinatorId, RequestId};
use helixflow_policy::failover::Advice;
use helixflow_policy::state::Coordinator;
use helixflow_proto::context::CallContext;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

pub(crate) use self::incarnations::look_for_rival;
pub(crate) use self::joining::join;
use self::round_trips::RoundTrips;
use crate::config::Timings;
use crate::error::CoordinatorError;
use helixflow_raft::{CoordinatorIdentity, Handle, RaftStatus};

/// How often the membership is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the other members are asked for their identity.
const ASK_INTERVAL: Duration = Duration::from_secs(5);

/// Watches this coordinator's membership.
pub(crate) struct MembershipMonitor {
    pub(crate) raft: Handle,
    /// Its region and addresses as configured.
    pub(crate) about: Coordinator,
    pub(crate) timings: Timings,
    pub(crate) env: Env,
    pub(crate) data_dir: PathBuf,
    /// Receives advice when the timings do not fit the network.
    pub(crate) advice: watch::Sender<Option<Advice>>,
}

impl MembershipMonitor {
    /// Runs for as long as it is polled; returns an error when this coordinator is no longer a member.
    pub(crate) async fn watch(self) -> Result<(), CoordinatorError> {
        let mut round_trips = RoundTrips::default();
        let started = Instant::now();
        let mut asked: Option<(Instant, usize)> = None;

        loop {
            let status = self.raft.status();
            let quorum_age = status.quorum_age.unwrap_or_else(|| started.elapsed());

            for (id, lineage) in self.raft.take_strangers() {
                self.meet(id, &lineage, quorum_age, false).await?;
            }

            // A new member is asked at once, for its round trip.
            let members = status.members.len();
            if asked.is_none_or(|(at, count)| at.elapsed() >= ASK_INTERVAL || count != members) {
                asked = Some((Instant::now(), members));
                self.ask_members(&status, quorum_age, &mut round_trips).await?;
                self.ask_former_members(&status, quorum_age).await?;
            }

            self.keep_registered(&status).await;
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Asks the other members who they are, and measures the round trips that are missing.
    async fn ask_members(
        &self,
        status: &RaftStatus,
        quorum_age: Duration,
        round_trips: &mut RoundTrips,
    ) -> Result<(), CoordinatorError> {
        round_trips.retain(|id| status.members.contains_key(&id));

        let others: Vec<(&CoordinatorId, &String)> =
            status.members.iter().filter(|(id, _)| **id != status.id).collect();
        let answers =
            join_all(others.iter().map(|(_, address)| self.raft.describe((*address).clone()))).await;

        for ((id, address), answer) in others.into_iter().zip(answers) {
            let Ok(identity) = answer else { continue };
            self.meet(identity.id, &identity.lineage, quorum_age, true).await?;
            self.check_removal(&identity)?;

            if !round_trips.contains(*id) && round_trips.measure(&self.raft, *id, address).await {
                self.update_advice(round_trips);
            }
        }

        Ok(())
    }

    /// Fails if another member knows that this coordinator was removed. To another incarnation, all members look like that.
    fn check_removal(&self, peer: &CoordinatorIdentity) -> Result<(), CoordinatorError> {
        let ours = self.raft.state().borrow().incarnation();
        if peer.caller_was_removed && (ours.0 == 0 || peer.incarnation == ours) {
            return Err(CoordinatorError::Removed { id: self.raft.identity().0, by: peer.id });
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
        CallContext::new(RequestId::from_random(self.env.random.next_u64()))
    }
}
