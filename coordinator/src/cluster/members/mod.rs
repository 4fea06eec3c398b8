//! Membership commands: the bootstrap, adding, removing and listing coordinators, and transferring leadership.
//!
//! Each is made of steps of `raft::MembershipChange`, ordered so that it can be interrupted anywhere and repeated.

mod add;
mod list;

use std::time::Duration;

use helixflow_model::{ClusterId, CoordinatorId, Incarnation};
use helixflow_policy::state::{Command, MAX_COORDINATORS};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1;
use helixflow_raft::{
    CHANGE_DEADLINE, CoordinatorIdentity, GroupStatus, Handle, MembershipChange, MembershipChangeError,
    MembershipChangeRefusal,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::member::to_wire;
use super::writes::{deadline_within, write, write_context};

pub(super) use add::AddCoordinator;
pub(super) use list::list;

/// How often the group is checked while a command waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time until the successor is asked again to take over: it refuses while it lacks a log entry.
const TRANSFER_RETRY: Duration = Duration::from_secs(2);
/// Time limit of a transfer: several elections, also between far regions.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
/// The incarnation of a new cluster.
const FIRST_INCARNATION: Incarnation = Incarnation(1);

/// Forms a cluster of the coordinators at these addresses, and returns them.
pub(super) async fn bootstrap(
    raft: &Handle,
    cluster: ClusterId,
    addresses: Vec<String>,
    context: CallContext,
) -> Result<Vec<v1::CoordinatorMember>, Status> {
    if addresses.is_empty() || addresses.len() > MAX_COORDINATORS {
        let found = addresses.len();
        return Err(invalid_argument(
            "raft",
            format!("raft: {found} addresses; give 1 to {MAX_COORDINATORS}"),
        ));
    }

    let members = raft.bootstrap(addresses).await?;
    write(raft, Command::Bootstrap { cluster, incarnation: FIRST_INCARNATION }, context.clone()).await?;
    for CoordinatorIdentity { id, registration, .. } in &members {
        let register = Command::RegisterCoordinator { id: *id, coordinator: registration.clone() };
        write(raft, register, context.clone()).await?;
    }

    Ok(members.iter().map(|member| to_wire(member.id, Some(&member.registration), "")).collect())
}

/// Removes a member and returns whether it was one. A leader transfers leadership first.
///
/// Its record is removed before its membership: if this is interrupted, the id is used up in any case, and the same command
/// finishes the removal.
pub(super) async fn remove(raft: &Handle, id: CoordinatorId, context: &CallContext) -> Result<bool, Status> {
    let group = step(raft, MembershipChange::CheckRemoval { id }, context).await?;
    if group.leader == id {
        transfer(raft, None, context).await?;
    }

    let was_registered = raft.state().borrow().coordinators().contains_key(&id);
    raft.propose(Command::RemoveCoordinator { id }, write_context(context)).await?;
    step(raft, MembershipChange::Remove { id }, context).await?;
    Ok(was_registered || group.members.contains_key(&id))
}

/// Transfers leadership to `to`, or to the voter that has most of the log, and returns the new leader once it leads.
pub(super) async fn transfer(
    raft: &Handle,
    to: Option<CoordinatorId>,
    context: &CallContext,
) -> Result<CoordinatorId, Status> {
    let group = step(raft, MembershipChange::ReadStatus, context).await?;
    let no_successor =
        || status(Reason::Refused, "no other voter answers and has caught up: add or start one first");
    let to = match to {
        Some(to) => to,
        None => group.best_successor().ok_or_else(no_successor)?,
    };

    let started = Instant::now();
    while started.elapsed() < TRANSFER_TIMEOUT {
        match step(raft, MembershipChange::TransferLeadership { to }, context).await {
            Ok(group) if group.leader == to => return Ok(to),
            // Later it may only lack the last entries; one that cannot lead at all fails the first attempt.
            Err(MembershipChangeError::Refused(MembershipChangeRefusal::CannotLead { .. }))
                if started.elapsed() > TRANSFER_RETRY => {}
            Ok(_) => {}
            Err(error) => return Err(error.into()),
        }

        let requested = Instant::now();
        while requested.elapsed() < TRANSFER_RETRY {
            if raft.status().leader == Some(to) {
                return Ok(to);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    let message =
        format!("{to} did not become leader within {TRANSFER_TIMEOUT:?}: see its log, then try again");
    Err(status(Reason::DeadlineExceeded, message))
}

/// Makes one step within [`CHANGE_DEADLINE`], or within the caller's deadline if that is earlier.
async fn step(
    raft: &Handle,
    change: MembershipChange,
    context: &CallContext,
) -> Result<GroupStatus, MembershipChangeError> {
    raft.change(change, context_within(context, CHANGE_DEADLINE)).await
}

/// Returns the context with a deadline no later than `limit` from now.
fn context_within(context: &CallContext, limit: Duration) -> CallContext {
    CallContext { deadline: Some(deadline_within(context, limit)), ..context.clone() }
}
