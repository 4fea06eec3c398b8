//! Tests of weight distribution: a node fetches the chunks with its layers from peers that have them, and otherwise
//! from the model's source.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::stream::{self, BoxStream, StreamExt};
use helixflow_engine::gguf::GgufFile;
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_gguf_reference::GgufWriter;
use helixflow_model::{ShardPhase, WeightChunk};
use helixflow_node::weights::FetchProgress;
use helixflow_proto::hello::{Hello, HelloClient, HelloLayer};
use helixflow_proto::v1::weight_service_client::WeightServiceClient;
use helixflow_proto::v1::weight_service_server::{WeightService, WeightServiceServer};
use helixflow_proto::v1::{
    LocateWeightsRequest, LocateWeightsResponse, ReadWeightsRequest, WeightBytes, WeightFileState,
};
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};

use crate::coordinator::cluster;
use crate::model;
use crate::test_node::{GRPC, TestNode, request, write};

const HOLDER: &str = "127.0.0.1:7401";

/// Another node that has some chunks, by their hashes.
struct Holder(BTreeMap<String, Vec<u8>>);

#[tonic::async_trait]
impl WeightService for Holder {
    type ReadStream = BoxStream<'static, Result<WeightBytes, Status>>;

    async fn locate(
        &self,
        request: Request<LocateWeightsRequest>,
    ) -> Result<Response<LocateWeightsResponse>, Status> {
        let state =
            |hash| if self.0.contains_key(hash) { WeightFileState::Stored } else { WeightFileState::Absent };
        let states = request.get_ref().sha256.iter().map(|hash| state(hash).into()).collect();

        Ok(Response::new(LocateWeightsResponse { states, ..Default::default() }))
    }

    async fn read(&self, request: Request<ReadWeightsRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let chunk = self.0.get(&request.get_ref().sha256).ok_or_else(|| Status::not_found("no such file"))?;
        let data = chunk.clone().into();
        Ok(Response::new(stream::iter([Ok(WeightBytes { data })]).boxed()))
    }
}

async fn start_holder(env: &Env, chunks: BTreeMap<String, Vec<u8>>) {
    let listener = env.network.bind(HOLDER.parse().expect("an address")).await.expect("a free port");
    let service = tonic::transport::Server::builder()
        .layer(HelloLayer::new(Hello::new(cluster())))
        .add_service(WeightServiceServer::new(Holder(chunks)));
    tokio::spawn(service.serve_with_incoming(grpc::incoming(listener)));
}

/// Returns the chunks of the test's model, as `helixflow model add` computes them.
async fn chunks(file: &[u8]) -> Vec<WeightChunk> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("m.gguf");
    write(&path, file);

    let described = helixflow_node::describe(
        &path,
        None,
        &Default::default(),
        &watch::Sender::new(FetchProgress::default()),
    )
    .await;
    described.expect("a model").chunks
}

/// Returns each chunk's bytes by its hash.
fn contents(file: &[u8], chunks: &[WeightChunk]) -> BTreeMap<String, Vec<u8>> {
    let mut rest = file;
    let next = |chunk: &WeightChunk| {
        let (bytes, after) = rest.split_at(usize::try_from(chunk.size.0).expect("a size"));
        rest = after;
        (chunk.sha256.clone(), bytes.to_vec())
    };
    chunks.iter().map(next).collect()
}

