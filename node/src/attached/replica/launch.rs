//! The start of a replica on an attached engine: its group assembles, each member starts its engine, and the head waits for a token.
//!
//! A failed start is never repeated here. The shard's lifecycle restarts a group of one, and the next generation a larger one.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use helixflow_actors::{GpuWatch, GroupLink, MemberOffer, ShardError, ShardStatusText};
use helixflow_control::{DesiredShard, QueueLimits};
use helixflow_model::{ModelSpec, ModelTask, ShardAssignment};

use super::AttachedReplica;
use super::engines::AttachedEngines;
use super::handshake::{identify, new_calls, repeat};
use super::member::{Member, in_group};
use super::ranks::Ranks;
use super::readiness::StartupProbe;
use super::record::Handshake;
use super::spawn::Start;
use crate::attached::client::EngineClient;
use crate::attached::client::adapter_copies::FollowerCopies;
use crate::attached::client::adapters::AdapterSet;
use crate::attached::client::served_model::{ExpectedModel, ModelCheck, NameFile};
use crate::attached::config::EngineConfig;
use crate::attached::dialect::transfer::Transfer;
use crate::attached::error::LaunchError;
use crate::attached::plan::gpu_check::check_gpus;
use crate::attached::plan::interface::Interface;
use crate::attached::plan::{LaunchRequest, MemberPlace, transfer};
use crate::attached::plan::{numerics, parsers};
use crate::attached::process::EngineProcess;
use crate::attached::process::engine_log::sequence_limit;
use crate::attached::recipes::{Adapted, EngineSite};
use crate::attached::request::calls::Calls;
use crate::attached::traffic::Traffic;
use crate::attached::traffic::kv_cache::KvCache;
use crate::attached::traffic::queue::RequestQueue;
use crate::background;
use crate::device::DeviceAllocation;
use crate::weights::StagingFolder;

/// The most models whose limit of sequences is remembered.
const MAX_SEQUENCE_LIMITS: usize = 256;

/// This node's part of a replica that has generated.
pub(crate) enum Launched {
    Head(Arc<AttachedReplica>),
    Follower(Arc<GroupLink>, Arc<Member>),
}

/// A group whose members are all ready to start their engines, or to wake them.
pub(crate) struct ReadyGroup {
    place: MemberPlace,
    /// `None` for a group of one.
    pub(crate) link: Option<Arc<GroupLink>>,
}

impl AttachedEngines {
    /// Starts the engine and waits until the head of its group has generated a token. The group has assembled already if it tried to wake.
    pub(crate) async fn launch(
        &self,
        config: &EngineConfig,
        shard: LaunchRequest<'_>,
        assignment: &DesiredShard,
        ready_group: Option<ReadyGroup>,
        gpus: &GpuWatch,
        notes: &ShardStatusText,
    ) -> Result<Launched, ShardError> {
        if shard.spec.launch.image.is_some() {
            self.ensure_image(config, |work| notes.set(work)).await.map_err(ShardError::transient)?;
        }

        let Adapted { mut config, spec, .. } = self.adapt(config, &shard, notes).await;
        let mut shard = LaunchRequest { spec: &spec, ..shard };
        shard.input.takes_images &= !config.flags(&spec).is_text_only();

        if let Some(assigned) = shard.gpu.filter(|gpus| gpus.assigned_share().is_some()) {
            config.gpus = assigned.gpus().len();
        }

        check_gpus(&config, shard.gpu)?;
        let _turn = match shard.shared_gpu() {
            Some((gpu, _)) => Some(self.turns.wait(gpu, notes).await),
            None => None,
        };

        let staging = spec.launch.lora.map(|_| {
            let name = format!("{:016x}", self.env.random.next_u64());
            StagingFolder::create(&self.node.data_dir, &name, self.access(&config).map(|access| access.gid))
        });
        let staging = staging.transpose().map_err(|error| LaunchError::Start(config.name.clone(), error))?;
        let transfer = self.prepare_transfer(&config, &spec).await.map_err(ShardError::transient)?;
        let disk = self.open_disk_tier(&config, &shard).await;

        let limit = self.sequence_limits.lock().get(&spec.id).cloned();
        let limit = limit.filter(|(version, _)| *version == spec.version);
        let sequences = limit.map_or(config.sequences_for(&spec), |(_, limit)| limit);
        let ReadyGroup { place, link } = match ready_group {
            Some(ready_group) => ready_group,
            None => self.assemble(&assignment.replica, sequences, None, notes).await?,
        };
        config.sequences = place.rendezvous.sequences;

        let pulls = self.open_pulls(&config, &spec).await.map_err(ShardError::lasting)?;
        let offload = self.offload(&spec, disk.as_deref(), link.as_deref(), pulls);
        let start = Start {
            assignment,
            config,
            transfer,
            offload,
            disk,
            staging: staging.map(Arc::new),
            shard,
            gpus,
            notes,
            place,
            link,
        };

        let outcome = in_group(start.link.as_deref(), Box::pin(self.start_and_attach(&start))).await;
        outcome.inspect_err(|error| self.note_sequence_limit(&start, error))
    }

