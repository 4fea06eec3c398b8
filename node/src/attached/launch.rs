//! Engine startup: carries out the launch plan of a shard, or connects to a running engine.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use helixflow_actors::{GpuWatch, GroupLink, GroupLinks, ShardError, ShardStatusText};
use helixflow_control::{DesiredShard, QueueLimits};
use helixflow_env::Env;
use helixflow_model::{
    Fence, GroupAssignment, InventoryGpu, LayerRange, ModelId, ModelSpec, ModelTask, ShardAssignment,
};
use helixflow_proto::v1::ReadLogsRequest;
use parking_lot::Mutex;

use super::adapters::AdapterSet;
use super::api_key::EngineKey;
use super::client::EngineClient;
use super::config::EngineConfig;
use super::container::{ContainerRuntime, cdi_devices};
use super::data_parallel::DataParallelEngine;
use super::dialect::EngineInfo;
use super::dialect::transfer::Transfer;
use super::engine::{AttachedEngine, Calls, read_metrics};
use super::engine_log::sequence_limit;
use super::error::LaunchError;
use super::gpu_check::check_gpus;
use super::handshake::{identify, new_calls, rank_calls};
use super::interface::Interface;
use super::invocation::{ContainerPlace, EngineInvocation, Invocation};
use super::kv_cache::KvCache;
use super::log_names::LogNames;
use super::log_reader::LogReader;
use super::plan::{LaunchPlan, LaunchRequest, RankPlace, ReadinessCheck, Resources, plan};
use super::probe::EngineProbes;
use super::process::{EngineCommand, EngineProcess, Held, Stopping};
use super::queue::RequestQueue;
use super::rank::EngineRank;
use super::readiness::StartupProbe;
use super::recipes::{Adapted, EngineSite};
use super::redaction::Redactor;
use super::selection::{self, EngineChoice};
use super::served_model::{ExpectedModel, ModelCheck, NameFile};
use super::sleep::SleepSwitch;
use super::start_turns::StartTurns;
use super::traffic::Traffic;
use super::user::EngineUser;
use super::{numerics, parsers};
use crate::backend::Backend;
use crate::background;
use crate::config::NodeConfig;
use crate::device::{DeviceAllocation, DriverProgram};
use crate::weights::{EngineAccess, StagingFolder};

/// The engines that this node can attach.
pub(crate) struct AttachedEngines {
    pub(super) engines: Vec<EngineConfig>,
    pub(super) probes: EngineProbes,
    pub(super) gpus: Vec<InventoryGpu>,
    env: Env,
    /// The folder of their logs and of the pinned model names.
    data_dir: PathBuf,
    weights_dir: PathBuf,
    /// The name of the user that engines run as.
    user: Option<String>,
    threads: usize,
    queue_length: Option<u32>,
    stopping: Stopping,
    turns: StartTurns,
    log_names: LogNames,
    pub(crate) groups: GroupLinks,
    /// The name of the interface for groups and for KV caches.
    interface: Option<String>,
    /// This node's address, whose interface is the default for KV caches.
    advertise: String,
    /// The latest version whose group had memory for fewer sequences than configured, and that number. The next generation starts with it.
    sequence_limit: Mutex<Option<(ModelId, String, u32)>>,
}

/// An engine that has generated, or a follower of one.
pub(crate) enum Launched {
    /// It takes requests; with its rank if it is the head of a group.
    Engine(Arc<dyn Backend>, Option<EngineRank>, Option<SleepSwitch>),
    Follower(EngineRank),
}

/// One start of an engine.
struct Start<'a> {
    config: EngineConfig,
    shard: LaunchRequest<'a>,
    gpus: &'a GpuWatch,
    notes: &'a ShardStatusText,
    place: Option<RankPlace>,
    link: Option<Arc<GroupLink>>,
    /// The folder for its adapters, if it takes any.
    staging: Option<Arc<StagingFolder>>,
    transfer: Option<Transfer>,
}

