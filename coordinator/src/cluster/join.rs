//! The join of a node: checks its certificate and identity, and records the node with its GPUs and its inventory.

use std::collections::BTreeSet;

use helixflow_env::net::check_advertised;
use helixflow_gateway::telemetry::Telemetry;
use helixflow_model::{Bytes, GpuTraits, NodeId, NodeInventory, Region};
use helixflow_policy::failover::Claimant;
use helixflow_policy::state::{Capacity, ClusterState, Command, CommandOutcome, NodeUuid};
use helixflow_proto::compatibility::refuse_outdated;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::{JoinNodeRequest, JoinNodeResponse};
use helixflow_raft::{Consistency, Handle, ProposeError};
use tokio::time::Instant;
use tonic::Status;

use super::writes::{check_outcome, unexpected_outcome, write};
use crate::certificates::{check_node, check_region, is_shared};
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

    let JoinNodeRequest { uuid, region, advertise, memory_bytes, boards: gpus, inventory, started_unix_ms } =
        request;
    let uuid: NodeUuid = uuid.parse().map_err(|error| invalid_argument("uuid", format!("uuid: {error}")))?;
    let region = Region::new(region).map_err(|error| invalid_argument("region", error.to_string()))?;
    check_advertised(&advertise).map_err(|error| invalid_argument("advertise", error.to_string()))?;
    if inventory.is_none() && started_unix_ms == 0 {
        return Err(refuse_outdated(format_args!("the node at {advertise}")));
    }

    let capacity = Capacity { gpus: 1, memory: Bytes(memory_bytes) };
    let gpus = gpus.into_iter().map(GpuTraits::try_from).collect::<Result<_, _>>()?;
    let inventory = inventory.unwrap_or_default().try_into()?;
    let join = Command::JoinNode { uuid, region, advertise, capacity };
    let applied = write(raft, join, context.clone()).await?;
    match applied.outcome {
        CommandOutcome::Joined { node } => {
            let inventory_pending = describe_node(raft, node, gpus, inventory, context).await?;
            Ok(JoinNodeResponse { node: node.0, epoch: applied.index, inventory_pending })
        }
        other => Err(unexpected_outcome(&other)),
    }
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
///
/// The level can rise between the two writes, since a new leader learns the levels of the others one by one.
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

    let storable = raft.state().borrow().storable_inventory(inventory.clone());
    let is_partial = !has_gpus || storable != inventory;
    if *known.map(|node| node.inventory).unwrap_or_default() == storable {
        return Ok(is_partial);
    }

    let command = Command::RegisterInventory { node, inventory: storable };
    Ok(!write_if_supported(raft, command, context).await? || is_partial)
}

/// Writes a command about a node, or returns false if a coordinator could not read it. That is no reason to refuse the node: models
/// with requirements wait until the coordinator is upgraded.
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
