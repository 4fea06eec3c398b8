//! gRPC channels to nodes: direct within the region, and through the remote region's gateways otherwise. If that way fails, a call takes
//! a detour through another gateway of this region.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use helixflow_env::Network;
use helixflow_env::net::check_address;
use helixflow_env::net::grpc::ExpectedServer;
use helixflow_model::{CoordinatorId, Identity, NodeId, Region};
use helixflow_policy::state::{ClusterState, NodeUuid};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::Reason;
use helixflow_proto::hello::{Handshake, Hello};
use helixflow_proto::v1::{
    GenerateResponse, ShardEmbedRequest, ShardEmbedResponse, ShardGenerateRequest, ShardTokenizeRequest,
    ShardTranscribeRequest, ShardTranscribeResponse, TokenizeResponse, UpdateHandoverRequest,
    UpdateHandoverResponse,
};
use http::header::{CONTENT_TYPE, TE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use prost::Message;
use tokio::time::Instant;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::{Code, Status};

use super::replies::{FRAME_HEADER, Replies};
use super::upstream::{ReplyBody, Upstream};
use crate::request::limits::MAX_MESSAGE;

/// Tells another gateway which node a call is for.
pub(crate) const NODE: HeaderName = HeaderName::from_static("helixflow-node");
/// Tells it that the caller is of its own region, so that it may call a node of any region.
pub(crate) const DETOUR: HeaderName = HeaderName::from_static("helixflow-detour");
/// Room for the headers of a call.
const HEADERS: usize = 12;

/// The request of a method of `ShardService`.
pub(crate) trait NodeRequest: Message {
    const PATH: &'static str;
    type Reply: Message + Default + 'static;
}

impl NodeRequest for ShardGenerateRequest {
    const PATH: &'static str = "/helixflow.v1.ShardService/Generate";
    type Reply = GenerateResponse;
}

impl NodeRequest for ShardTokenizeRequest {
    const PATH: &'static str = "/helixflow.v1.ShardService/Tokenize";
    type Reply = TokenizeResponse;
}

impl NodeRequest for ShardEmbedRequest {
    const PATH: &'static str = "/helixflow.v1.ShardService/Embed";
    type Reply = ShardEmbedResponse;
}

impl NodeRequest for ShardTranscribeRequest {
    const PATH: &'static str = "/helixflow.v1.ShardService/Transcribe";
    type Reply = ShardTranscribeResponse;
}

impl NodeRequest for UpdateHandoverRequest {
    const PATH: &'static str = "/helixflow.v1.ShardService/UpdateHandover";
    type Reply = UpdateHandoverResponse;
}

/// The other gateways, by their region.
pub(crate) type RegionGateways = BTreeMap<Region, Arc<[Upstream]>>;

/// Makes the upstreams of a gateway.
#[derive(Debug)]
pub(crate) struct Channels {
    network: Arc<dyn Network>,
    pub(crate) handshake: Arc<Handshake>,
    coordinator: CoordinatorId,
    pub(crate) region: Region,
}

impl Channels {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        hello: Hello,
        coordinator: CoordinatorId,
        region: Region,
    ) -> Self {
        Self { network, handshake: Handshake::new(hello), coordinator, region }
    }

    /// Returns the node with this uuid at `host:port`; `None` when the address is invalid.
    pub(crate) fn node(&self, node: NodeUuid, region: &Region, address: &str) -> Option<Upstream> {
        self.upstream(address, ExpectedServer::node(node, region))
    }

    /// Returns the other coordinators.
    pub(crate) fn gateways(&self, state: &ClusterState) -> RegionGateways {
        let mut regions: BTreeMap<Region, Vec<Upstream>> = BTreeMap::new();
        for (id, other) in state.coordinators().iter().filter(|(id, _)| **id != self.coordinator) {
            let server = ExpectedServer::Holder(Identity::coordinator(*id, other.region.clone()));
            regions.entry(other.region.clone()).or_default().extend(self.upstream(&other.grpc, server));
        }
        regions.into_iter().map(|(region, gateways)| (region, gateways.into())).collect()
    }

    fn upstream(&self, address: &str, server: ExpectedServer) -> Option<Upstream> {
        let authority = check_address(address).ok().and_then(|_| address.parse().ok());
        if authority.is_none() {
            tracing::warn!(address, "member has an invalid address; correct its grpc.advertise");
        }
        Some(Upstream::new(Arc::clone(&self.network), authority?, server))
    }
}

