//! A mock node without an engine: it joins the cluster, reports a ready replica, and answers immediately or at a fixed pace.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_model::ClusterId;
use helixflow_proto::hello::{Hello, HelloClient, HelloLayer};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_service_server::{ShardService, ShardServiceServer};
use helixflow_proto::v1::telemetry_service_client::TelemetryServiceClient;
use helixflow_proto::v1::{
    AddModelRequest, ChoiceEnd, Fence, GenerateResponse, JoinNodeRequest, ModelSpec, NodeReport,
    ReplicaPhase, ReplicaReport, ShardEmbedRequest, ShardEmbedResponse, ShardGenerateRequest,
    ShardTokenizeRequest, ShardTranscribeRequest, ShardTranscribeResponse, StatusRequest, StreamEnd,
    StreamStart, TokenChunk, TokenizeResponse, Usage,
};
use tokio::time::{Instant, interval, interval_at, sleep};
use tokio_stream::wrappers::IntervalStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::proxies::Gateway;

pub(crate) const MODEL: &str = "simulated";
/// Only this node is in the region, and only its model may run there.
const REGION: &str = "bench";
/// The tokens of a stream, and the time between two of them: a fast model.
pub(crate) const TOKENS: u32 = 100;
const PACE: Duration = Duration::from_millis(10);
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(60);

static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Microseconds since the start of this process, which a token carries as its text.
pub(crate) fn now_micros() -> u64 {
    u64::try_from(ORIGIN.get_or_init(Instant::now).elapsed().as_micros()).unwrap_or(u64::MAX)
}

/// Returns when the second token of a new stream is due. Streams take the milliseconds of a pace in turn, so that every proxy gets its tokens
/// in the same bursts. Counted from each request, a proxy that starts streams faster would get larger ones, in which tokens wait for longer.
fn second_token() -> Instant {
    static STREAMS: AtomicU64 = AtomicU64::new(0);
    let pace = PACE.as_millis() as u64;
    let origin = *ORIGIN.get_or_init(Instant::now);
    let now = now_micros() / 1000;
    origin + Duration::from_millis(now.next_multiple_of(pace) + STREAMS.fetch_add(1, Relaxed) % pace)
}

/// A running node.
pub(crate) struct Node {
    address: String,
    fence: Fence,
}

impl Node {
    /// Starts it and waits until the gateway may call its replica.
    pub(crate) async fn start(gateway: &Gateway) -> Result<Self> {
        let env = Env::real();
        let hello = Hello::new(ClusterId::new(gateway.cluster())?);
        let port = env.network.bind("127.0.0.1:0".parse()?).await?;
        let address = port.local_addr().to_string();
        let service = ShardServiceServer::new(Service);
        let server = Server::builder().layer(HelloLayer::new(hello.clone())).add_service(service);
        tokio::spawn(server.serve_with_incoming(grpc::incoming(port)));

        let channel = grpc::dial(&env.network, gateway.address(), &ChannelOptions::default())?;
        let mut cluster = ClusterServiceClient::new(channel.clone());
        let join = JoinNodeRequest {
            history: None,
            uuid: "b".repeat(32),
            region: REGION.to_owned(),
            advertise: address.clone(),
            memory_bytes: 1 << 30,
            boards: Vec::new(),
            inventory: Some(Default::default()),
            started_unix_ms: 0,
        };
        let id = cluster.join_node(join).await?.into_inner().node;
        let model = ModelSpec {
            id: MODEL.to_owned(),
            version: "1".to_owned(),
            architecture: "llama".to_owned(),
            layers: 4,
            context: 4096,
            memory_bytes: 1 << 20,
            sha256: "0".repeat(64),
            size_bytes: 1 << 20,
            replicas: 1,
            ..Default::default()
        };
        let model =
            AddModelRequest { model: Some(model), regions: vec![REGION.to_owned()], ..Default::default() };
        cluster.add_model(model).await?;
        let report = NodeReport {
            node: id,
            region: REGION.to_owned(),
            advertise: address.clone(),
            process: Some(Default::default()),
            ..Default::default()
        };
        let client = TelemetryServiceClient::new(HelloClient::new(channel, hello));
        let empty = tokio::spawn(keep_reporting(client.clone(), report.clone()));
        let fence = wait_for_replica(&mut cluster).await?;
        empty.abort();
        let replica = ReplicaReport {
            fence: Some(fence),
            epoch: 1,
            model: MODEL.to_owned(),
            version: "1".to_owned(),
            phase: ReplicaPhase::Ready.into(),
            ..Default::default()
        };
        tokio::spawn(keep_reporting(client, NodeReport { replicas: vec![replica], ..report }));
        sleep(4 * REPORT_INTERVAL).await;
        Ok(Self { address, fence })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn fence(&self) -> Fence {
        self.fence
    }
}

async fn wait_for_replica(cluster: &mut ClusterServiceClient<tonic::transport::Channel>) -> Result<Fence> {
    let began = Instant::now();
    loop {
        let status = cluster.status(StatusRequest::default()).await?.into_inner();
        let mut replicas = status
            .models
            .iter()
            .filter(|served| served.model.as_ref().is_some_and(|model| model.id == MODEL))
            .flat_map(|served| &served.replicas);
        if let Some(replica) = replicas.next() {
            return replica.fence.context("the replica has no fence");
        }

        ensure!(began.elapsed() < TIMEOUT, "the node gets no replica: {:?}", status.shortfalls);
        sleep(REPORT_INTERVAL).await;
    }
}

type Reporter = TelemetryServiceClient<HelloClient<tonic::transport::Channel>>;

async fn keep_reporting(mut client: Reporter, report: NodeReport) -> Result<()> {
    // A later stream replaces an earlier one.
    let mut sequence = 0;
    let reports = IntervalStream::new(interval(REPORT_INTERVAL)).map(move |_| {
        sequence += 1;
        NodeReport { sequence, ..report.clone() }
    });
    let mut acks = client.report(reports).await?.into_inner();
    while acks.message().await?.is_some() {}

    Ok(())
}

struct Service;

#[tonic::async_trait]
impl ShardService for Service {
    type GenerateStream = BoxStream<'static, Result<GenerateResponse, Status>>;
    type EmbedStream = BoxStream<'static, Result<ShardEmbedResponse, Status>>;
    type TranscribeStream = BoxStream<'static, Result<ShardTranscribeResponse, Status>>;

