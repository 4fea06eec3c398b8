//! Node startup and graceful shutdown: takes the lock, binds ports, starts actors and servers; at shutdown, drains and
//! then stops them in reverse order.
//!
//! A restart is no shutdown. The process just exits, as in a crash, and the next one adopts the attached engines.

use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use helixflow_actors::{
    CertificateKeeper, NodeActors, NodeIdentity, NodePlan, StandbyLink, store_first_certificate,
};
use helixflow_engine::compute::cpu;
use helixflow_env::consul::{self, ServiceInstance};
use helixflow_env::disk::Lock;
use helixflow_env::exposition::Exposition;
use helixflow_env::limits::raise_open_file_limit;
use helixflow_env::net::grpc::ANY_NODE;
use helixflow_env::net::{Listener, Tls};
use helixflow_env::{Env, service};
use helixflow_gpu::GpuError;
use helixflow_model::{Bytes, Identity, NodeInventory, Requirements, Role, engine_feature};
use helixflow_proto::hello::Hello;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::attached::{
    AttachedEngines, DiskTier, EngineConfig, has_engines, remove_firewall, stop_engines, tie_engines_to_node,
};
use crate::config::{NodeConfig, Processor};
use crate::device::{ActiveClockLimit, DriverProgram, GpuOptions, HardwareGpus, NodeGpus, Timeouts};
use crate::error::NodeError;
use crate::gauges::HELP;
use crate::grpc::{InspectionGrpcService, NodeServices};
use crate::http::HttpState;
use crate::peers::PeerNetwork;
use crate::shard::{ShardDevices, ShardLoader, Sleepers, WeightKeeper, try_adapters};
use crate::weights::{CacheDirectory, DownloadBoard, WeightCache};
use crate::{background, device, grpc, http, identity};

/// How long the servers may take to close their connections after the drain.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that has built no report for this long makes no progress. Usually there is one each second.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// The wait of a node that requires GPUs for a late driver or fabric manager. It ends within the start timeout of the systemd unit.
const GPU_TIMEOUT: Duration = Duration::from_secs(240);
/// The built-in engine leaves this part of a GPU's memory to the driver and to the buffers of steps.
const RESERVED_MEMORY_DIVISOR: u64 = 10;
/// Linux's limit for a host name.
const MAX_HOST_LETTERS: usize = 64;

/// Runs a node until `shutdown` completes, then drains it. `/metrics` serves `metrics`. `gpus` is the program that
/// reads the machine's GPUs; without it the node has none.
///
/// After an error, a node that [keeps its engines](NodeConfig::keeps_engines) neither drains nor stops them. The caller must then exit
/// without dropping the runtime, whose tasks own the engines.
///
/// The node runs the shards of its desired state, also while no coordinator can be reached. The future is boxed so that its code
/// is generated here, and not again in each program that awaits it.
pub fn run(
    config: NodeConfig,
    env: Env,
    hardware: Option<DriverProgram>,
    metrics: PrometheusHandle,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), NodeError>> {
    Box::pin(run_until(config, env, hardware, metrics, shutdown))
}