impl AttachedEngines {
    pub(crate) fn new(config: &NodeConfig, env: Env, gpus: Vec<InventoryGpu>) -> Self {
        let (engines, data_dir) = (config.engines.clone(), config.data_dir.clone());
        Self {
            engines,
            probes: EngineProbes::new(config, &env),
            gpus,
            groups: GroupLinks::new(env.clone(), config.cluster.clone(), config.region.clone()),
            interface: config.network_interface.clone(),
            advertise: config.grpc.advertised(config.grpc.listen),
            sequence_limit: Mutex::default(),
            env,
            data_dir,
            weights_dir: config.weights_dir(),
            user: config.engine_user.clone(),
            threads: config.threads(),
            queue_length: config.queue_length.map(|length| length.get().into()),
            stopping: Stopping::default(),
            turns: StartTurns::default(),
            log_names: LogNames::default(),
        }
    }

    pub(crate) fn read_logs(&self, request: ReadLogsRequest) -> LogReader {
        LogReader::new(self.log_names.clone(), self.data_dir.clone(), request)
    }

    /// Returns the engine with which this node would run a whole replica of a model.
    pub(crate) fn choose(&self, spec: &ModelSpec) -> EngineChoice {
        selection::choose(&self.engines, spec)
    }

    /// Returns the engine for a shard: the one that its model requires, or the first that serves it; `None` for the built-in one.
    pub(crate) fn find(&self, shard: &DesiredShard) -> Result<Option<&EngineConfig>, ShardError> {
        if shard.replica.layers != (LayerRange { first: 0, end: shard.spec.layers }) {
            return Ok(None);
        }
        selection::select(&self.engines, &shard.spec).map_err(ShardError::permanent)
    }

    /// Returns an engine's access to files, unless it runs as the node's user.
    pub(crate) fn access(&self, config: &EngineConfig) -> Option<EngineAccess> {
        let user = EngineUser::find(self.user.as_deref().filter(|_| config.address.is_none())?).ok()?;
        Some(user.into_access(config.image.is_some()))
    }

    /// Starts the engine and waits until it, or the head of its group, has generated a token.
    pub(crate) async fn launch(
        &self,
        config: &EngineConfig,
        shard: LaunchRequest<'_>,
        assignment: &ShardAssignment,
        gpus: &GpuWatch,
        notes: &ShardStatusText,
    ) -> Result<Launched, ShardError> {
        let Adapted { mut config, spec, .. } = self.adapt(config, &shard, notes).await;
        let mut shard = LaunchRequest { spec: &spec, ..shard };
        shard.input.takes_images &= !config.flags(&spec).is_text_only();
        config.sequences = config.sequences_for(&spec);
        if let Some(assigned) = shard.gpu.filter(|gpus| gpus.assigned_share().is_some()) {
            config.gpus = assigned.gpus().len();
        }
        check_gpus(&config, shard.gpu)?;
        let _turn = match shard.shared_gpu() {
            Some((gpu, _)) => Some(self.turns.wait(gpu, notes).await),
            None => None,
        };
        let staging = shard.spec.launch.lora.map(|_| {
            let (name, group) = (
                format!("{:016x}", self.env.random.next_u64()),
                self.access(&config).map(|access| access.gid),
            );
            StagingFolder::create(&self.data_dir, &name, group).map(Arc::new)
        });
        let staging = staging.transpose().map_err(|error| LaunchError::Start(config.name.clone(), error))?;
        let transfer = self.transfer(&config, shard.spec).await.map_err(ShardError::transient)?;
        let start = Start { config, transfer, staging, shard, gpus, notes, place: None, link: None };
        match &assignment.group {
            Some(group) => self.launch_rank(start, assignment.fence, group).await,
            None => self.launch_alone(start).await,
        }
    }

