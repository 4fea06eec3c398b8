//! Bootstraps a new Raft group. Every future member is first asked for its identity, so that the group knows its id and its
//! disk.

use std::collections::BTreeMap;

use helixflow_model::CoordinatorId;
use helixflow_proto::error::{Reason, status};
use openraft::errors::{InitializeError, RaftError};
use tonic::Status;

use super::describe::{CoordinatorIdentity, identify};
use super::group::Group;
use super::platform::Platform;
use super::types::Member;

/// Why no group was made.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// This coordinator is not among the members.
    #[error("{us} is not among the members: ask one of them, or add it")]
    NotAMember {
        /// This coordinator.
        us: CoordinatorId,
    },
    /// This coordinator is a member of another group already.
    #[error(
        "{us} has a log already, with the members {members}: bootstrap is for empty data directories only"
    )]
    HasALog {
        /// This coordinator.
        us: CoordinatorId,
        /// The members of its group.
        members: String,
    },
    /// A future member has a log already.
    #[error("{id} at {address} has a log already: give it an empty data_dir, or bootstrap without it")]
    PeerHasALog {
        /// Its id.
        id: CoordinatorId,
        /// Its Raft address.
        address: String,
    },
    /// A future member does not answer, or not at the address that it advertises.
    #[error("{}", .0.message())]
    NotFound(Box<Status>),
    /// Two future members have the same id.
    #[error("{id} answers at {first} and at {second}: give each coordinator its own id, and name each once")]
    Twice {
        /// Their id.
        id: CoordinatorId,
        /// The address of one,
        first: String,
        /// and of the other.
        second: String,
    },
    /// This coordinator's Raft has stopped.
    #[error("this coordinator is stopping: ask another one")]
    Stopped,
}

impl From<BootstrapError> for Status {
    fn from(error: BootstrapError) -> Self {
        let reason = match &error {
            BootstrapError::NotAMember { .. }
            | BootstrapError::HasALog { .. }
            | BootstrapError::PeerHasALog { .. }
            | BootstrapError::NotFound(_)
            | BootstrapError::Twice { .. } => Reason::Refused,
            BootstrapError::Stopped => Reason::Draining,
        };
        status(reason, error.to_string())
    }
}

/// Makes a group of the coordinators at these Raft addresses. Repeated with the same members, it changes nothing.
pub(super) async fn bootstrap<R: Platform>(
    group: &Group<R>,
    addresses: &[String],
) -> Result<Vec<CoordinatorIdentity>, BootstrapError> {
    let found = identify_all(group, addresses).await?;
    let members = found.iter().map(|(id, member)| {
        let raft = member.registration.raft.clone();
        (*id, Member { raft, disk: member.disk })
    });
    let members: BTreeMap<_, _> = members.collect();

    let us = group.identity().id;
    let all = || found.values().cloned().collect();
    if group.raft().is_initialized().await.map_err(|_| BootstrapError::Stopped)? {
        return same_members(group, &members).map(|()| all());
    }

    if !found.contains_key(&us) {
        return Err(BootstrapError::NotAMember { us });
    }
    if let Some(used) = found.values().find(|member| member.has_log) {
        return Err(BootstrapError::PeerHasALog { id: used.id, address: used.registration.raft.clone() });
    }

    match group.raft().initialize(members.clone()).await {
        Ok(()) => Ok(all()),
        // Another call was faster: it may have made the same group.
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
            same_members(group, &members).map(|()| all())
        }
        // With majority quorums, only an empty group is invalid.
        Err(RaftError::APIError(
            InitializeError::NotInMembers(_) | InitializeError::InvalidMembership(_),
        )) => Err(BootstrapError::NotAMember { us }),
        Err(RaftError::Fatal(_)) => Err(BootstrapError::Stopped),
    }
}

/// Returns the identities of the coordinators at these addresses.
async fn identify_all<R: Platform>(
    group: &Group<R>,
    addresses: &[String],
) -> Result<BTreeMap<CoordinatorId, CoordinatorIdentity>, BootstrapError> {
    let mut found: BTreeMap<CoordinatorId, CoordinatorIdentity> = BTreeMap::new();
    for address in addresses {
        let member =
            identify(group, address).await.map_err(|error| BootstrapError::NotFound(Box::new(error)))?;
        let id = member.id;
        if let Some(other) = found.insert(id, member) {
            let first = other.registration.raft;
            let second = address.clone();
            return Err(BootstrapError::Twice { id, first, second });
        }
    }

    Ok(found)
}

fn same_members<R: Platform>(
    group: &Group<R>,
    members: &BTreeMap<CoordinatorId, Member>,
) -> Result<(), BootstrapError> {
    let current = group.members();
    if current == *members {
        return Ok(());
    }

    let members: Vec<String> =
        current.iter().map(|(id, member)| format!("{id} at {}", member.raft)).collect();
    Err(BootstrapError::HasALog { us: group.identity().id, members: members.join(", ") })
}