    /// Assembles the group of a member with a sleeping engine; `None` for a group of one.
    pub(crate) async fn reassemble(
        &self,
        sleeper: &Member,
        assignment: &ShardAssignment,
        notes: &ShardStatusText,
    ) -> Result<Option<ReadyGroup>, ShardError> {
        let Some(former) = sleeper.link() else { return Ok(None) };
        self.assemble(
            assignment,
            former.rendezvous().sequences,
            former.attempt().filter(|_| sleeper.is_alive()),
            notes,
        )
        .await
        .map(Some)
    }

    /// Waits until all members may start their engines. The head's `sequences` count for all of them.
    async fn assemble(
        &self,
        assignment: &ShardAssignment,
        sequences: u32,
        sleeper: Option<u64>,
        notes: &ShardStatusText,
    ) -> Result<ReadyGroup, ShardError> {
        let Some(group) = &assignment.group else {
            let rendezvous = self.groups.rendezvous(Ipv4Addr::LOCALHOST.into(), sequences).await;
            let rendezvous = rendezvous.map_err(ShardError::transient)?;
            return Ok(ReadyGroup {
                place: MemberPlace { index: 0, rendezvous, interface: None },
                link: None,
            });
        };

        let peer = group.members.get(usize::from(group.rank == 0)).map(|member| member.address.clone());
        let interface = self.find_interface(peer.unwrap_or_default()).await.map_err(ShardError::transient)?;

        // An earlier engine must be gone before the others begin to wait for this one.
        self.stopping.wait().await;

        let link = self
            .groups
            .assemble(
                assignment.fence,
                group,
                MemberOffer { host: interface.address, sequences, sleeper },
                notes,
            )
            .await?;

        let index = group.rank;
        let rendezvous = link.rendezvous().clone();
        Ok(ReadyGroup {
            place: MemberPlace { index, rendezvous, interface: Some(interface) },
            link: Some(Arc::new(link)),
        })
    }