    /// Applies the version's recipe for this engine's version and the replica's GPUs.
    async fn adapt(
        &self,
        config: &EngineConfig,
        shard: &LaunchRequest<'_>,
        notes: &ShardStatusText,
    ) -> Adapted {
        notes.set(format!("starting the engine {}", config.name));
        let facts = self.probes.answer(config).await.and_then(Result::ok);
        let gpu = self.gpu_name(shard.gpu.and_then(|gpus| gpus.gpus().pop()).as_ref());
        let adapted = EngineSite { config, facts: facts.as_ref(), gpu }.adapt(shard.spec);
        for reason in &adapted.forbidden {
            tracing::warn!(engine = config.name, model = %shard.spec.id, reason, "a setting of the recipe is left out");
        }
        adapted
    }

    async fn transfer(&self, config: &EngineConfig, spec: &ModelSpec) -> io::Result<Option<Transfer>> {
        let Some(options) = &spec.launch.prefill else { return Ok(None) };
        let address =
            (self.find_interface(self.advertise.clone()).await?.address, self.free_port().await?).into();
        Ok(Some(Transfer {
            is_prefill: spec.launch.is_prefill,
            protocol: config.kind().transfer,
            lease: options.lease(),
            address,
        }))
    }

    /// Returns the configured interface, or else the one that leads to `host:port`.
    async fn find_interface(&self, peer: String) -> io::Result<Interface> {
        let name = self.interface.clone();
        let found = background::run(move || {
            name.map_or_else(|| Interface::towards(&peer), |name| Interface::named(&name))
        });
        found.await.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
    }

    async fn launch_alone(&self, mut start: Start<'_>) -> Result<Launched, ShardError> {
        // The loop ends, since each further start has fewer sequences.
        loop {
            if start.shard.spec.parallelism.is_some() {
                let rendezvous =
                    self.groups.rendezvous(Ipv4Addr::LOCALHOST.into(), start.config.sequences).await;
                start.place = Some(RankPlace {
                    rank: 0,
                    rendezvous: rendezvous.map_err(ShardError::transient)?,
                    interface: None,
                });
            }
            match self.attach(&start).await {
                Ok(launched) => return Ok(launched),
                Err(error) => start.config.sequences = fewer_sequences(&start.config, &error).ok_or(error)?,
            }
        }
    }

    async fn launch_rank(
        &self,
        mut start: Start<'_>,
        fence: Fence,
        group: &GroupAssignment,
    ) -> Result<Launched, ShardError> {
        let ModelSpec { id, version, .. } = start.shard.spec;
        let peer = group
            .members
            .get(usize::from(group.rank == 0))
            .map(|member| member.address.clone())
            .unwrap_or_default();
        let interface = self.find_interface(peer).await.map_err(ShardError::transient)?;
        let known =
            self.sequence_limit.lock().clone().filter(|(model, known, _)| (model, known) == (id, version));
        let sequences = known.map_or(start.config.sequences, |(.., limit)| limit);
        // An earlier engine must be gone before the others begin to wait for this one.
        self.stopping.wait().await;
        let link =
            Arc::new(self.groups.assemble(fence, group, interface.address, sequences, start.notes).await?);
        start.config.sequences = link.rendezvous().sequences;
        start.place = Some(RankPlace {
            rank: group.rank,
            rendezvous: link.rendezvous().clone(),
            interface: Some(interface),
        });
        start.link = Some(Arc::clone(&link));
        let outcome = tokio::select! {
            biased;
            error = link.failed() => Err(error),
            outcome = self.attach(&start) => outcome,
        };
        outcome.inspect_err(|error| {
            link.fail(error.to_string());
            if let Some(limit) = fewer_sequences(&start.config, error) {
                *self.sequence_limit.lock() = Some((id.clone(), version.clone(), limit));
            }
        })
    }

