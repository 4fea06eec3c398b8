//! Keeps this coordinator's record in the state and its address in the Raft membership in sync with its configuration.
//!
//! The Raft address comes first: until the leader knows it, nothing reaches this coordinator. Its disk proves that it is the
//! same member. Change addresses one coordinator at a time, since the others must be a majority meanwhile.

use helixflow_policy::state::{Command, CommandOutcome};
use helixflow_raft::{MembershipChange, RaftStatus};

use super::MembershipMonitor;

impl MembershipMonitor {
    /// Proposes what differs. The next check repeats what fails.
    pub(super) async fn keep_registered(&self, status: &RaftStatus) {
        let (id, disk) = self.raft.identity();
        let Some(known) = status.members.get(&id) else { return };
        if *known != self.about.raft {
            let raft = self.about.raft.clone();
            tracing::info!(from = %known, to = %raft, "Raft address has changed and is updated in the group");
            let update =
                self.raft.change(MembershipChange::ChangeAddress { id, raft, disk }, self.context()).await;
            if let Err(error) = update {
                tracing::warn!(%error, "new Raft address could not be updated in the group");
            }

            return;
        }

        // A member that is being removed has no record any more and must not create one.
        let registered = self.raft.state().borrow().coordinators().get(&id).cloned();
        if status.leader.is_some() && registered.is_some_and(|registration| registration != self.about) {
            self.register().await;
        }
    }

    async fn register(&self) {
        let id = self.raft.identity().0;
        let coordinator = self.about.clone();
        let command = Command::RegisterCoordinator { id, coordinator };
        match self.raft.propose(command, self.context()).await {
            Ok(applied) => match applied.outcome {
                CommandOutcome::Refused { reason } => {
                    tracing::warn!(%reason, "update of this coordinator's record was refused");
                }
                _ => tracing::info!(%id, "this coordinator's record was updated from its configuration"),
            },
            Err(error) => tracing::warn!(%error, "update of this coordinator's record failed"),
        }
    }
}