/// The ways from one thread of the gateway to a node, which must belong to the same cluster.
pub(crate) struct NodeChannel {
    pub(crate) id: NodeId,
    pub(crate) node: Arc<Upstream>,
    /// Those of its region, unless that is this gateway's.
    pub(crate) gateways: Option<Arc<[Upstream]>>,
    /// The other gateways of this region.
    pub(crate) peers: Option<Arc<[Upstream]>>,
    pub(crate) handshake: Arc<Handshake>,
    pub(crate) thread: usize,
}

impl NodeChannel {
    /// Calls the node with a request in two parts, that for all replicas and that for this one: protobuf merges the fields of messages that
    /// follow each other.
    pub(crate) async fn call<M: NodeRequest>(
        &self,
        parts: [&M; 2],
        context: &CallContext,
    ) -> Result<Replies<M::Reply>, Status> {
        let path = PathAndQuery::from_static(M::PATH);
        let body = encode(parts)?;
        let reply = self.send(&path, &body, context).await.map_err(unreachable)?;

        let (head, body) = reply.into_parts();
        self.handshake.check(&head.headers, "server")?;
        if let Some(refusal) = Status::from_header_map(&head.headers) {
            return Err(refusal);
        }

        Ok(Replies::new(body))
    }

    /// Sends a call by the first way that works.
    async fn send(
        &self,
        path: &PathAndQuery,
        body: &Bytes,
        context: &CallContext,
    ) -> io::Result<Response<ReplyBody>> {
        // The other ways are boxed, because the future of every request would have room for them.
        if let Some(gateways) = &self.gateways
            && let Some(reply) = Box::pin(self.call_through(gateways, false, path, body, context)).await
        {
            return Ok(reply);
        }

        // A link that has just failed would cost each request a timeout.
        let is_avoided = self.node.breaker().is_open();
        if is_avoided && let Some(reply) = Box::pin(self.take_detour(path, body, context)).await {
            return Ok(reply);
        }

        let direct = self.node.post(self.thread, path.clone(), self.headers(context), body.clone()).await;
        match direct {
            Err(error) if !is_avoided => Box::pin(self.take_detour(path, body, context)).await.ok_or(error),
            direct => direct.inspect(|_| self.node.detours().record_direct_call()),
        }
    }

    async fn take_detour(
        &self,
        path: &PathAndQuery,
        body: &Bytes,
        context: &CallContext,
    ) -> Option<Response<ReplyBody>> {
        let reply = self.call_through(self.peers.as_ref()?, true, path, body, context).await?;
        self.node.detours().record_detour();
        Some(reply)
    }

    /// Returns the reply through the first gateway that passes the call on.
    async fn call_through(
        &self,
        gateways: &[Upstream],
        is_detour: bool,
        path: &PathAndQuery,
        body: &Bytes,
        context: &CallContext,
    ) -> Option<Response<ReplyBody>> {
        let (last, first) = gateways.split_at((self.id.0 as usize).checked_rem(gateways.len())?);
        for gateway in first.iter().chain(last) {
            if gateway.breaker().is_open() {
                continue;
            }

            let mut headers = self.headers(context);
            headers.insert(NODE, self.id.0.into());
            if is_detour {
                headers.insert(DETOUR, HeaderValue::from_static("true"));
            }

            let pending_call = gateway.breaker().begin_call();
            let began = Instant::now();
            let reply = gateway.post(self.thread, path.clone(), headers, body.clone()).await;
            pending_call.end(reply.is_ok(), began.elapsed());
            let Ok(reply) = reply else { continue };

            // A gateway that cannot forward to the node, or cannot reach it, answers so. The next one may.
            let is_unreached = |status: Status| match status.code() {
                Code::Unimplemented => true,
                Code::Unavailable => Reason::of(&status).is_none(),
                _ => false,
            };
            if !Status::from_header_map(reply.headers()).is_some_and(is_unreached) {
                return Some(reply);
            }
        }

        None
    }