    async fn attach(&self, start: &Start<'_>) -> Result<Launched, ShardError> {
        let Start { config, shard, notes, link, .. } = start;
        notes.set(format!("starting the engine {}", config.name));
        let (events_port, caches) = self.listen_for_events(start).await?;
        let mut traffic = caches.into_iter().map(|cache| self.traffic(start, cache)).collect::<Vec<_>>();
        traffic.resize_with(data_parallel_size(start) as usize, || self.traffic(start, KvCache::default()));
        let (client, process) = self.connect(start, events_port).await?;
        let mut rank =
            link.clone().zip(process.clone()).map(|(link, process)| EngineRank::new(config, link, process));
        if let Some(follower) = rank.take_if(|rank| rank.link.rank() > 0) {
            // The head passes on the requests of clients, which the log may then quote.
            follower.link.wait_until_serving().await?;
            process.iter().for_each(|process| process.note_request());
            return Ok(Launched::Follower(follower));
        }
        let mut calls = new_calls(config, shard, client, self.traffic(start, KvCache::default()))
            .await
            .map_err(|error| LaunchError::Start(config.name.clone(), error))?;
        calls.transfer = start.transfer;
        let task =
            self.wait_until_ready(start, &mut calls, process.as_deref()).await.map_err(|error| {
                match (link, error) {
                    (Some(link), error @ LaunchError::Stalled { .. }) => link.blame_stall(error.into()),
                    (_, error) => error.into(),
                }
            })?;
        let info = identify(config.dialect, shard.spec, &mut calls).await;
        let ranks = rank_calls(&calls, traffic);
        let takes_images = info.takes_images.unwrap_or(shard.input.takes_images);
        let sizes = shard.spec.parallelism.map(|sizes| sizes.to_string());
        let arguments: Vec<String> = shard.spec.launch.engine_args.iter().cloned().chain(sizes).collect();
        let is_asleep = Arc::default();
        let switch = process.as_ref().and_then(|process| sleep_switch(start, process, &ranks, &is_asleep));
        let engine = AttachedEngine {
            adapters: adapter_set(start, &calls, &is_asleep),
            chat_route: parsers::chat_route(config, calls.api, shard.spec, takes_images),
            _metrics: Arc::new(read_metrics(ranks.clone(), is_asleep)),
            calls: ranks.first().cloned().unwrap_or(calls),
            process,
            context: usable_context(shard.spec.context, &info),
            numerics: numerics::class(
                config,
                &arguments,
                info.version.as_deref(),
                shard.gpu.map(DeviceAllocation::traits),
            ),
            stall_limit: config.stall_limit(),
            task,
        };
        if let Some(head) = &mut rank {
            head.serve(ranks.iter().map(|calls| Arc::clone(&calls.traffic)).collect());
        }
        if ranks.len() == 1 {
            return Ok(Launched::Engine(Arc::new(engine), rank, switch));
        }
        let ranks = ranks.into_iter().map(|calls| AttachedEngine { calls, ..engine.clone() }).collect();
        Ok(Launched::Engine(Arc::new(DataParallelEngine::new(engine, ranks)), rank, switch))
    }

    /// Returns the port for the engine's KV events and the cache of each data-parallel rank, if it is to publish them.
    async fn listen_for_events(&self, start: &Start<'_>) -> Result<(Option<u16>, Vec<KvCache>), LaunchError> {
        let is_head = start.place.as_ref().is_none_or(|place| place.rank == 0);
        if !(is_head && start.shard.spec.task() == ModelTask::Generate && start.config.publishes_kv_events())
        {
            return Ok((None, Vec::new()));
        }
        let listening = KvCache::listen(self.env.network.as_ref(), data_parallel_size(start)).await;
        let (port, caches) =
            listening.map_err(|error| LaunchError::Start(start.config.name.clone(), error))?;
        Ok((Some(port), caches))
    }

    fn traffic(&self, Start { config, .. }: &Start<'_>, cache: KvCache) -> Arc<Traffic> {
        // An engine whose batch the node does not set may have a larger one than `sequences`.
        let sequences = config.has_placeholder("{sequences}").then_some(config.sequences);
        let queue = RequestQueue::new(QueueLimits { sequences, session_hold: config.session_hold() }, cache);
        Arc::new(Traffic::new(config.sequences, self.queue_length, queue))
    }