    async fn generate(
        &self,
        request: Request<ShardGenerateRequest>,
    ) -> Result<Response<Self::GenerateStream>, Status> {
        let ShardGenerateRequest { stream_id, seed, sampling, .. } = request.into_inner();
        let count = sampling.and_then(|sampling| sampling.max_tokens).map_or(TOKENS, |most| most.min(TOKENS));
        let start = StreamStart {
            stream_id,
            seed,
            model: MODEL.to_owned(),
            model_version: "1".to_owned(),
            ..Default::default()
        };

        let mut offset = 0;
        let later = IntervalStream::new(interval_at(second_token(), PACE)).map(drop);
        let tokens = stream::iter([()]).chain(later).take(count as usize).enumerate();
        let tokens = tokens.map(move |(index, ())| {
            let text = now_micros().to_string();
            let index = index as u32;
            let text_offset = offset;
            offset += text.len() as u64;

            Event::Chunk(TokenChunk {
                index,
                token_ids: vec![index],
                text,
                text_offset,
                ..Default::default()
            })
        });

        let usage = Usage { generated_tokens: count, ..Default::default() };
        let ends = [Event::ChoiceEnd(ChoiceEnd::default()), Event::End(StreamEnd { usage: Some(usage) })];
        let events = stream::iter([Event::Start(start)]).chain(tokens).chain(stream::iter(ends));
        Ok(Response::new(events.map(|event| Ok(GenerateResponse { event: Some(event) })).boxed()))
    }

    async fn update_handover(
        &self,
        _: Request<helixflow_proto::v1::UpdateHandoverRequest>,
    ) -> Result<Response<helixflow_proto::v1::UpdateHandoverResponse>, Status> {
        Err(Status::unimplemented("its replicas cannot be warmed up"))
    }

    async fn tokenize(
        &self,
        request: Request<ShardTokenizeRequest>,
    ) -> Result<Response<TokenizeResponse>, Status> {
        let ids = request.into_inner().text.bytes().map(u32::from).collect();
        Ok(Response::new(TokenizeResponse {
            ids,
            model: MODEL.to_owned(),
            model_version: "1".to_owned(),
            ..Default::default()
        }))
    }

    async fn transcribe(
        &self,
        _: Request<ShardTranscribeRequest>,
    ) -> Result<Response<Self::TranscribeStream>, Status> {
        Err(Status::unimplemented("the benchmark only generates"))
    }

    async fn embed(&self, _: Request<ShardEmbedRequest>) -> Result<Response<Self::EmbedStream>, Status> {
        Err(Status::unimplemented("the benchmark only generates"))
    }
}