    /// Remembers the sequences for which an engine has said that it has memory, if its next start can use that.
    fn note_sequence_limit(&self, Start { config, shard, .. }: &Start<'_>, error: &ShardError) {
        let is_usable = |limit: &u32| *limit < config.sequences && config.has_placeholder("{sequences}");
        let Some(sequences) = sequence_limit(&error.to_string()).filter(is_usable) else { return };
        tracing::warn!(
            engine = config.name,
            sequences,
            "the engine has memory for fewer sequences than configured; restarting it with these"
        );

        let mut limits = self.sequence_limits.lock();
        if limits.len() >= MAX_SEQUENCE_LIMITS {
            limits.pop_first();
        }

        limits.insert(shard.spec.id.clone(), (shard.spec.version.clone(), sequences));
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

    async fn prepare_transfer(
        &self,
        config: &EngineConfig,
        spec: &ModelSpec,
    ) -> io::Result<Option<Transfer>> {
        if spec.launch.prefill.is_none() {
            return Ok(None);
        }

        let interface = self.find_interface(self.node.grpc.advertised(self.node.grpc.listen)).await?;
        // vLLM adds the number of each data-parallel rank to the port.
        let port = self.groups.free_ports(interface.address, spec.shape().data as u16).await?;
        Ok(transfer(config, spec, (interface.address, port).into()))
    }

    /// Returns the configured interface, or else the one that leads to `host:port`.
    async fn find_interface(&self, peer: String) -> io::Result<Interface> {
        let name = self.node.network_interface.clone();
        let found = background::run(move || {
            name.map_or_else(|| Interface::towards(&peer), |name| Interface::named(&name))
        });
        found.await.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
    }

    async fn start_and_attach(&self, start: &Start<'_>) -> Result<Launched, ShardError> {
        start.notes.set(format!("starting the engine {}", start.config.name));

        let (events_port, caches) = self.listen_for_events(start).await?;
        let (member, client) = self.connect(start, events_port).await?;
        self.attach(start, member, client, caches).await
    }

    /// Waits until a running engine is ready, and returns its replica. `caches` is empty if the node gets no KV events.
    pub(super) async fn attach(
        &self,
        start: &Start<'_>,
        mut member: Member,
        client: EngineClient,
        mut caches: Vec<KvCache>,
    ) -> Result<Launched, ShardError> {
        let Start { config, shard: shard @ LaunchRequest { spec, .. }, place, link, .. } = start;
        member.lacks_disk_tier = spec.disk_tier().is_some() && start.disk.is_none();

        if let Some(link) = link.clone().filter(|_| place.index > 0) {
            link.wait_until_serving().await?;
            member.record_ready(None);

            // The head passes on the requests of clients, which the log may then quote.
            member.process.iter().for_each(|process| process.note_request());
            member.copies = start.staging.clone().map(FollowerCopies::new);
            return Ok(Launched::Follower(link, Arc::new(member)));
        }

        let (ready, sleep) = member.record().map(|record| (record.ready, record.sleep)).unwrap_or_default();
        let cache_age = ready.as_ref().filter(|_| sleep.is_none()).map(|ready| ready.cold_at.elapsed());
        let cache_epoch = ready.as_ref().map_or(0, |ready| ready.cache_epoch);
        let is_asleep = Arc::new(tokio::sync::Mutex::new(sleep.is_some()));

        let has_events = !caches.is_empty();
        caches.resize_with(spec.shape().data as usize, || KvCache::new(start.disk.as_ref()));
        caches.iter().for_each(|cache| cache.backdate(cache_age.unwrap_or_default()));

        let calls = new_calls(config, shard, client, self.traffic(start, KvCache::new(None))).await;
        let mut calls = calls.map_err(|error| LaunchError::Start(config.name.clone(), error))?;
        calls.transfer = start.transfer;

        let Handshake { task, info, .. } = match ready.and_then(|ready| ready.handshake) {
            Some(earlier) => repeat(config.dialect, earlier, &mut calls),
            None => self.shake_hands(start, &member, &mut calls).await?,
        };

        let traffic: Vec<_> = caches.into_iter().map(|cache| self.traffic(start, cache)).collect();
        for rank in &traffic {
            rank.advance_cache_epoch(cache_epoch);
        }

        let adapters = start.staging.clone().zip(spec.launch.lora).map(|(folder, limits)| {
            let client = calls.client.clone();
            let base = calls.model.clone();
            Arc::new(AdapterSet::new(config, client, base, folder, limits.max_loaded, Arc::clone(&is_asleep)))
        });

        if let Some(adapters) = &adapters {
            adapters.adopt_earlier().await;
        }

        let sizes = spec.parallelism.map(|sizes| sizes.to_string());
        let arguments: Vec<String> = spec.launch.engine_args.iter().cloned().chain(sizes).collect();
        let gpu = shard.gpu.map(DeviceAllocation::traits);
        let takes_images = info.takes_images.unwrap_or(shard.input.takes_images);
        let numerics = numerics::class(config, &arguments, info.version.as_deref(), gpu);
        calls.pull_site = self.pull_site(start, &numerics);

        let replica = AttachedReplica {
            cache_age,
            can_warm_up: has_events && start.transfer.is_none(),
            member,
            ranks: Ranks::new(&calls, traffic, Arc::clone(&is_asleep)),
            adapters,
            sleep_routes: config.kind().sleep_routes,
            is_asleep,
            context: info.context(task, spec.context),
            hangs_when_full: info.hangs_when_full,
            numerics,
            task,
            chat_route: parsers::chat_route(config, calls.api, spec, takes_images),
        };

        // A sleeper leads its group once it has woken.
        if sleep.is_none() {
            replica.lead();
        }

        Ok(Launched::Head(Arc::new(replica)))
    }

    /// Waits for the first token of the head's engine, and asks the engine about itself.
    async fn shake_hands(
        &self,
        start: &Start<'_>,
        member: &Member,
        calls: &mut Calls,
    ) -> Result<Handshake, ShardError> {
        let task = self.wait_until_ready(start, calls, member.process.as_deref()).await;
        let task = task.map_err(|error| match (&start.link, error) {
            (Some(link), error @ LaunchError::Stalled { .. }) => link.blame_stall(error.into()),
            (_, error) => error.into(),
        })?;

        let info = identify(start.config.dialect, start.shard.spec, calls).await;
        if let Some(folder) = &start.disk {
            let version = info.version.as_deref().unwrap_or_default();
            self.disk.check_version(folder, version).map_err(ShardError::transient)?;
        }

        let handshake =
            Handshake { task, model: calls.model.clone(), info_path: calls.api.info_path.to_owned(), info };
        member.record_ready(Some(handshake.clone()));
        Ok(handshake)
    }

    /// Returns the port for the engine's KV events and the cache of each data-parallel rank, if it is to publish them.
    async fn listen_for_events(&self, start: &Start<'_>) -> Result<(Option<u16>, Vec<KvCache>), LaunchError> {
        let is_head = start.place.index == 0;
        if !(is_head && start.shard.spec.task() == ModelTask::Generate && start.config.publishes_kv_events())
        {
            return Ok((None, Vec::new()));
        }

        let listening =
            KvCache::listen(self.env.network.as_ref(), start.shard.spec.shape().data, start.disk.as_ref())
                .await;
        let (port, caches) =
            listening.map_err(|error| LaunchError::Start(start.config.name.clone(), error))?;
        Ok((Some(port), caches))
    }

    fn traffic(&self, Start { config, .. }: &Start<'_>, cache: KvCache) -> Arc<Traffic> {
        // An engine whose batch the node does not set may have a larger one than `sequences`.
        let sequences = config.has_placeholder("{sequences}").then_some(config.sequences);
        let queue = RequestQueue::new(QueueLimits { sequences, session_hold: config.session_hold() }, cache);
        Arc::new(Traffic::new(
            config.sequences,
            self.node.queue_length.map(|length| length.get().into()),
            queue,
            config.stall_limit(),
        ))
    }

    /// Waits for the engine, and pins the model of an externally managed one. Returns what the model computes.
    async fn wait_until_ready(
        &self,
        start: &Start<'_>,
        calls: &mut Calls,
        process: Option<&EngineProcess>,
    ) -> Result<ModelTask, LaunchError> {
        let Start { config, shard, notes, link, .. } = start;
        let spec = shard.spec;
        let task = shard.spec.task();
        let disk = self.env.disk.as_ref();
        let prompt = shard.input.tokenizer.as_ref().and_then(|tokenizer| tokenizer.bos()).unwrap_or_default();

        let unusable = |error| LaunchError::Start(config.name.clone(), error);
        let file = config.address.as_ref().map(|address| NameFile::new(&self.node.data_dir, address, spec));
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
}
