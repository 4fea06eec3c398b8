//! Asks the nodes which of their engines talk to other machines. Only a node knows whether its engines pull, and whether its firewall works.

use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_model::NodeId;
use helixflow_policy::state::{ClusterState, Node};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::engine_network_service_client::EngineNetworkServiceClient;
use helixflow_proto::v1::{Finding, ListNetworkedEnginesRequest, NetworkedEngine};
use serde_json::json;
use tokio::time::timeout;
use tonic::Request;

use super::{Stores, documents, problem};
use crate::models::node_channel;

const NODES_AT_ONCE: usize = 64;
const NODE_TIMEOUT: Duration = Duration::from_secs(10);

impl Stores {
    /// Asks each node with attached engines. A lost one counts while it has replicas, since its engines may outlive it.
    pub(super) async fn describe_engine_networks(
        &self,
        state: &ClusterState,
        context: &CallContext,
    ) -> Vec<Finding> {
        let may_run_engines = |id: NodeId, node: &Node| {
            let has_replicas = || state.replicas().values().any(|replica| replica.runs_on(id));
            !node.inventory.engines.is_empty() && (!state.is_lost(node) || has_replicas())
        };

        let nodes = state.nodes().iter().filter(|(id, node)| may_run_engines(**id, node));
        let visits: Vec<_> =
            nodes.map(|(id, node)| self.describe_engine_network(*id, node, context)).collect();
        stream::iter(visits).buffered(NODES_AT_ONCE).concat().await
    }

    async fn describe_engine_network(&self, id: NodeId, node: &Node, context: &CallContext) -> Vec<Finding> {
        let place = format!("{id}: engines");
        let Ok(Some(engines)) = timeout(NODE_TIMEOUT, self.list_networked_engines(node, context)).await
        else {
            return vec![problem(place, "the node does not answer: start or remove it")];
        };

        let describe = |NetworkedEngine { model, purpose, is_behind_firewall }| json!({ "node": id.to_string(), "model": model, "purpose": purpose, "behind_firewall": is_behind_firewall });
        documents(&place, "networked_engines", engines.into_iter().map(describe))
    }

    async fn list_networked_engines(
        &self,
        node: &Node,
        context: &CallContext,
    ) -> Option<Vec<NetworkedEngine>> {
        let channel = node_channel(&self.env.network, &Hello::new(self.config.cluster.clone()), node)?;
        let mut request = Request::new(ListNetworkedEnginesRequest {});
        attach(context, request.metadata_mut());

        Some(
            EngineNetworkServiceClient::new(channel)
                .list_networked_engines(request)
                .await
                .ok()?
                .into_inner()
                .engines,
        )
    }
}
