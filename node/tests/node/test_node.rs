//! A test fixture: a running node with a fake coordinator and a model file, and a gateway's client.

use std::path::PathBuf;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_env::net::{GrpcPort, HttpPort};
use helixflow_model::{Bytes, ShardPhase};
use helixflow_node::{NodeConfig, NodeError, SimulatedConfig};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::shard_service_client::ShardServiceClient;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::coordinator::{ADDRESS, Coordinator, cluster};
use crate::model;

pub(crate) const GRPC: &str = "127.0.0.1:7400";
pub(crate) const HTTP: &str = "127.0.0.1:7500";
pub(crate) const FENCE: v1::Fence = v1::Fence { replica: 4, generation: 2 };
/// Makes a hanging test fail.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running node with its fake coordinator.
pub(crate) struct TestNode {
    pub(crate) env: Env,
    pub(crate) coordinator: Coordinator,
    pub(crate) config: NodeConfig,
    shutdown: Option<oneshot::Sender<()>>,
    node: JoinHandle<Result<(), NodeError>>,
    _folder: tempfile::TempDir,
}

/// The messages of a response stream.
#[derive(Debug, Default)]
pub(crate) struct GeneratedResponse {
    pub(crate) start: v1::StreamStart,
    pub(crate) chunks: Vec<v1::TokenChunk>,
    pub(crate) ends: Vec<v1::ChoiceEnd>,
    pub(crate) usage: v1::Usage,
}

impl TestNode {
    /// Starts a node and waits until it serves the model.
    pub(crate) async fn ready() -> Self {
        let node = Self::start(model::gguf_file(), model::LAYERS).await;
        node.coordinator.wait_for_phase(ShardPhase::Ready).await;
        node
    }

    /// Starts a node whose desired state is a shard with the first layers of the model.
    pub(crate) async fn start(file: Vec<u8>, layers: u32) -> Self {
        Self::start_in(Env::simulated(1), file, |assignment| assignment.end_layer = layers).await
    }

    /// Starts a node in an environment where other nodes may run. Its desired state is a shard with the whole model, as changed.
    pub(crate) async fn start_in(env: Env, file: Vec<u8>, change: impl FnOnce(&mut v1::Assignment)) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("model.gguf");
        write(&path, &file);

        let desired_state = desired_state(&path, &file, change);
        let coordinator = Coordinator::start(&env, desired_state).await;
        let config = config(folder.path().join("weights"));
        let (shutdown, requested) = oneshot::channel();
        let until_shutdown = Box::pin(async { drop(requested.await) });
        let node =
            tokio::spawn(helixflow_node::run(config.clone(), env.clone(), None, metrics(), until_shutdown));
        Self { env, coordinator, config, shutdown: Some(shutdown), node, _folder: folder }
    }

    /// Returns a gateway's client that belongs to the given cluster.
    pub(crate) fn client_of(&self, hello: Hello) -> ShardServiceClient<HelloClient<Channel>> {
        let channel = grpc::dial(&self.env.network, GRPC, &ChannelOptions::default()).expect("an address");
        ShardServiceClient::new(HelloClient::new(channel, hello))
    }

    pub(crate) fn client(&self) -> ShardServiceClient<HelloClient<Channel>> {
        self.client_of(Hello::new(cluster()))
    }

    pub(crate) async fn open(
        &self,
        request: v1::ShardGenerateRequest,
    ) -> Result<Streaming<v1::GenerateResponse>, Status> {
        let response = self.client().generate(request).await;
        Ok(response?.into_inner())
    }

    /// Sends a request and returns the whole response.
    pub(crate) async fn generate(
        &self,
        request: v1::ShardGenerateRequest,
    ) -> Result<GeneratedResponse, Status> {
        let stream = self.open(request).await?;
        tokio::time::timeout(TIMEOUT, read(stream)).await.expect("a stream that ends")
    }

    /// Shuts the node down and waits until it has stopped.
    pub(crate) async fn shut_down(mut self) -> Result<(), NodeError> {
        drop(self.shutdown.take());
        let ended = tokio::time::timeout(TIMEOUT, self.node).await;
        ended.expect("a node that stops").expect("a node that does not panic")
    }
}

#[expect(clippy::disallowed_methods, reason = "the engine maps a real file")]
pub(crate) fn write(path: &std::path::Path, bytes: &[u8]) {
    std::fs::write(path, bytes).expect("a file");
}

pub(crate) fn metrics() -> PrometheusHandle {
    PrometheusBuilder::new().build_recorder().handle()
}