async fn run_until(
    config: NodeConfig,
    env: Env,
    hardware: Option<DriverProgram>,
    metrics: PrometheusHandle,
    mut shutdown: BoxFuture<'static, ()>,
) -> Result<(), NodeError> {
    raise_limits();
    let uuid = identity::named_uuid(&env, &config.data_dir, &config.region, config.machine_name.as_deref())?;
    let tls = open_certificate(&config, &env, &uuid)?;
    let own = holder(&config, &uuid);
    let first_certificate = Tls::first_certificate(&config.data_dir);
    let env =
        tls.iter().fold(env.with_consul(config.consul.as_ref()), |env, tls| env.with_tls(Arc::clone(tls)));
    let _lock = lock(&config.data_dir, &env)?;
    let grpc = bind("grpc", config.grpc.listen, &env).await?;
    let http = bind("http", config.http.listen, &env).await?;

    let mut hardware = tokio::select! {
        found = find_gpus(hardware, &config, &env) => found?,
        () = &mut shutdown => return abandon_start(&config).await,
    };
    let mut gpus = NodeGpus::detect(hardware.as_ref(), &config.simulated).await;
    if config.read_only_gpus {
        gpus.make_read_only();
    }

    let identity = node_identity(&config, uuid, config.grpc.advertised(grpc.local_addr()), &gpus).await?;
    tracing::info!(grpc = %grpc.local_addr(), http = %http.local_addr(), advertise = identity.advertise, memory = identity.memory.0, "listening");

    let plan = node_plan(&config, &env, identity, &gpus, tls.clone());
    let ShardLoader { weights, engines, gpu_memory, sleepers, .. } = &*Arc::clone(&plan.host);
    let inspection = InspectionGrpcService::new(weights.cache.clone(), Arc::clone(engines), *gpu_memory);
    let mut actors = start_actors(plan).await?;

    let _engines = spawn_scoped(Arc::clone(engines).run(weights.link().clone()));
    let leaving = CancellationToken::new();
    let stop = CancellationToken::new();
    let registered = register(&config, &env, &grpc, &http, actors.draining(), leaving.clone());
    let _keeper = spawn_scoped(Arc::clone(weights).run(leaving.clone().cancelled_owned()));
    let mut servers = JoinSet::from_iter(registered);
    let exposition = Exposition::new(&env, &config.data_dir, tls.clone(), HELP);
    let rejoin = actors.rejoin_probe(env.clone(), config.cluster.clone());
    let shown = HttpState::new(metrics, exposition, &actors, rejoin);
    let _certificate = keep_certificate(tls, &env, &actors, own, first_certificate);
    let server = http::serve(http, shown, device::simulated_router(gpus.simulated), stop.clone());
    servers.spawn(async { ("http", server.await.map_err(Into::into)) });
    let _trials = spawn_scoped(try_adapters(Arc::clone(weights), actors.shards()));
    let keeper = Arc::clone(weights);
    let services = NodeServices {
        keeper,
        shard_table: actors.shards(),
        gpus: actors.gpus(),
        gpu_diagnostics: actors.gpu_diagnostics(),
        inspection,
    };
    let server = grpc::serve(grpc, config.cluster.clone(), env, services, stop.clone());
    servers.spawn(async { ("grpc", server.await.map_err(Into::into)) });

    service::ready();
    let reports = actors.reports();
    // There are no reports before the node has joined.
    let is_alive = || ready(reports.latest().is_none_or(|report| report.age < PROGRESS_TIMEOUT));
    let failure = actors.failure();
    let outcome = tokio::select! {
        () = shutdown => Ok(()),
        () = failure => Err(NodeError::Actors),
        () = service::feed_watchdog(is_alive) => Ok(()),
        () = actors.wait_until_ended() => Err(NodeError::Actors),
        Some(ended) = servers.join_next() => Err(server_error(ended)),
        never = report_late_gpus(hardware.as_mut()) => match never {},
    };

    if outcome.is_err() && config.keeps_engines() {
        return outcome;
    }

    service::stopping(config.drain_timeout());
    tie_engines_to_node(&config.data_dir);
    leaving.cancel();
    sleepers.close();
    if !matches!(outcome, Err(NodeError::Actors)) {
        tracing::info!("draining");
        actors.shut_down();
        actors.wait_until_ended().await;
    }

    stop.cancel();
    let (stopped, ()) = tokio::join!(stop_all_engines(&config), wait_until_closed(servers));
    release_clock_limits(hardware.as_ref()).await;

    // An engine that could not be stopped keeps its rules.
    let closed = match stopped {
        Ok(()) => engines.firewall.close().await.map_err(NodeError::Firewall),
        error => error,
    };
    outcome.and(closed)
}

