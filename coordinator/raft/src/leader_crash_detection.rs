//! Leader crash detection: replaces a crashed leader without waiting for its lease to expire.
//!
//! When a process ends, its machine breaks its connections and refuses new ones. A follower whose append stream from
//! the leader has ended tries to connect. If it is refused, it drops the lease and starts an election, the lowest id
//! first. This cannot depose a live leader: the follower asks for pre-votes, which members that still receive appends
//! deny. A leader behind a partition, or on a machine that is down, refuses no connection: its lease has to run out.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::sleep;

use super::network::Peers;
use super::platform::{Platform, Raft};
use super::types::{TypeConfig, Vote};

/// The first follower waits this long before its election, so that the others notice the crash too.
const DETECTION_DELAY: Duration = Duration::from_millis(15);
/// Each further follower waits this much longer than the one before, so that they do not split the votes.
const TURN: Duration = Duration::from_millis(50);

/// Starts an election whenever the leader's process is found to have ended, for as long as this coordinator serves its
/// Raft port.
pub(super) async fn replace_crashed_leaders<R: Platform>(
    us: CoordinatorId,
    raft: Raft<R>,
    peers: Arc<Peers>,
    mut stream_ends: watch::Receiver<()>,
) {
    while stream_ends.changed().await.is_ok() {
        let Some(candidacy) = Candidacy::against_leader(us, &raft) else { continue };
        if peers.refuses_connections(candidacy.leader).await && candidacy.stand(&raft).await.is_err() {
            return;
        }
    }
}

/// This coordinator's candidacy, should the leader have crashed.
struct Candidacy {
    /// The vote that made the leader.
    vote: Vote,
    leader: CoordinatorId,
    /// The wait until this coordinator's turn.
    delay: Duration,
}

impl Candidacy {
    /// Returns `None` if no other coordinator leads, or this one has no vote.
    fn against_leader<R: Platform>(us: CoordinatorId, raft: &Raft<R>) -> Option<Self> {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != us)?;
        let delay = election_delay(metrics.membership_config.voter_ids(), leader, us)?;
        Some(Self { vote: metrics.vote, leader, delay })
    }

    async fn stand<R: Platform>(&self, raft: &Raft<R>) -> Result<(), Fatal<TypeConfig<R>>> {
        // A leader sends this request to transfer its leadership. Here it names the leader itself as the successor, so
        // it only drops the lease. If it named this coordinator, an election would start that ignores the leases of the
        // others, and only the leader itself may start one.
        let dropped = raft.handle_transfer_leader(TransferLeaderRequest::new(self.vote, self.leader, None));

        // It is only refused where the successor is this coordinator.
        let _ = dropped.await?;
        sleep(self.delay).await;

        if raft.metrics().borrow_watched().vote == self.vote {
            metrics::counter!("helixflow_raft_vacancies").increment(1);
            raft.trigger().elect(true).await?;
        }

        Ok(())
    }
}

/// Returns how long this coordinator waits before its election, or `None` if it has no vote.
fn election_delay(
    voters: impl Iterator<Item = CoordinatorId>,
    leader: CoordinatorId,
    us: CoordinatorId,
) -> Option<Duration> {
    let mut before = 0;
    let mut is_voter = false;
    for voter in voters.filter(|voter| *voter != leader) {
        before += u32::from(voter < us);
        is_voter |= voter == us;
    }

    is_voter.then(|| DETECTION_DELAY + TURN * before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_start_elections_one_after_the_other_and_observers_never() {
        let voters = || [1, 2, 3, 5].map(CoordinatorId).into_iter();
        let delay = |us| election_delay(voters(), CoordinatorId(2), CoordinatorId(us));
        assert_eq!([delay(1), delay(3), delay(5)], [0, 1, 2].map(|turn| Some(DETECTION_DELAY + TURN * turn)));
        assert_eq!(delay(4), None);
    }
}
