//! The other coordinators as witnesses: asks them about the nodes that are silent here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_model::{CoordinatorId, NodeId, Region, RequestId};
use helixflow_policy::failover::report_targets;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::digest_service_client::DigestServiceClient;
use helixflow_proto::v1::{ListSilenceRequest, NodeReport, NodeSilence};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Request;
use tonic::transport::Channel;

use super::MAX_DIGEST_BYTES;
use super::peer::OPTIONS;

/// How long the others have for an answer: the judge's round waits for it.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

/// The other coordinators, as witnesses of what nodes report. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Others {
    pub(crate) env: Env,
    hello: Hello,
    /// By address.
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
}

impl Others {
    pub(crate) fn new(env: Env, hello: Hello) -> Self {
        Self { env, hello, channels: Arc::default() }
    }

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

        let question = question(nodes, None);
        let answers = join_all(others.into_iter().map(|address| self.ask(address, question.clone()))).await;

        let mut shortest: BTreeMap<NodeId, Duration> = BTreeMap::new();
        for NodeSilence { node, silent_ms, .. } in answers.into_iter().flatten().flatten() {
            let silence = Duration::from_millis(silent_ms);
            let known = shortest.entry(NodeId(node)).or_insert(silence);
            *known = silence.min(*known);
        }

        Some(shortest)
    }

    /// Returns the recent reports that one coordinator has of these nodes, for a coordinator in `region`.
    pub(super) async fn reports(&self, address: &str, nodes: &[NodeId], region: &Region) -> Vec<NodeReport> {
        let answer = self.ask(address, question(nodes, Some(region))).await;
        answer.into_iter().flatten().filter_map(|node| node.report).collect()
    }

    /// Closes the connections to the coordinators that have left or moved.
    pub(super) fn forget_former(&self, state: &ClusterState) {
        let is_member = |address: &str| state.coordinators().values().any(|other| other.grpc == address);
        self.channels.lock().retain(|address, _| is_member(address));
    }

    /// Returns `None` if the coordinator does not answer in time.
    async fn ask(&self, address: &str, question: ListSilenceRequest) -> Option<Vec<NodeSilence>> {
        let channel = HelloClient::new(self.channel(address)?, self.hello.clone());
        let mut client = DigestServiceClient::new(channel).max_decoding_message_size(MAX_DIGEST_BYTES);

        let mut request = Request::new(question);
        let id = RequestId::from_random(self.env.random.next_u64());
        attach(&CallContext::new(id), request.metadata_mut());

        let answer = timeout(ANSWER_TIMEOUT, client.list_silence(request)).await;
        Some(answer.ok()?.ok()?.into_inner().nodes)
    }

    fn channel(&self, address: &str) -> Option<Channel> {
        let mut channels = self.channels.lock();
        if !channels.contains_key(address) {
            channels.insert(address.to_owned(), grpc::dial(&self.env.network, address, &OPTIONS).ok()?);
        }

        channels.get(address).cloned()
    }
}

fn question(nodes: &[NodeId], reports_for: Option<&Region>) -> ListSilenceRequest {
    ListSilenceRequest {
        nodes: nodes.iter().map(|node| node.0).collect(),
        reports_for_region: reports_for.map(ToString::to_string),
    }
}
