//! Indirect liveness check: asks other coordinators which nodes they hear from, when many nodes are silent here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_model::{CoordinatorId, NodeId, RequestId};
use helixflow_policy::failover::report_targets;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::digest_service_client::DigestServiceClient;
use helixflow_proto::v1::{ListSilenceRequest, NodeSilence};
use tokio::time::timeout;
use tonic::{Request, Status};

use super::peer::OPTIONS;

/// How long the others have for an answer: the judge's round waits for it.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

/// The other coordinators, as witnesses of what nodes report.
pub(crate) struct Others {
    pub(crate) env: Env,
    pub(crate) hello: Hello,
}

impl Others {
    /// Returns for how long each node has been silent: the shortest time that anyone says. `None` if no other coordinator gets their
    /// reports.
    pub(crate) async fn silence(
        &self,
        nodes: &[NodeId],
        state: &ClusterState,
        us: CoordinatorId,
    ) -> Option<BTreeMap<NodeId, Duration>> {
        let regions: BTreeSet<_> =
            nodes.iter().filter_map(|node| Some(&state.nodes().get(node)?.region)).collect();
        let targets = regions.into_iter().flat_map(|region| report_targets(state, region));
        let own = state.coordinators().get(&us).map(|own| own.grpc.as_str());
        let others: BTreeSet<&str> =
            targets.map(|other| other.grpc.as_str()).filter(|address| Some(*address) != own).collect();
        if others.is_empty() {
            return None;
        }

        let asked = others.into_iter().map(|address| timeout(ANSWER_TIMEOUT, self.ask(address, nodes)));
        let answers = join_all(asked).await;
        let mut shortest: BTreeMap<NodeId, Duration> = BTreeMap::new();
        for NodeSilence { node, silent_ms } in answers.into_iter().flatten().flatten().flatten() {
            let silence = Duration::from_millis(silent_ms);
            let known = shortest.entry(NodeId(node)).or_insert(silence);
            *known = silence.min(*known);
        }

        Some(shortest)
    }

    async fn ask(&self, address: &str, nodes: &[NodeId]) -> Result<Vec<NodeSilence>, Status> {
        let channel = grpc::dial(&self.env.network, address, &OPTIONS)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = DigestServiceClient::new(HelloClient::new(channel, self.hello.clone()));
        let nodes = nodes.iter().map(|node| node.0).collect();
        let mut request = Request::new(ListSilenceRequest { nodes });
        let id = RequestId::from_random(self.env.random.next_u64());
        attach(&CallContext::new(id), request.metadata_mut());
        Ok(client.list_silence(request).await?.into_inner().nodes)
    }
}
