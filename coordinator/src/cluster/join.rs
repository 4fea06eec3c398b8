//! The join of a node: checks its certificate and identity, and records the node with its GPUs and its inventory. A restored or recovered
//! cluster also records the engines that the node runs.

use std::collections::BTreeSet;

use helixflow_env::net::check_advertised;
use helixflow_gateway::telemetry::Telemetry;
use helixflow_model::{Bytes, GpuTraits, Incarnation, NodeId, NodeInventory, Region};
use helixflow_policy::failover::{Claimant, NodeAdmission, NodeAllegiance, NodeRefusal, admit_node};
use helixflow_policy::state::{
    Capacity, ClusterState, Command, CommandOutcome, NodeUuid, RecoveryChange, Succession, UnknownReplica,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::model_from_wire;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::{Assignment, JoinNodeRequest, JoinNodeResponse, NodeHistory};
use helixflow_raft::{Consistency, Handle, ProposeError};
use tokio::time::Instant;
use tonic::Status;

use super::writes::{check_outcome, unexpected_outcome, write};
use crate::certificates::{check_node, check_region, is_shared};
use crate::membership_monitor::look_for_rival;
use crate::telemetry::refuse_duplicate;

pub(super) async fn join(
    raft: &Handle,
    telemetry: &Telemetry,
    request: JoinNodeRequest,
    context: CallContext,
) -> Result<JoinNodeResponse, Status> {
    // A lagging coordinator may not know yet that the node of a shared certificate belongs to another region.
    let state = if is_shared(&context.peer) {
        raft.read(Consistency::Confirmed, context.clone()).await?.state
    } else {
        raft.state().borrow().clone()
    };

    check_node(&context.peer, &request.uuid, &state)?;
    check_region(&context.peer, &request.region)?;
    check_unique(telemetry, &state, &request)?;

    let JoinNodeRequest { uuid, region, advertise, memory_bytes, boards: gpus, inventory, history, .. } =
        request;
    let uuid: NodeUuid = uuid.parse().map_err(|error| invalid_argument("uuid", format!("uuid: {error}")))?;
    let region = Region::new(region).map_err(|error| invalid_argument("region", error.to_string()))?;
    check_advertised(&advertise).map_err(|error| invalid_argument("advertise", error.to_string()))?;

    let capacity = Capacity { gpus: 1, memory: Bytes(memory_bytes) };
    let gpus = gpus.into_iter().map(GpuTraits::try_from).collect::<Result<_, _>>()?;
    let inventory = inventory.unwrap_or_default().try_into()?;

    let is_taken_over =
        admit(raft, &state, uuid, history.as_ref(), &context).await? == NodeAdmission::TakeOver;
    if is_taken_over && state.node_by_uuid(uuid).is_none() {
        let node = NodeId(history.as_ref().map_or(0, |history| history.node));
        let change = RecoveryChange::AdmitNode {
            node,
            uuid,
            region: region.clone(),
            advertise: advertise.clone(),
            capacity,
        };
        write(raft, Command::ChangeRecovery { change: Box::new(change) }, context.clone()).await?;
    }

    let applied =
        write(raft, Command::JoinNode { uuid, region, advertise, capacity }, context.clone()).await?;
    let CommandOutcome::Joined { node } = applied.outcome else {
        return Err(unexpected_outcome(&applied.outcome));
    };
    let inventory_pending = describe_node(raft, node, gpus, inventory, context.clone()).await?;

    // After the inventory, which the GPUs of the engines refer to.
    if is_taken_over {
        let running = history.map(|history| running_replicas(node, history.shards)).transpose()?;
        let change = RecoveryChange::TakeOverNode { node, running };
        write(raft, Command::ChangeRecovery { change: Box::new(change) }, context).await?;
    }

    Ok(JoinNodeResponse {
        node: node.0,
        epoch: applied.index,
        inventory_pending,
        incarnation: state.incarnation().0,
    })
}

/// Refuses a node that belongs to another incarnation, and says whether it is taken over from an earlier one.
async fn admit(
    raft: &Handle,
    state: &ClusterState,
    uuid: NodeUuid,
    history: Option<&NodeHistory>,
    context: &CallContext,
) -> Result<NodeAdmission, Status> {
    let allegiance = NodeAllegiance {
        incarnation: Incarnation(history.map_or(0, |history| history.incarnation)),
        is_orphaned: history.is_some_and(|history| history.is_orphaned),
    };
    if state.identity().is_none() && allegiance.incarnation.0 > 0 {
        return Err(status(Reason::NoQuorum, "this coordinator belongs to no cluster yet: ask another one"));
    }

    let admission = admit_node(state, uuid, allegiance).map_err(|refusal| {
        // By this reason, the node knows that it should ask its other coordinators, and come back.
        let reason =
            if refusal == NodeRefusal::NotOrphaned { Reason::StaleGeneration } else { Reason::Refused };
        status(reason, refusal.to_string())
    })?;

    // The first node makes a restore final, so this is the last moment to notice that it is a rehearsal.
    let is_undecided = state.recovery().is_some_and(|recovery| recovery.succession == Succession::Undecided);
    if admission == NodeAdmission::TakeOver && is_undecided {
        look_for_rival(raft, context.clone()).await?;
    }

    Ok(admission)
}

fn running_replicas(node: NodeId, shards: Vec<Assignment>) -> Result<Vec<UnknownReplica>, Status> {
    let decode = |wire: Assignment| {
        let assignment = (&wire).try_into()?;
        Ok(UnknownReplica::of(node, assignment, model_from_wire(wire.model, wire.details)?))
    };

    shards.into_iter().map(decode).collect()
}

/// Refuses a process that would displace a running node with the same uuid.
fn check_unique(
    telemetry: &Telemetry,
    state: &ClusterState,
    request: &JoinNodeRequest,
) -> Result<(), Status> {
    let Some((id, known)) = request.uuid.parse().ok().and_then(|uuid| state.node_by_uuid(uuid)) else {
        return Ok(());
    };
    let candidate = Claimant { address: &request.advertise, started_unix_ms: request.started_unix_ms };
    let claim = telemetry.check_claim(id, &known.advertise, candidate, Instant::now());
    claim.map_err(|duplicate| refuse_duplicate(&duplicate))
}

/// Records the kinds of a node's GPUs and its inventory, if they have changed. Returns whether either is pending.
async fn describe_node(
    raft: &Handle,
    node: NodeId,
    gpus: BTreeSet<GpuTraits>,
    inventory: NodeInventory,
    context: CallContext,
) -> Result<bool, Status> {
    let known = raft.state().borrow().nodes().get(&node).cloned();
    let has_gpus = gpus.is_empty()
        || known.as_ref().is_some_and(|node| node.gpus == gpus)
        || write_if_supported(raft, Command::DescribeGpus { node, gpus }, context.clone()).await?;

    let has_inventory = *known.map(|node| node.inventory).unwrap_or_default() == inventory
        || write_if_supported(raft, Command::RegisterInventory { node, inventory }, context).await?;

    Ok(!has_gpus || !has_inventory)
}

/// Writes a command about a node, or returns false if it has to wait for the end of an upgrade. That is no reason to refuse the node,
/// which offers it again.
async fn write_if_supported(raft: &Handle, command: Command, context: CallContext) -> Result<bool, Status> {
    match raft.propose(command, context).await {
        Ok(applied) => check_outcome(applied).map(|_| true),
        Err(error @ ProposeError::LevelTooLow { .. }) => {
            tracing::debug!(%error, "a node's GPUs are not recorded yet");
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}
