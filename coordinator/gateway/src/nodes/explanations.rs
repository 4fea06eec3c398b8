//! Asks the other coordinators how they have routed a request. A client knows only the one address that it calls.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use helixflow_env::Env;
use helixflow_model::CoordinatorId;
use helixflow_policy::state::{ClusterState, Coordinator};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::explanation_service_client::ExplanationServiceClient;
use helixflow_proto::v1::{ExplainResponse, FindExplanationRequest};
use tokio::time::timeout;
use tonic::Request;

use super::coordinators::CoordinatorChannels;

/// How long the other coordinators may take, so that a dead one does not outlast the client's own limit.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// No request has a longer id, so a longer text is not passed on.
const MAX_ID_BYTES: usize = 256;

/// The explanations of the other coordinators.
pub(crate) struct PeerExplanations {
    own: CoordinatorId,
    env: Env,
    hello: Hello,
    channels: CoordinatorChannels,
}

impl PeerExplanations {
    pub(crate) fn new(own: CoordinatorId, env: Env, hello: Hello) -> Self {
        Self { own, env, hello, channels: CoordinatorChannels::default() }
    }

    /// Returns the first explanation that another coordinator has for a request of the caller's tenant.
    pub(crate) async fn find(
        &self,
        state: &ClusterState,
        request_id: &str,
        caller: &CallContext,
    ) -> Option<ExplainResponse> {
        if request_id.len() > MAX_ID_BYTES {
            return None;
        }

        let mut calls = FuturesUnordered::new();
        for (id, coordinator) in state.coordinators() {
            if *id != self.own {
                calls.push(self.ask(*id, coordinator, request_id, caller));
            }
        }

        let first = async {
            while let Some(answer) = calls.next().await {
                if answer.is_some() {
                    return answer;
                }
            }
            None
        };
        timeout(CALL_TIMEOUT, first).await.ok().flatten()
    }

    async fn ask(
        &self,
        id: CoordinatorId,
        coordinator: &Coordinator,
        request_id: &str,
        caller: &CallContext,
    ) -> Option<ExplainResponse> {
        let channel = HelloClient::new(self.channels.get(&self.env, id, coordinator)?, self.hello.clone());

        let message =
            FindExplanationRequest { tenant: caller.tenant.to_string(), request_id: request_id.to_owned() };
        let mut request = Request::new(message);
        attach(&CallContext::new(caller.request_id.clone()), request.metadata_mut());

        Some(ExplanationServiceClient::new(channel).find_explanation(request).await.ok()?.into_inner())
    }
}