    fn headers(&self, context: &CallContext) -> HeaderMap {
        let mut metadata = MetadataMap::with_capacity(HEADERS);
        attach(context, &mut metadata);
        let mut headers = metadata.into_headers();
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        self.handshake.write(&mut headers);
        headers
    }
}

fn encode(parts: [&impl Message; 2]) -> Result<Bytes, Status> {
    let length: usize = parts.iter().map(|part| part.encoded_len()).sum();
    if length > MAX_MESSAGE {
        return Err(Status::out_of_range("the request is too large for a node"));
    }

    let mut frame = Vec::with_capacity(FRAME_HEADER + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    for part in parts {
        part.encode(&mut frame).map_err(|error| Status::internal(error.to_string()))?;
    }

    Ok(frame.into())
}

/// Returns the status of a call whose connection has failed. It has no reason, since only a node gives one.
pub(crate) fn unreachable(error: io::Error) -> Status {
    let mut status = Status::unavailable(error.to_string());
    status.set_source(Arc::new(error));
    status
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use helixflow_env::Env;
    use helixflow_env::certificates::{CertificateAuthority, Subject};
    use helixflow_env::net::{Tls, TlsConfig, grpc};
    use helixflow_model::{ClusterId, RequestId};

    use super::*;

    #[tokio::test]
    async fn a_request_goes_only_to_the_node_that_it_is_meant_for() -> Result<(), Box<dyn std::error::Error>>
    {
        let env = Env::simulated(1);
        let cluster = ClusterId::new("a")?;
        let life = Duration::from_secs(3600);
        let now = helixflow_env::Env::real().wall_clock.now_unix_ms();
        let files = CertificateAuthority::create(&cluster, now)?;
        let certified = |node: NodeUuid| {
            let identity = Identity::node(node, Region::new("eu-1")?);
            let subject = Subject { cluster: &cluster, identity: &identity, hosts: &[], issued_at: 1, life };
            let own = CertificateAuthority::open(&files)?.issue_with_key(&subject, now, 1)?;
            let text = format!("{own}{}", files.certificate);
            env.disk.write_durably("/certificate.pem".as_ref(), text.as_bytes())?;

            let tls = Tls::open(TlsConfig::new("/certificate.pem".into()), Arc::clone(&env.disk))?;
            Ok::<_, Box<dyn std::error::Error>>(env.clone().with_tls(tls))
        };
        let node = certified(NodeUuid(1))?;
        let listener = node.network.bind(([127, 0, 0, 1], 0).into()).await?;
        let address = listener.local_addr().to_string();
        let server = grpc::server().add_routes(tonic::service::Routes::default());
        tokio::spawn(server.serve_with_incoming(grpc::incoming(listener)));

        let gateway = Channels::new(
            certified(NodeUuid(3))?.network,
            Hello::new(cluster.clone()),
            CoordinatorId(1),
            Region::new("eu-1")?,
        );
        let request = ShardGenerateRequest::default();
        let context = CallContext::new(RequestId::new("r")?);
        // This server has no methods, so an answer of its own is an error too.
        for (expected, code) in [(NodeUuid(1), Code::FailedPrecondition), (NodeUuid(2), Code::Unavailable)] {
            let node = Arc::new(gateway.node(expected, &gateway.region, &address).ok_or("an address")?);
            let handshake = Arc::clone(&gateway.handshake);
            let channel =
                NodeChannel { id: NodeId(1), node, gateways: None, peers: None, handshake, thread: 0 };
            let answer = channel.call([&request; 2], &context).await;
            assert_eq!(answer.map(drop).map_err(|status| status.code()), Err(code));
        }
        Ok(())
    }
}