fn stored(dir: Option<&Path>) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir.expect("a directory")).expect("the directory is read");
    let names = entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned());
    names.filter_map(|name| name.strip_suffix(".chunk").map(str::to_owned)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_fetches_only_the_chunks_with_its_layers() {
    let file = model::gguf_file();
    let chunks = chunks(&file).await;
    let wire = chunks.iter().cloned().map(Into::into).collect();
    let node = TestNode::start_in(Env::simulated(1), file.clone(), |assignment| {
        assignment.first_layer = 1;
        assignment.chunks = wire;
    })
    .await;
    node.coordinator.wait_for_phase(ShardPhase::Ready).await;
    // Header, embedding, both layers and the last norm.
    let [header, _, _, layer, _] = &chunks[..] else { panic!("{chunks:?}") };
    let expected = [header, layer].map(|chunk| chunk.sha256.clone());
    assert_eq!(stored(node.config.weights_dir.as_deref()), expected.into());

    let channel = grpc::dial(&node.env.network, GRPC, &grpc::ChannelOptions::default()).expect("an address");
    let mut client = WeightServiceClient::new(HelloClient::new(channel, Hello::new(cluster())));
    let mut read = async |sha256: &str, offset| {
        let request = ReadWeightsRequest { sha256: sha256.to_owned(), offset };
        let mut messages = client.read(request).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(message) = messages.message().await? {
            bytes.extend_from_slice(&message.data);
        }

        Ok::<_, Status>(bytes)
    };
    let content = &contents(&file, &chunks)[&layer.sha256];
    assert!(read(&layer.sha256, 100).await.expect("a chunk that the node has") == content[100..]);
    for unknown in ["../accepted.json", &chunks[1].sha256] {
        assert_eq!(read(unknown, 0).await.expect_err(unknown).code(), Code::NotFound);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_gives_the_chunks_of_a_file_that_is_gone() {
    let env = Env::simulated(1);
    let file = model::gguf_file();
    let chunks = chunks(&file).await;
    start_holder(&env, contents(&file, &chunks)).await;

    let node = TestNode::start_in(env, file, |assignment| {
        assignment.chunks = chunks.into_iter().map(Into::into).collect();
        assignment.holders = vec!["127.0.0.1:7402".to_owned(), HOLDER.to_owned()];
        assignment.model.as_mut().expect("a model").sources.clear();
    })
    .await;
    node.coordinator.wait_for_phase(ShardPhase::Ready).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_bytes_of_another_node_are_discarded_and_read_from_the_source() {
    let env = Env::simulated(1);
    let file = model::gguf_file();
    let chunks = chunks(&file).await;
    let mut wrong = contents(&file, &chunks);
    wrong.values_mut().for_each(|bytes| bytes.reverse());
    start_holder(&env, wrong).await;

    let node = TestNode::start_in(env, file, |assignment| {
        assignment.chunks = chunks.into_iter().map(Into::into).collect();
        assignment.holders = vec![HOLDER.to_owned()];
    })
    .await;

    node.coordinator.wait_for_phase(ShardPhase::Ready).await;
    for sha256 in stored(node.config.weights_dir.as_deref()) {
        let dir = node.config.weights_dir.clone().expect("a directory");
        #[expect(clippy::disallowed_methods, reason = "weights are on the real disk")]
        let bytes = std::fs::read(dir.join(format!("{sha256}.chunk"))).expect("a chunk");
        assert_eq!(hex::encode(Sha256::digest(bytes)), sha256);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_in_several_files_is_served_like_one() {
    let whole = model::gguf_file();
    let file = GgufFile::from_bytes(whole.clone()).expect("a sound file");
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = |part: u32| folder.path().join(format!("m-{part:05}-of-00002.gguf"));

    let names: Vec<&str> = file.tensors().map(|(name, _)| name).collect();
    let (first, second) = names.split_at(names.len() / 2);
    for (part, tensors) in [(1, first), (2, second)] {
        let mut writer = GgufWriter::new();
        writer.metadata_of(&whole, names.iter().copied()).u32("split.count", 2);
        for name in tensors {
            let (info, bytes) = file.tensor(name).expect("a tensor");
            writer.tensor(name, info.kind as u32, &info.dimensions, bytes);
        }

        write(&path(part), &writer.to_bytes());
    }

    let progress = watch::Sender::new(FetchProgress::default());
    let described =
        helixflow_node::describe(&path(1), None, &Default::default(), &progress).await.expect("a model");
    assert_eq!(described.model.spec.id.as_str(), "m");

    let node = TestNode::start_in(Env::simulated(1), Vec::new(), |assignment| {
        let (model, details) = helixflow_proto::convert::model_to_wire(described.model.spec);
        assignment.model = Some(model);
        assignment.details = details;
        assignment.chunks = described.chunks.into_iter().map(Into::into).collect();
    })
    .await;

    node.coordinator.wait_for_phase(ShardPhase::Ready).await;
    let response = node.generate(request("abc", 8)).await.expect("tokens");
    let expected = TestNode::ready().await.generate(request("abc", 8)).await.expect("tokens");
    assert_eq!(response.tokens(0), expected.tokens(0));
}
