//! The gRPC server of a node. Gateways call it to generate and tokenize; other nodes call it to compute layers and prompts, to lead groups and to read
//! model files; coordinators call it to inspect models, to diagnose engines and to manage cached weights and KV caches.

mod answer_tally;
mod counted;
mod diagnostics;
mod engine_network;
mod inspection;
mod kv_cache;
mod logs;
mod pipeline;
mod service;
mod weight_cache;
mod weights;

use std::io;
use std::sync::Arc;

use futures::future::try_join_all;
use helixflow_actors::{GpuDiagnostics, GpuWatch, GroupGrpcService, ShardTable};
use helixflow_env::Env;
use helixflow_env::net::Listener;
use helixflow_env::net::grpc::{incoming_by_turns, server};
use helixflow_env::runtime::DedicatedRuntime;
use helixflow_model::{ClusterId, RequestId};
use helixflow_proto::context::{ContextLayer, Trust};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::engine_log_service_server::EngineLogServiceServer;
use helixflow_proto::v1::engine_network_service_server::EngineNetworkServiceServer;
use helixflow_proto::v1::group_service_server::GroupServiceServer;
use helixflow_proto::v1::inspection_service_server::InspectionServiceServer;
use helixflow_proto::v1::kv_cache_service_server::KvCacheServiceServer;
use helixflow_proto::v1::node_diagnostics_service_server::NodeDiagnosticsServiceServer;
use helixflow_proto::v1::pipeline_service_server::PipelineServiceServer;
use helixflow_proto::v1::prefill_service_server::PrefillServiceServer;
use helixflow_proto::v1::shard_service_server::ShardServiceServer;
use helixflow_proto::v1::weight_cache_service_server::WeightCacheServiceServer;
use helixflow_proto::v1::weight_service_server::WeightServiceServer;
use tokio::runtime::{Handle as Runtime, RuntimeFlavor};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;

use crate::shard::{MAX_BATCH_BYTES, NodeShard, WeightKeeper};
use diagnostics::DiagnosticsGrpcService;
use engine_network::EngineNetworkGrpcService;
pub(crate) use inspection::InspectionGrpcService;
use kv_cache::KvCacheGrpcService;
use logs::LogGrpcService;
use pipeline::PipelineGrpcService;
use service::ShardGrpcService;
use weight_cache::WeightCacheGrpcService;
use weights::WeightGrpcService;

/// Maximum size of a message in bytes: the largest request that a gateway sends.
const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// Maximum concurrent calls on one connection: all that one gateway serves.
const MAX_CONCURRENT_CALLS: u32 = 10_000;
/// One of them passes on tens of thousands of tokens a second.
const MAX_THREADS: usize = 4;

/// The state behind a node's services.
pub(crate) struct NodeServices {
    pub(crate) keeper: Arc<WeightKeeper>,
    pub(crate) shard_table: watch::Receiver<ShardTable<NodeShard>>,
    pub(crate) gpus: GpuWatch,
    pub(crate) gpu_diagnostics: GpuDiagnostics,
    pub(crate) inspection: InspectionGrpcService,
}

/// Starts the threads that serve connections: one for every second core. Each handles all tokens that have arrived before it writes, so
/// those of an engine's step leave together. A runtime that steals work would write each at once, and wake another thread for it.
/// Work on large inputs must go through [`crate::offload`].
fn threads() -> io::Result<Vec<DedicatedRuntime>> {
    if Runtime::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(vec![DedicatedRuntime::shared()]);
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (0..(cores / 2).clamp(1, MAX_THREADS)).map(|_| DedicatedRuntime::single_threaded("streams")).collect()
}

/// Serves until `stop` is cancelled and the last stream has ended.
pub(crate) async fn serve(
    listener: Listener,
    cluster: ClusterId,
    env: Env,
    services: NodeServices,
    stop: CancellationToken,
) -> io::Result<()> {
    let NodeServices { keeper, shard_table, gpus, gpu_diagnostics, inspection } = services;
    let weights = WeightGrpcService::new(&keeper.cache, shard_table.clone());
    let pipeline = PipelineGrpcService { shard_table: shard_table.clone(), gpus: gpus.clone() };
    let pipeline = PipelineServiceServer::new(pipeline)
        .max_decoding_message_size(MAX_BATCH_BYTES)
        .max_encoding_message_size(MAX_BATCH_BYTES);

    let groups = GroupGrpcService { links: inspection.engines.groups.clone(), shards: shard_table.clone() };
    let diagnostics = DiagnosticsGrpcService {
        engines: Arc::clone(&inspection.engines),
        shard_table: shard_table.clone(),
        disk: Arc::clone(&env.disk),
        gpus: gpu_diagnostics,
    };

    let shards = ShardGrpcService {
        shard_table,
        gpus,
        weights: Arc::clone(&keeper),
        disk: Arc::clone(&inspection.engines.disk),
        random: Arc::clone(&env.random),
    };
    let prefill = PrefillServiceServer::new(shards.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let service = ShardServiceServer::new(shards).max_decoding_message_size(MAX_MESSAGE_BYTES);

    let logs = LogGrpcService::new(Arc::clone(&inspection.engines), stop.clone());
    let random = Arc::clone(&env.random);
    let mut server = server()
        .max_concurrent_streams(MAX_CONCURRENT_CALLS)
        .layer(HelloLayer::new(Hello::new(cluster)))
        .layer(ContextLayer::new(Trust::Members, move || RequestId::from_random(random.next_u64())));

    let routes = Routes::new(service)
        .add_service(pipeline)
        .add_service(prefill)
        .add_service(GroupServiceServer::new(groups))
        .add_service(WeightServiceServer::new(weights))
        .add_service(WeightCacheServiceServer::new(WeightCacheGrpcService(keeper)))
        .add_service(KvCacheServiceServer::new(KvCacheGrpcService(Arc::clone(&inspection.engines.disk))))
        .add_service(EngineNetworkServiceServer::new(EngineNetworkGrpcService(Arc::clone(
            &inspection.engines,
        ))))
        .add_service(InspectionServiceServer::new(inspection))
        .add_service(NodeDiagnosticsServiceServer::new(diagnostics))
        .add_service(EngineLogServiceServer::new(logs));

    let threads = threads()?;
    let servers = threads.iter().zip(incoming_by_turns(listener, threads.len())).map(|(thread, incoming)| {
        let serve = server
            .add_routes(routes.clone())
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        let task = AbortOnDropHandle::new(thread.handle().spawn(serve));
        async { task.await?.map_err(io::Error::other) }
    });
    try_join_all(servers).await.map(drop)
}