/// Takes over the engines of the node's earlier process, and starts the actors, whose shards adopt them.
async fn start_actors(plan: NodePlan<ShardLoader>) -> Result<NodeActors<ShardLoader>, NodeError> {
    let loader = Arc::clone(&plan.host);
    for survivor in loader.engines.find_survivors().await {
        loader.sleepers.adopt(survivor);
    }

    match NodeActors::start(plan).await {
        Ok(actors) => {
            loader.sleepers.watch_adopted(&actors.gpus());
            Ok(actors)
        }
        Err(error) => {
            // Dropping the survivors would stop their engines.
            std::mem::forget(loader);
            Err(error.into())
        }
    }
}

/// Waits until no engine of the node runs any more, so that the GPUs are free when its process ends.
async fn stop_all_engines(config: &NodeConfig) -> Result<(), NodeError> {
    if !has_engines(&config.data_dir) {
        return Ok(());
    }

    let data_dir = config.data_dir.clone();
    let stopped = background::run(move || stop_engines(&data_dir)).await;
    stopped.transpose().map(drop).map_err(NodeError::Engines)
}

/// Ends what an earlier process has left, for a node that is stopped before it has started.
async fn abandon_start(config: &NodeConfig) -> Result<(), NodeError> {
    stop_all_engines(config).await?;
    remove_firewall(&config.data_dir).map_err(NodeError::Firewall)
}

fn spawn_scoped(task: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(task))
}

fn raise_limits() {
    if let Err(error) = raise_open_file_limit() {
        tracing::warn!(%error, "open file limit could not be raised");
    }
}

async fn wait_until_closed(mut servers: JoinSet<ServerEnd>) {
    let closed = async { while servers.join_next().await.is_some() {} };
    if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
        tracing::debug!("connections still open after the close timeout were dropped");
    }
}

/// Keeps the node registered in Consul, if it is to be, until it is `leaving`.
fn register(
    config: &NodeConfig,
    env: &Env,
    grpc: &Listener,
    http: &Listener,
    draining: watch::Receiver<bool>,
    leaving: CancellationToken,
) -> Option<BoxFuture<'static, ServerEnd>> {
    let agent = config.consul.clone()?;
    let instance = ServiceInstance {
        role: Role::Node,
        cluster: config.cluster.clone(),
        region: config.region.clone(),
        zone: config.zone.clone(),
        grpc: config.grpc.advertised(grpc.local_addr()),
        http: http.local_addr(),
        api: None,
    };

    let registered =
        consul::keep_registered(env.clone(), agent, instance, draining, leaving.cancelled_owned());
    Some(Box::pin(async move {
        registered.await;
        ("consul", Ok(()))
    }))
}

/// Models are on the GPUs, unless the built-in engine computes them on the CPU.
fn offered_memory(config: &NodeConfig, gpus: &NodeGpus) -> Bytes {
    let of_gpus = match config.processor {
        Processor::Gpu => gpus.memory().map(|all| Bytes(all.0 - all.0 / RESERVED_MEMORY_DIVISOR)),
        _ if config.engines.is_empty() => None,
        _ => gpus.memory(),
    };
    config.memory.or(of_gpus).unwrap_or_else(device::machine_memory)
}

/// Reads the certificate of this node, if it has one.
fn open_certificate(config: &NodeConfig, env: &Env, uuid: &str) -> Result<Option<Arc<Tls>>, NodeError> {
    let tls = Tls::of_process(config.tls.as_ref(), &config.data_dir, &env.disk)?;
    if let Some(tls) = &tls {
        let name = if tls.identity().name == ANY_NODE { ANY_NODE } else { uuid };
        tls.check_holder(&config.cluster, &holder(config, name))?;
    }
    Ok(tls)
}

fn holder(config: &NodeConfig, uuid: &str) -> Identity {
    Identity::node(uuid.replace('-', ""), config.region.clone())
}

