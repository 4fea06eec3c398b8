//! Meetings with coordinators of other incarnations. [`Lineage`] decides who stops; this shell asks, records and stops.
//!
//! Both sides look for each other. An old coordinator asks its members, among whom is the survivor. The new leader asks the former members,
//! since the survivor may have moved, or have been removed on the other side.

use std::time::Duration;

use futures::future::join_all;
use helixflow_model::CoordinatorId;
use helixflow_policy::failover::Lineage;
use helixflow_policy::problems::QUORUM_TIMEOUT;
use helixflow_policy::state::{Command, RecoveryChange};
use helixflow_proto::context::CallContext;
use helixflow_raft::{CoordinatorIdentity, Handle, ProposeError, RaftRole, RaftStatus};

use super::MembershipMonitor;
use crate::error::CoordinatorError;
use crate::superseded::Superseded;

impl MembershipMonitor {
    /// Fails if this coordinator has to yield to the other one, and records if it is the other way round.
    pub(super) async fn meet(
        &self,
        id: CoordinatorId,
        theirs: &Lineage,
        quorum_age: Duration,
        has_replaced_member: bool,
    ) -> Result<(), CoordinatorError> {
        let state = self.raft.state().borrow().clone();
        let ours = Lineage::of(&state, quorum_age < QUORUM_TIMEOUT);

        if ours.yields_to(theirs, has_replaced_member) {
            let superseded =
                Superseded { by: id, ours: ours.incarnation, theirs: theirs.incarnation, fork: theirs.fork };
            if let Err(error) = superseded.write(self.env.disk.as_ref(), &self.data_dir) {
                tracing::error!(%error, "cannot record that this coordinator is superseded; do not start it again");
            }

            return Err(superseded.into_error(self.raft.identity().0));
        }

        let is_new = state.recovery().is_some_and(|recovery| !recovery.stopped.contains_key(&id));
        if is_new && theirs.yields_to(&ours, false) {
            let change = RecoveryChange::RecordStop { coordinator: id };
            if let Err(error) = record(&self.raft, change, self.context()).await {
                tracing::warn!(%error, %id, "cannot record that a coordinator of an earlier incarnation stops");
            }
        }

        Ok(())
    }

    /// Lets the leader of a restored or recovered cluster look for the coordinators of the incarnation before.
    pub(super) async fn ask_former_members(
        &self,
        status: &RaftStatus,
        quorum_age: Duration,
    ) -> Result<(), CoordinatorError> {
        if status.role != RaftRole::Leader {
            return Ok(());
        }

        let answers = describe_former_members(&self.raft).await;
        for identity in &answers {
            self.meet(identity.id, &identity.lineage, quorum_age, false).await?;
        }

        if let Err(error) = record_rival(&self.raft, &answers, self.context()).await {
            tracing::warn!(%error, "cannot record whether the original cluster is running");
        }

        Ok(())
    }
}

/// Asks the former members now, and records whether they still are a cluster.
pub(crate) async fn look_for_rival(raft: &Handle, context: CallContext) -> Result<(), ProposeError> {
    record_rival(raft, &describe_former_members(raft).await, context).await
}

/// Returns the former members that answer. A rehearsal has nothing more to learn, and leaves them alone.
async fn describe_former_members(raft: &Handle) -> Vec<CoordinatorIdentity> {
    let state = raft.state().borrow().clone();
    let Some(recovery) = state.recovery().filter(|_| !state.is_rehearsal()) else { return Vec::new() };

    let answers = join_all(recovery.former.values().map(|address| raft.describe(address.clone()))).await;
    answers.into_iter().flatten().collect()
}

async fn record_rival(
    raft: &Handle,
    answers: &[CoordinatorIdentity],
    context: CallContext,
) -> Result<(), ProposeError> {
    let state = raft.state().borrow().clone();
    let ours = Lineage::of(&state, true);
    let coordinator =
        answers.iter().find(|identity| ours.is_rivalled_by(&identity.lineage)).map(|identity| identity.id);

    if state.recovery().is_none_or(|recovery| recovery.rival == coordinator) {
        return Ok(());
    }
    record(raft, RecoveryChange::RecordRival { coordinator }, context).await
}

async fn record(raft: &Handle, change: RecoveryChange, context: CallContext) -> Result<(), ProposeError> {
    raft.propose(Command::ChangeRecovery { change: Box::new(change) }, context).await.map(drop)
}
