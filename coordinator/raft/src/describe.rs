//! Identity check of the coordinator at an address: for a future member before it is added, and periodically for the other
//! members.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{CoordinatorId, FeatureLevel, Incarnation, Region};
use helixflow_policy::failover::Lineage;
use helixflow_policy::state::{ClusterState, Coordinator, Fork, Succession};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::{self, DescribeRequest, DescribeResponse};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;
use tonic::Status;

use super::group::Group;
use super::network::disk_id;
use super::platform::Platform;
use super::types::DiskId;

/// How long a coordinator may take to answer.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A coordinator tells others of a quorum only if it has known of one this lately: more than the longest pause between two heartbeats,
/// and less than it takes to restore a cluster whose majority has just failed.
const QUORUM_FRESHNESS: Duration = Duration::from_secs(1);

/// A coordinator's description of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoordinatorIdentity {
    /// Its id.
    pub id: CoordinatorId,
    /// The disk that holds its log.
    pub disk: DiskId,
    /// Whether its log has entries.
    pub has_log: bool,
    /// Its region, addresses and feature level, by its configuration.
    pub registration: Coordinator,
    /// The incarnation of its cluster; 0 if it belongs to none.
    pub incarnation: Incarnation,
    /// Where that comes from.
    pub lineage: Lineage,
    /// Whether it knows that the asking coordinator was removed from the group.
    pub caller_was_removed: bool,
}

/// Returns the identity of the coordinator at an address.
pub(super) async fn describe<R: Platform>(
    group: &Group<R>,
    address: &str,
) -> Result<CoordinatorIdentity, Status> {
    let mut client = group.peers().client(address)?;
    let us = group.identity();
    let lineage = Some(own_lineage(group));
    let request = DescribeRequest { coordinator: us.id.0, disk: us.disk.0.to_be_bytes().to_vec(), lineage };
    let late =
        |_| Status::deadline_exceeded(format!("the coordinator did not answer within {DESCRIBE_TIMEOUT:?}"));
    let answer = timeout(DESCRIBE_TIMEOUT, client.describe(request)).await.map_err(late)??.into_inner();
    let region = Region::new(answer.region).map_err(|error| Status::internal(error.to_string()))?;
    let lineage =
        answer.lineage.ok_or_else(|| Status::internal("the coordinator did not name its lineage"))?;

    Ok(CoordinatorIdentity {
        id: CoordinatorId(answer.coordinator),
        disk: disk_id(&answer.disk)
            .ok_or_else(|| Status::internal("the coordinator did not name its disk"))?,
        has_log: answer.has_log,
        registration: Coordinator {
            region,
            grpc: answer.grpc,
            raft: answer.raft,
            level: FeatureLevel(answer.feature_level),
        },
        incarnation: Incarnation(answer.incarnation),
        lineage: lineage_from_wire(lineage),
        caller_was_removed: answer.you_were_removed,
    })
}

fn own_lineage<R: Platform>(group: &Group<R>) -> v1::Lineage {
    let has_quorum = group.status().quorum_age.is_some_and(|age| age < QUORUM_FRESHNESS);
    let Lineage { incarnation, origin, succession, fork, .. } = Lineage::of(&group.state(), has_quorum);

    v1::Lineage {
        incarnation: incarnation.0,
        origin: origin.0,
        is_rehearsal: succession == Succession::Rehearsal,
        is_successor: succession == Succession::Successor,
        fork_index: fork.index,
        fork_term: fork.term,
        has_quorum,
    }
}

const fn lineage_from_wire(wire: v1::Lineage) -> Lineage {
    let succession = match (wire.is_rehearsal, wire.is_successor) {
        (true, _) => Succession::Rehearsal,
        (false, true) => Succession::Successor,
        (false, false) => Succession::Undecided,
    };

    Lineage {
        incarnation: Incarnation(wire.incarnation),
        origin: Incarnation(wire.origin),
        succession,
        fork: Fork { index: wire.fork_index, term: wire.fork_term },
        has_quorum: wire.has_quorum,
    }
}

/// Returns the identity of a future member, after checking that the address that it advertises leads to it.
pub(super) async fn identify<R: Platform>(
    group: &Group<R>,
    address: &str,
) -> Result<CoordinatorIdentity, Status> {
    let found = describe_or_explain(group, address).await?;
    if found.registration.raft == address {
        return Ok(found);
    }

    let advertised = describe_or_explain(group, &found.registration.raft).await?;
    if (advertised.id, advertised.disk) == (found.id, found.disk) {
        return Ok(found);
    }

    let message = format!(
        "{} at {address} advertises {}, where {} answers: correct its raft.advertise",
        found.id, found.registration.raft, advertised.id
    );
    Err(status(Reason::Refused, message))
}

async fn describe_or_explain<R: Platform>(
    group: &Group<R>,
    address: &str,
) -> Result<CoordinatorIdentity, Status> {
    describe(group, address).await.map_err(|error| {
        let message = format!(
            "no coordinator of this cluster answers at {address}: start one there, or correct the address of its Raft \
             port ({})",
            error.message()
        );
        status(Reason::Refused, message)
    })
}

/// Describes this coordinator, and reports to the asking one whether it was removed.
pub(super) fn describe_self<R: Platform>(
    group: &Group<R>,
    request: &DescribeRequest,
    has_log: bool,
) -> DescribeResponse {
    let us = group.identity();
    let Coordinator { region, grpc, raft, level } = group.registration().clone();
    let state = group.state();

    let caller = request.lineage.map(lineage_from_wire);
    if let Some(caller) = caller.filter(|caller| caller.incarnation != state.incarnation()) {
        group.record_stranger(CoordinatorId(request.coordinator), caller);
    }

    DescribeResponse {
        lineage: Some(own_lineage(group)),
        coordinator: us.id.0,
        disk: us.disk.0.to_be_bytes().to_vec(),
        has_log,
        region: region.into(),
        grpc,
        raft,
        feature_level: level.0,
        incarnation: state.identity().map_or(0, |identity| identity.incarnation.0),
        you_were_removed: was_removed(group, &state, request),
    }
}

/// Returns whether the asking coordinator was a member and has been removed: its id was used, and neither the state nor
/// the committed membership has it. A coordinator that is being added is in the state before it has a log to ask with.
fn was_removed<R: Platform>(group: &Group<R>, state: &Arc<ClusterState>, request: &DescribeRequest) -> bool {
    let id = CoordinatorId(request.coordinator);
    let was_used = id.0 > 0 && id < state.next_coordinator();
    let metrics = group.raft().metrics();
    let committed = Arc::clone(&metrics.borrow_watched().committed_membership_config);
    let is_member = committed.nodes().any(|(member, _)| *member == id);
    was_used && !is_member && !state.coordinators().contains_key(&id)
}
