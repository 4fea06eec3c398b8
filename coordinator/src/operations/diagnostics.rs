//! Relays an admin's diagnostic calls to a node, and describes this coordinator.

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Network;
use helixflow_model::{NodeId, ReplicaId};
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::node_diagnostics_service_client::NodeDiagnosticsServiceClient;
use helixflow_proto::v1::{
    DescribeProcessRequest, GpuRecordingPage, KillEngineRequest, KillEngineResponse, ProcessDescription,
    ReadGpuRecordingRequest, RecheckGpusRequest, RecheckGpusResponse,
};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::models::node_channel;

/// The time limit for a node's answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves `DescribeProcess`, `KillEngine`, `RecheckGpus` and `ReadGpuRecording`.
pub(crate) struct DiagnosticsRelay {
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) hello: Hello,
    /// This coordinator's, without secrets.
    pub(crate) configuration: String,
}

impl DiagnosticsRelay {
    pub(super) async fn describe(
        &self,
        request: Request<DescribeProcessRequest>,
    ) -> Result<Response<ProcessDescription>, Status> {
        let Some(node) = request.get_ref().node.map(NodeId) else {
            let versions = [("helixflow".to_owned(), env!("CARGO_PKG_VERSION").to_owned())].into();
            return Ok(Response::new(ProcessDescription {
                versions,
                configuration: self.configuration.clone(),
            }));
        };

        let mut client = self.client_of(node)?;
        answer_of(node, client.describe(relayed(&request)?)).await
    }

    pub(super) async fn kill_engine(
        &self,
        request: Request<KillEngineRequest>,
    ) -> Result<Response<KillEngineResponse>, Status> {
        let state = Arc::clone(&self.state.borrow());
        let replica = ReplicaId(request.get_ref().replica);
        let node = state
            .replicas()
            .get(&replica)
            .and_then(|placed| placed.head())
            .ok_or_else(|| unknown(replica))?;
        let mut client = self.client_of(node)?;
        answer_of(node, client.kill_engine(relayed(&request)?)).await
    }

    pub(super) async fn recheck_gpus(
        &self,
        request: Request<RecheckGpusRequest>,
    ) -> Result<Response<RecheckGpusResponse>, Status> {
        let node = NodeId(request.get_ref().node);
        let mut client = self.client_of(node)?;
        answer_of(node, client.recheck_gpus(relayed(&request)?)).await
    }

    pub(super) async fn read_gpu_recording(
        &self,
        request: Request<ReadGpuRecordingRequest>,
    ) -> Result<Response<GpuRecordingPage>, Status> {
        let node = NodeId(request.get_ref().node);
        let mut client = self.client_of(node)?;
        answer_of(node, client.read_gpu_recording(relayed(&request)?)).await
    }

    fn client_of(&self, id: NodeId) -> Result<NodeDiagnosticsServiceClient<HelloClient<Channel>>, Status> {
        let state = self.state.borrow();
        let channel = state.nodes().get(&id).and_then(|node| node_channel(&self.network, &self.hello, node));
        channel.map(NodeDiagnosticsServiceClient::new).ok_or_else(|| unknown(id))
    }
}

fn unknown(name: impl std::fmt::Display) -> Status {
    status(
        Reason::Refused,
        format!("there is no {name}: `helixflow status` lists the nodes and their replicas"),
    )
}

fn relayed<T: Clone>(request: &Request<T>) -> Result<Request<T>, Status> {
    let mut relayed = Request::new(request.get_ref().clone());
    attach(CallContext::of(request)?, relayed.metadata_mut());
    Ok(relayed)
}

/// Turns a node's failure into a refusal, which the client does not repeat at other coordinators.
async fn answer_of<T>(
    node: NodeId,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    let problem = match timeout(NODE_TIMEOUT, call).await {
        Ok(Ok(answer)) => return Ok(Response::new(answer.into_inner())),
        Ok(Err(error)) if Reason::of(&error).is_some() => error.message().to_owned(),
        _ => format!("{node} does not answer: `helixflow status` shows its health"),
    };
    Err(status(Reason::Refused, problem))
}
