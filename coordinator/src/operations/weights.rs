//! Relays an admin's calls to the weights caches of nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Network;
use helixflow_model::NodeId;
use helixflow_policy::state::{ClusterState, ModelKey};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::weight_cache_service_client::WeightCacheServiceClient;
use helixflow_proto::v1::{NodeWeights, WeightsRequest, WeightsResponse};
use helixflow_raft::{Consistency, Handle};
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::cluster::{context, prefetch_order};
use crate::models::node_channel;

/// The most nodes of one call.
const MAX_NODES: usize = 256;
/// Time limit for a node's answer. A prune that takes longer goes on.
const NODE_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheAction {
    List,
    Fetch,
    Prune,
}

/// Calls the weights caches of nodes.
pub(crate) struct WeightsRelay {
    pub(crate) raft: Handle,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) hello: Hello,
}

impl WeightsRelay {
    pub(super) async fn relay(
        &self,
        action: CacheAction,
        request: Request<WeightsRequest>,
    ) -> Result<WeightsResponse, Status> {
        // A fetch often follows the write that has added its model.
        let state = if action == CacheAction::Fetch {
            self.raft.read(Consistency::Confirmed, context(&request)?).await?.state
        } else {
            Arc::clone(&self.raft.state().borrow())
        };
        let state = &*state;
        let context = CallContext::of(&request)?;

        let request = request.get_ref();
        let version =
            (action == CacheAction::Fetch).then(|| current_version(state, &request.model)).transpose()?;
        let calls = nodes(state, request, version.as_ref())?.into_iter().map(|id| {
            let order = version.as_ref().and_then(|key| prefetch_order(state, id, key));
            let call = async move {
                let channel =
                    state.nodes().get(&id).and_then(|node| node_channel(&self.network, &self.hello, node));
                let mut client =
                    WeightCacheServiceClient::new(channel.ok_or_else(|| Status::unavailable(""))?);
                match action {
                    CacheAction::List => client.list(with_context(request.clone(), context)).await,
                    CacheAction::Fetch => {
                        client.fetch(with_context(order.unwrap_or_default(), context)).await
                    }
                    CacheAction::Prune => client.prune(with_context(request.clone(), context)).await,
                }
            };

            async move {
                let error = match timeout(NODE_TIMEOUT, call).await {
                    Ok(Ok(answer)) => return NodeWeights { node: id.0, ..answer.into_inner() },
                    Ok(Err(error)) if Reason::of(&error).is_some() => error.message().to_owned(),
                    _ => {
                        "the node does not answer: check it with `helixflow status`, and try again".to_owned()
                    }
                };
                NodeWeights { node: id.0, error, ..NodeWeights::default() }
            }
        });
        Ok(WeightsResponse { nodes: join_all(calls).await })
    }
}

fn with_context<T>(message: T, context: &CallContext) -> Request<T> {
    let mut request = Request::new(message);
    attach(context, request.metadata_mut());
    request
}

fn current_version(state: &ClusterState, name: &str) -> Result<ModelKey, Status> {
    if state.resolve_model(name).is_some_and(|id| state.adapters().contains_key(id)) {
        return Err(status(
            Reason::Refused,
            format!("{name} is an adapter: send it a request, which makes a node fetch it"),
        ));
    }

    let key = state
        .resolve_model(name)
        .and_then(|id| Some(ModelKey { version: state.deployment(id)?.version, id: id.clone() }));
    key.ok_or_else(|| {
        status(
            Reason::UnknownModel,
            format!("{name} is not served: deploy it first, with 0 replicas if it is not to start yet"),
        )
    })
}

/// Returns the nodes to call. Weights go only to nodes where their version may run.
fn nodes(
    state: &ClusterState,
    request: &WeightsRequest,
    version: Option<&ModelKey>,
) -> Result<BTreeSet<NodeId>, Status> {
    let is_eligible = |id: &NodeId| version.is_none_or(|key| state.is_eligible(*id, key));
    let mut nodes: BTreeSet<NodeId> = request.nodes.iter().copied().map(NodeId).collect();
    if nodes.is_empty() {
        nodes.extend(state.nodes().keys().copied().filter(|id| !state.is_node_lost(*id)).filter(is_eligible));
    }

    let problem = if let Some(id) = nodes.iter().find(|id| !state.nodes().contains_key(id)) {
        format!("there is no {id}: `helixflow status` lists the nodes")
    } else if let Some(id) = nodes.iter().find(|id| !is_eligible(id)) {
        format!(
            "{id} is lost, or lacks the region, the labels or the engine of the model: choose another node"
        )
    } else if nodes.is_empty() && version.is_some() {
        "no live node could run the model: `helixflow status` lists the nodes".to_owned()
    } else if nodes.len() > MAX_NODES {
        format!("one call reaches at most {MAX_NODES} nodes: choose some with --node")
    } else {
        return Ok(nodes);
    };
    Err(status(Reason::Refused, problem))
}
