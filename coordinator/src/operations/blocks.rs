//! Lists and lifts the blocks of requests that have crashed engines.

use std::collections::BTreeSet;

use helixflow_model::UnixMillis;
use helixflow_policy::state::{BlockedRequest, ClusterState, Command};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::RequestBlock;
use helixflow_raft::{Consistency, Handle};
use tonic::Status;

use crate::cluster::check_outcome;

/// The most characters of an unknown id that an error quotes.
const QUOTED_CHARACTERS: usize = 32;

/// Returns the blocks that have not ended.
pub(super) fn list(state: &ClusterState, now: UnixMillis) -> Vec<RequestBlock> {
    state.blocked_requests().filter(|request| request.until > now).map(to_wire).collect()
}

/// Lifts the blocks with these ids, or all if there is none, and returns them.
pub(super) async fn lift(
    raft: &Handle,
    ids: &[String],
    context: CallContext,
) -> Result<Vec<RequestBlock>, Status> {
    let state = raft.read(Consistency::Confirmed, context.clone()).await?.state;

    let is_unknown = |id: &&String| state.blocked_requests().all(|request| request.id() != *id);
    if let Some(id) = ids.iter().find(is_unknown) {
        let id: String = id.chars().take(QUOTED_CHARACTERS).collect();
        let text =
            format!("there is no block {id:?}, so it may have ended: `helixflow model blocks` lists them");
        return Err(status(Reason::Refused, text));
    }

    let is_named = |request: &&BlockedRequest| ids.is_empty() || ids.iter().any(|id| id == request.id());
    let lifted: Vec<&BlockedRequest> = state.blocked_requests().filter(is_named).collect();

    let hashes: BTreeSet<String> = lifted.iter().map(|request| request.hash.clone()).collect();
    if !hashes.is_empty() {
        check_outcome(raft.propose(Command::LiftBlocks { hashes }, context).await?)?;
    }

    Ok(lifted.into_iter().map(to_wire).collect())
}

fn to_wire(request: &BlockedRequest) -> RequestBlock {
    RequestBlock {
        id: request.id().to_owned(),
        tenant: request.tenant.to_string(),
        model: request.model.id.to_string(),
        version: request.model.version.clone(),
        until_unix_ms: request.until.0,
    }
}
