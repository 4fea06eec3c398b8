//! Adds a coordinator: it is identified, registered, made a learner, and made a voter once it has caught up.
//!
//! A voter that lacks the log counts for the quorum and can acknowledge nothing: until it had caught up, one more failure
//! would stop every write.

use std::time::Duration;

use helixflow_policy::state::{Command, CommandOutcome, Voting};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::AddCoordinatorProgress;
use helixflow_raft::{CoordinatorIdentity, GroupStatus, Handle, MembershipChange};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{POLL_INTERVAL, step};
use crate::cluster::member::to_wire;
use crate::cluster::writes::{refusal_status, write_context};

/// The maximum number of missing log entries with which a learner becomes a voter: replication sends them within a round
/// trip.
const MAX_LAG: u64 = 100;
/// The time without progress after which adding a learner fails. A snapshot counts as progress only when it is complete.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Receives the progress.
type Progress = mpsc::Sender<Result<AddCoordinatorProgress, Status>>;

/// The addition of one coordinator.
pub(in crate::cluster) struct AddCoordinator {
    pub(in crate::cluster) raft: Handle,
    pub(in crate::cluster) context: CallContext,
    /// `host:port` of the new coordinator's Raft port.
    pub(in crate::cluster) address: String,
    pub(in crate::cluster) voting: Voting,
}

impl AddCoordinator {
    /// Makes all remaining steps and reports each. It stops when the caller disconnects; the same command continues it.
    pub(in crate::cluster) async fn run(self, progress: Progress) {
        if let Err(status) = self.add(&progress).await {
            // Fails only when the caller has disconnected.
            let _ = progress.send(Err(status)).await;
        }
    }

    async fn add(&self, progress: &Progress) -> Result<(), Status> {
        let new = self.raft.identify(self.address.clone()).await?;
        let group = step(&self.raft, MembershipChange::ReadStatus, &self.context).await?;
        self.check(&new, &group)?;
        self.register(&new).await?;

        let CoordinatorIdentity { id, disk, registration: about, .. } = &new;
        let learner = MembershipChange::AddLearner { id: *id, raft: about.raft.clone(), disk: *disk };
        step(&self.raft, learner, &self.context).await?;

        let group = self.wait_until_caught_up(&new, progress).await?;
        let group = match self.voting {
            Voting::Observer => group,
            Voting::Voter => step(&self.raft, MembershipChange::Promote { id: *id }, &self.context).await?,
        };
        let _ = progress.send(Ok(self.progress(&new, &group, true))).await;
        Ok(())
    }

    /// Refuses a coordinator that must not become a member, before anything is written.
    fn check(&self, new: &CoordinatorIdentity, group: &GroupStatus) -> Result<(), Status> {
        let id = new.id;
        let problem = match group.members.get(&id) {
            Some(member) if member.disk != new.disk => format!("{id} is a member with another disk"),
            Some(member) if member.is_voter && self.voting == Voting::Observer => {
                let message = format!("{id} is a voter: remove it, then add an observer under a new id");
                return Err(status(Reason::Refused, message));
            }
            Some(_) => return Ok(()),
            None if new.has_log => format!("{id} at {} has the log of another group", self.address),
            None => return Ok(()),
        };

        let next = self.raft.state().borrow().next_coordinator();
        let message = format!("{problem}: give the new coordinator id = {} and an empty data_dir", next.0);
        Err(status(Reason::Refused, message))
    }

    async fn register(&self, new: &CoordinatorIdentity) -> Result<(), Status> {
        let CoordinatorIdentity { id, registration: about, .. } = new.clone();
        let admit = Command::AdmitCoordinator { id, coordinator: about, voting: self.voting };
        let applied = self.raft.propose(admit, write_context(&self.context)).await?;
        match &applied.outcome {
            CommandOutcome::Refused { reason } => Err(refusal_status(reason)),
            _ => Ok(()),
        }
    }

    async fn wait_until_caught_up(
        &self,
        new: &CoordinatorIdentity,
        progress: &Progress,
    ) -> Result<GroupStatus, Status> {
        let mut highest = None;
        let mut advanced = Instant::now();
        loop {
            let group = step(&self.raft, MembershipChange::ReadStatus, &self.context).await?;
            let matched = group.members.get(&new.id).and_then(|member| member.match_index);
            if progress.send(Ok(self.progress(new, &group, false))).await.is_err() {
                return Err(Status::cancelled("the caller disconnected"));
            }
            if matched.is_some_and(|at| at.saturating_add(MAX_LAG) >= group.last_index) {
                return Ok(group);
            }

            if matched > highest {
                highest = matched;
                advanced = Instant::now();
            }

            if advanced.elapsed() > STALL_TIMEOUT {
                let message = format!(
                    "{} received no log entries for {STALL_TIMEOUT:?}: \
                     see its log, then give the same command again; it has no vote yet",
                    new.id
                );
                return Err(status(Reason::DeadlineExceeded, message));
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    fn progress(&self, new: &CoordinatorIdentity, group: &GroupStatus, done: bool) -> AddCoordinatorProgress {
        let view = group.members.get(&new.id);
        let role = match (view.is_some_and(|member| member.is_voter), self.voting) {
            (true, _) => "voter",
            (false, Voting::Observer) => "observer",
            (false, Voting::Voter) => "learner",
        };

        AddCoordinatorProgress {
            member: Some(to_wire(new.id, Some(&new.registration), "")),
            role: role.to_owned(),
            matched_index: view.and_then(|member| member.match_index).unwrap_or(0),
            last_index: group.last_index,
            done,
        }
    }
}
