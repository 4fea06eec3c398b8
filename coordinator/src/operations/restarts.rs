//! Orders and withdraws restarts of a model's replicas.

use std::collections::BTreeSet;

use helixflow_gateway::RoutingView;
use helixflow_model::{Fence, ModelId, ReplicaId};
use helixflow_policy::state::{Command, RestartOptions, RestartRefusal};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::RestartModelRequest;
use helixflow_raft::{Consistency, Handle};
use tonic::Status;

use crate::cluster::check_outcome;

/// Returns the replicas whose restarts were ordered or withdrawn.
pub(super) async fn set(
    raft: &Handle,
    routing: &RoutingView,
    request: RestartModelRequest,
    context: CallContext,
) -> Result<BTreeSet<Fence>, Status> {
    let model = ModelId::new(&request.model).map_err(|error| invalid_argument("model", error.to_string()))?;
    let state = raft.read(Consistency::Confirmed, context.clone()).await?.state;

    let (replicas, options) = if request.cancel {
        (state.pending_restarts(Some(&model)), None)
    } else {
        let named: BTreeSet<ReplicaId> = request.replicas.into_iter().map(ReplicaId).collect();
        let options =
            RestartOptions { clears_cache: request.clear_cache, max_unavailable: request.max_unavailable };
        let ready: BTreeSet<Fence> =
            routing.with_table(|table, _| table.candidates().map(|candidate| candidate.fence).collect());

        let replicas = state.replicas_to_restart(&model, &named, options, |fence| ready.contains(&fence));
        (replicas.map_err(|refusal| to_status(&refusal))?, Some(options))
    };

    if !replicas.is_empty() {
        let command = Command::SetRestarts { replicas: replicas.clone(), options };
        check_outcome(raft.propose(command, context).await?)?;
    }

    Ok(replicas)
}

fn to_status(refusal: &RestartRefusal) -> Status {
    let reason =
        if matches!(refusal, RestartRefusal::NoReplicas(_)) { Reason::UnknownModel } else { Reason::Refused };
    status(reason, refusal.to_string())
}