/// Renews the certificate until the task is dropped, or gets the first one when the cluster migrates to mTLS.
fn keep_certificate(
    tls: Option<Arc<Tls>>,
    env: &Env,
    actors: &NodeActors<ShardLoader>,
    identity: Identity,
    first_certificate: PathBuf,
) -> AbortOnDropHandle<()> {
    let env = env.clone();
    let coordinators = actors.coordinators();
    let incarnation = Box::new(actors.incarnation());
    AbortOnDropHandle::new(tokio::spawn(async move {
        match tls {
            Some(tls) => {
                let keeper = CertificateKeeper { env, tls: Arc::clone(&tls), coordinators, incarnation };
                tokio::join!(keeper.run(), tls.keep_current());
            }
            None => match store_first_certificate(&env, coordinators, &identity, &first_certificate).await {},
        }
    }))
}

async fn node_identity(
    config: &NodeConfig,
    uuid: String,
    advertise: String,
    gpus: &NodeGpus,
) -> Result<NodeIdentity, NodeError> {
    let memory = offered_memory(config, gpus);
    let inventory = inventory(config, gpus, memory);
    Ok(NodeIdentity {
        cluster: config.cluster.clone(),
        uuid,
        region: config.region.clone(),
        zone: config.zone.clone(),
        advertise,
        memory,
        weight_rate: measure_weight_rate(config, gpus).await?,
        gpus: inventory.gpus.iter().map(|gpu| gpu.traits.clone()).collect(),
        inventory,
    })
}

fn inventory(config: &NodeConfig, gpus: &NodeGpus, memory: Bytes) -> NodeInventory {
    let mut gpus = gpus.inventory(memory);

    // A model requires an engine as a feature of its GPUs.
    for gpu in &mut gpus {
        gpu.traits
            .features
            .extend(config.engines.iter().filter_map(|engine| engine_feature(&engine.name).ok()));
    }

    let host = config.machine_name.clone();
    let host = host.unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
    NodeInventory {
        host: host.chars().filter(|letter| !letter.is_control()).take(MAX_HOST_LETTERS).collect(),
        gpus,
        engines: config.engines.iter().map(EngineConfig::profile).collect(),
        built_in_uses_gpus: config.processor != Processor::Cpu,
        labels: config.labels.clone(),
        host_memory: Some(config.host_memory()),
    }
}

async fn measure_weight_rate(config: &NodeConfig, gpus: &NodeGpus) -> Result<Bytes, NodeError> {
    let gpu = gpus.allocator().allocate(&Requirements::default(), 1, Bytes(0), |_| true);
    let devices = ShardDevices::of(config.processor, gpu.as_ref())?;
    let threads = config.threads();
    let measure =
        move || devices.map_or_else(|| Ok(cpu::measure_weight_rate(threads)), |devices| devices.measure());
    match background::run(measure).await.unwrap_or(Ok(Bytes(0))) {
        // One faulty GPU must not keep the others out of service.
        Err(error @ (GpuError::Call(..) | GpuError::Process(_) | GpuError::OutOfMemory)) => {
            tracing::warn!(%error, "speed of the first GPU could not be measured");
            Ok(Bytes(0))
        }
        measured => Ok(measured?),
    }
}

/// Returns the error for a server that stopped before the shutdown.
fn server_error(ended: Result<ServerEnd, JoinError>) -> NodeError {
    match ended {
        Ok((key, Err(source))) => NodeError::Server { key, source },
        Ok((key, Ok(()))) => NodeError::Server { key, source: "it stopped unexpectedly".into() },
        Err(panicked) => NodeError::Server { key: "grpc or http", source: panicked.into() },
    }
}

/// The key of a server in the configuration, and how it has ended.
type ServerEnd = (&'static str, Result<(), Box<dyn std::error::Error + Send + Sync>>);

pub(crate) fn lock(data_dir: &Path, env: &Env) -> Result<Lock, NodeError> {
    let path = data_dir.to_owned();
    env.disk.lock(&path.join("lock")).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => NodeError::InUse { path },
        _ => NodeError::Lock { path, source },
    })
}