fn config(weights_dir: PathBuf) -> NodeConfig {
    NodeConfig {
        power_limit_watts: None,
        read_only_gpus: false,
        sleep_memory: Default::default(),
        host_memory: None,
        kv_cache_dir: None,
        kv_pull_network: None,
        kv_cache_max_age_s: 60,
        sleep_timeout_s: Default::default(),
        weights_reserve_percent: Default::default(),
        allowed_images: None,
        engine_user: None,
        engine_firewall: false,
        require_gpus: None,
        network_interface: None,
        hf_token_file: None,
        queue_length: None,
        drain_timeout_s: 10,
        orphan_timeout_s: 0,
        owner: None,
        labels: Default::default(),
        processor: Default::default(),
        zone: None,
        machine_name: None,
        cluster: cluster(),
        region: helixflow_model::Region::new("eu-1").expect("a valid name"),
        coordinators: vec![ADDRESS.to_owned()],
        data_dir: PathBuf::from("/node"),
        weights_dir: Some(weights_dir),
        weights_limit: None,
        threads: Some(1),
        speculation: None,
        memory: Some(Bytes(1 << 30)),
        kv_memory: Some(Bytes(1 << 25)),
        grpc: GrpcPort { listen: GRPC.parse().expect("an address"), advertise: None },
        http: HttpPort { listen: HTTP.parse().expect("an address") },
        tls: None,
        otlp_endpoint: None,
        sentry: None,
        consul: None,
        masked_text: String::new(),
        engines: Vec::new(),
        simulated: SimulatedConfig::default(),
    }
}

fn desired_state(
    path: &std::path::Path,
    file: &[u8],
    change: impl FnOnce(&mut v1::Assignment),
) -> v1::NodePart {
    let source = v1::model_source::Source::Path(path.to_string_lossy().into_owned());
    let model = v1::ModelSpec {
        id: "m".to_owned(),
        version: "1".to_owned(),
        architecture: "llama".to_owned(),
        layers: model::LAYERS,
        context: model::CONTEXT,
        memory_bytes: 1 << 26,
        sha256: hex::encode(Sha256::digest(file)),
        size_bytes: file.len() as u64,
        sources: vec![v1::ModelSource { source: Some(source) }],
        replicas: 1,
        ..Default::default()
    };

    let mut assignment = v1::Assignment {
        fence: Some(FENCE),
        epoch: 3,
        model: Some(model),
        first_layer: 0,
        end_layer: model::LAYERS,
        peers: Vec::new(),
        peer_uuids: Vec::new(),
        group: None,
        chunks: Vec::new(),
        holders: Vec::new(),
        regions: Vec::new(),
        gpus: Vec::new(),
        gpu_share_permille: 0,
        details: None,
    };
    change(&mut assignment);
    v1::NodePart { epoch: 3, incarnation: 1, assignments: vec![assignment], ..v1::NodePart::default() }
}

/// Returns a request for exactly `max_tokens` tokens.
pub(crate) fn request(prompt: &str, max_tokens: u32) -> v1::ShardGenerateRequest {
    v1::ShardGenerateRequest {
        fence: Some(FENCE),
        stream_id: "s-1".to_owned(),
        prompt: Some(Prompt::Text(prompt.to_owned())),
        sampling: Some(v1::Sampling {
            max_tokens: Some(max_tokens),
            ignore_eos: true,
            temperature: Some(1.0),
            ..Default::default()
        }),
        seed: 11,
        ..Default::default()
    }
}

/// Reads a stream to its end.
pub(crate) async fn read(mut stream: Streaming<v1::GenerateResponse>) -> Result<GeneratedResponse, Status> {
    let mut response = GeneratedResponse::default();
    while let Some(message) = stream.message().await? {
        match message.event.expect("a message with an event") {
            Event::Start(start) => response.start = start,
            Event::Chunk(chunk) => response.chunks.push(chunk),
            Event::ChoiceEnd(end) => response.ends.push(end),
            Event::End(end) => response.usage = end.usage.expect("an end with usage"),
        }
    }

    Ok(response)
}

impl GeneratedResponse {
    /// Returns the tokens of one choice.
    pub(crate) fn tokens(&self, choice: u32) -> Vec<u32> {
        let chunks = self.chunks.iter().filter(|chunk| chunk.choice == choice);
        chunks.flat_map(|chunk| chunk.token_ids.iter().copied()).collect()
    }

    /// Returns the text of one choice.
    pub(crate) fn text(&self, choice: u32) -> String {
        self.chunks.iter().filter(|chunk| chunk.choice == choice).map(|chunk| chunk.text.as_str()).collect()
    }
}
