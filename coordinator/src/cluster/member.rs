//! Protobuf conversion of a coordinator's record.

use helixflow_model::CoordinatorId;
use helixflow_policy::state::Coordinator;
use helixflow_proto::v1::CoordinatorMember;

/// Converts a coordinator by its record in the state; by `raft`, its Raft address in the group, while it is not registered.
pub(super) fn to_wire(id: CoordinatorId, record: Option<&Coordinator>, raft: &str) -> CoordinatorMember {
    match record.cloned() {
        Some(Coordinator { region, grpc, raft, .. }) => {
            CoordinatorMember { id: id.0, region: region.into(), grpc, raft }
        }
        None => CoordinatorMember { id: id.0, raft: raft.to_owned(), ..Default::default() },
    }
}