async fn bind(key: &'static str, address: std::net::SocketAddr, env: &Env) -> Result<Listener, NodeError> {
    env.network.bind(address).await.map_err(|source| NodeError::Port { key, address, source })
}

/// Finds the GPUs. Releases the clock limits that an earlier run of this node left on them, unless its engines still run.
async fn find_gpus(
    program: Option<DriverProgram>,
    config: &NodeConfig,
    env: &Env,
) -> Result<Option<HardwareGpus>, NodeError> {
    let Some(program) = program else { return Ok(None) };
    let data_dir = &config.data_dir;
    let disk = Arc::clone(&env.disk);
    let options = GpuOptions { keeps_limits: has_engines(data_dir), is_read_only: config.read_only_gpus };

    let mut hardware = HardwareGpus::open(program, Timeouts::DEFAULT, disk, data_dir, options).await?;
    if config.requires_gpus() {
        hardware.wait_for_all(GPU_TIMEOUT).await.map_err(NodeError::NoGpu)?;
    }

    Ok(Some(hardware))
}

/// Logs when GPUs answer that did not answer before the start timeout.
async fn report_late_gpus(hardware: Option<&mut HardwareGpus>) -> Infallible {
    if let Some(hardware) = hardware {
        let gpus = hardware.wait_for_late_gpus().await.len();
        tracing::warn!(gpus, "GPUs answered after the node had started; restart the node to use them");
    }
    std::future::pending().await
}

/// Releases the clock limits that this node has set.
async fn release_clock_limits(hardware: Option<&HardwareGpus>) {
    let Some(hardware) = hardware else { return };
    for ActiveClockLimit { gpu, by_hand, source } in hardware.release().await {
        tracing::warn!(%gpu, error = source, by_hand, "clock limit could not be released; the next start of the node tries again");
    }
}

fn node_plan(
    config: &NodeConfig,
    env: &Env,
    identity: NodeIdentity,
    gpus: &NodeGpus,
    tls: Option<Arc<Tls>>,
) -> NodePlan<ShardLoader> {
    let engines = Arc::new(AttachedEngines::new(config, env.clone(), identity.inventory.gpus.clone()));

    // A report without a list of verdicts is that of a release which checks no engines.
    let standby = StandbyLink::default();
    standby.report.send_modify(|report| report.get_or_insert_default().engine_verdicts = Some(Vec::new()));

    let cache = WeightCache {
        directory: CacheDirectory {
            path: config.weights_dir(),
            limit: config.weights_limit,
            reserve_percent: config.weights_reserve_percent,
            standby: standby.clone(),
            blocks: Some(Arc::<DiskTier>::clone(&engines.disk)),
        },
        board: Arc::new(DownloadBoard::new(env.random.next_u64())),
        settings: config.fetch_settings(),
        peers: PeerNetwork {
            region: config.region.clone(),
            network: Arc::clone(&env.network),
            hello: Hello::new(config.cluster.clone()),
        },
    };

    let loader = ShardLoader {
        weights: Arc::new(WeightKeeper::new(cache, Arc::clone(&engines))),
        sleepers: Arc::new(Sleepers::new(config, standby)),
        processor: config.processor,
        threads: config.threads(),
        queue_length: config.queue_length,
        speculation: config.speculation.unwrap_or(true),
        gpu_memory: Bytes(identity.memory.0 / gpus.all.len().max(1) as u64),
        kv_memory: config.kv_memory,
        engines,
        gpus: gpus.allocator().with_drain_timeout(config.drain_timeout()),
        inventory: identity.inventory.clone(),
    };

    NodePlan {
        identity,
        coordinators: config.coordinators.clone(),
        folder: config.data_dir.clone(),
        gpus: gpus.all.clone(),
        power_limit: config.power_limit_watts.map(Into::into),
        host: Arc::new(loader),
        drain_timeout: config.drain_timeout(),
        env: env.clone(),
        tls,
    }
}