    /// Returns a client for the engine, and its process unless it is externally managed.
    async fn connect(
        &self,
        start: &Start<'_>,
        events_port: Option<u16>,
    ) -> Result<(EngineClient, Option<Arc<EngineProcess>>), LaunchError> {
        let Start { config, shard, gpus, place, .. } = start;
        let failed = |error| LaunchError::Start(config.name.clone(), error);
        let key = self.configured_key(config)?;
        if let Some(address) = &config.address {
            return Ok((EngineClient::new(address.clone(), key).map_err(failed)?, None));
        }
        self.stopping.wait().await;
        let free = match shard.shared_gpu().filter(|_| config.kind().counts_free_memory) {
            Some((gpu, _)) => gpus.free_memory(&gpu).await,
            None => None,
        };
        let key = key.unwrap_or_else(|| EngineKey::generate(self.env.random.as_ref()));
        let cdi_devices = cdi_devices(config, shard.gpu.map(|gpus| gpus.traits().kind)).await;
        let port = self.free_port().await.map_err(failed)?;
        let plan = plan(
            config,
            shard,
            &Resources {
                port,
                events_port,
                key: &key,
                threads: self.threads,
                free,
                place: place.as_ref(),
                transfer: start.transfer,
            },
        );
        let plan =
            plan.map_err(|unknown| failed(io::Error::other(format!("unknown placeholder {{{unknown}}}"))))?;
        let process = self.start(start, plan, &key, cdi_devices).map_err(failed)?;
        let client =
            EngineClient::new(format!("{}:{port}", Ipv4Addr::LOCALHOST), Some(key)).map_err(failed)?;
        Ok((client.with_redactor(process.redactor.clone()), Some(Arc::new(process))))
    }

    fn configured_key(&self, config: &EngineConfig) -> Result<Option<EngineKey>, LaunchError> {
        let Some(path) = &config.api_key_file else { return Ok(None) };
        let unusable =
            |source| LaunchError::KeyFile { name: config.name.clone(), path: path.clone(), source };
        EngineKey::read(self.env.disk.as_ref(), path).map(Some).map_err(unusable)
    }

    /// Waits for the engine, and pins the model of an externally managed one. Returns what the model computes.
    async fn wait_until_ready(
        &self,
        start: &Start<'_>,
        calls: &mut Calls,
        process: Option<&EngineProcess>,
    ) -> Result<ModelTask, LaunchError> {
        let Start { config, shard, notes, link, .. } = start;
        let (spec, ReadinessCheck { task, prompt }) = (shard.spec, ReadinessCheck::of(shard));
        let disk = self.env.disk.as_ref();
        let unusable = |error| LaunchError::Start(config.name.clone(), error);
        let file = config.address.as_ref().map(|address| NameFile::new(&self.data_dir, address, spec));
        let pinned = file.as_ref().map_or(Ok(None), |file| file.read(disk)).map_err(unusable)?;
        let model = ExpectedModel { config, id: &spec.id, pinned };
        let ready = StartupProbe { model: &model, task, prompt, process, group: link.as_deref(), disk }
            .wait(calls, notes)
            .await?;
        let Some(file) = file else { return Ok(ready.task) };
        if ready.lists_models && model.pinned.as_ref() != Some(&calls.model) {
            file.write(disk, &calls.model).map_err(unusable)?;
            tracing::info!(engine = config.name, model = %spec.id, name = calls.model, "pinned the model's name at the engine");
        }
        calls.client.check_model(ModelCheck::new(spec.id.clone(), calls.model.clone(), ready.lists_models));
        Ok(ready.task)
    }

    /// Carries out a plan: prepares the engine's user and its log, and starts its program or its container through its guard.
    fn start(
        &self,
        Start { config, shard, staging, .. }: &Start<'_>,
        plan: LaunchPlan,
        key: &EngineKey,
        cdi_devices: BTreeSet<String>,
    ) -> io::Result<EngineProcess> {
        let LaunchPlan { arguments, devices, environment, readable, log_stem, .. } = plan;
        let user = self.user.as_deref().map(EngineUser::find).transpose()?;
        let home = user
            .as_ref()
            .map(|user| user.prepare(&self.data_dir, &self.weights_dir, &readable))
            .transpose()?;
        let engine = EngineInvocation {
            arguments,
            environment: devices.into_iter().chain(environment).collect(),
            user,
            home,
        };
        let Invocation { guard, arguments, base_environment, environment, container } =
            match ContainerRuntime::of(config) {
                Some(runtime) => {
                    let name = format!("helixflow-{}-{:016x}", config.name, self.env.random.next_u64());
                    let gpu_kind = shard.gpu.map(|gpus| gpus.traits().kind);
                    engine.in_container(
                        config,
                        ContainerPlace {
                            runtime,
                            name,
                            data_dir: &self.data_dir,
                            model: Some(&readable),
                            adapters: staging.as_ref().map(|folder| folder.path.clone()),
                            gpu_kind,
                            cdi_devices,
                            is_in_group: shard.spec.shape().is_group(),
                            transfers: shard.spec.launch.prefill.is_some(),
                        },
                    )?
                }
                None => engine.on_machine()?,
            };
        let inherited = base_environment.iter().map(|(name, value)| (name.as_os_str(), value.as_os_str()));
        let own = environment.iter().map(|(name, value)| (name.as_ref(), value.as_os_str()));
        let redactor = Redactor::new(Some(key), inherited.chain(own));
        let name = self.log_names.take(&log_stem, shard.spec.id.clone(), redactor.clone());
        let log = self.data_dir.join(&name.file);
        let held = Held {
            _log: name,
            gpus: Arc::new(shard.gpu.and_then(DeviceAllocation::lease).into()),
            container,
        };
        let guard = DriverProgram::this_binary(&guard.iter().map(String::as_str).collect::<Vec<_>>())?;
        EngineProcess::start(
            &guard,
            EngineCommand { arguments, base_environment, environment, log, redactor, held },
            self.stopping.clone(),
        )
    }

    /// Returns a port that is free now. If another program takes it first, the engine ends and is started again.
    async fn free_port(&self) -> io::Result<u16> {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Ok(self.env.network.bind(any).await?.local_addr().port())
    }
}

fn sleep_switch(
    start: &Start<'_>,
    process: &Arc<EngineProcess>,
    ranks: &[Calls],
    is_asleep: &Arc<tokio::sync::Mutex<bool>>,
) -> Option<SleepSwitch> {
    Some(SleepSwitch {
        routes: start.shard.spec.launch.sleep.then_some(start.config.kind().sleep_routes)?,
        client: ranks.first()?.client.clone(),
        limit: start.config.stall_limit(),
        process: Arc::clone(process),
        traffic: ranks.iter().map(|calls| Arc::clone(&calls.traffic)).collect(),
        is_asleep: Arc::clone(is_asleep),
    })
}

fn adapter_set(
    start: &Start<'_>,
    calls: &Calls,
    is_asleep: &Arc<tokio::sync::Mutex<bool>>,
) -> Option<Arc<AdapterSet>> {
    let (folder, limits) = start.staging.clone().zip(start.shard.spec.launch.lora)?;
    Some(Arc::new(AdapterSet::new(&start.config, calls, folder, limits.max_loaded, Arc::clone(is_asleep))))
}

fn data_parallel_size(start: &Start<'_>) -> u32 {
    start.shard.spec.parallelism.map_or(1, |sizes| sizes.data.max(1))
}

/// Returns the sequences for which an engine has said that it has memory, if another start could use that.
fn fewer_sequences(config: &EngineConfig, error: &ShardError) -> Option<u32> {
    let limit = sequence_limit(&error.to_string());
    let sequences =
        limit.filter(|limit| *limit < config.sequences && config.has_placeholder("{sequences}"))?;
    tracing::warn!(
        engine = config.name.as_str(),
        sequences,
        "the engine has memory for fewer sequences than configured; restarting it with these"
    );
    Some(sequences)
}

/// Returns the tokens that a sequence may have.
fn usable_context(context: u32, info: &EngineInfo) -> usize {
    usize::try_from(info.max_sequence.unwrap_or(u64::MAX).min(context.into())).unwrap_or(usize::MAX)
}
