//! Carries out the launch plan of an engine, or connects to one that runs already.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use helixflow_actors::{GpuWatch, GroupLink, ShardStatusText};
use helixflow_control::DesiredShard;

use super::engines::AttachedEngines;
use super::member::Member;
use super::record::{EngineRecord, GroupRecord, MachineTime, RecordFile};
use crate::attached::client::EngineClient;
use crate::attached::config::EngineConfig;
use crate::attached::config::api_key::EngineKey;
use crate::attached::dialect::offload::Offload;
use crate::attached::dialect::transfer::Transfer;
use crate::attached::disk::DiskFolder;
use crate::attached::error::LaunchError;
use crate::attached::firewall::Protection;
use crate::attached::plan::settings::launch_settings;
use crate::attached::plan::{LaunchPlan, LaunchRequest, MemberPlace, Resources, plan};
use crate::attached::process::container::{ContainerRuntime, cdi_devices};
use crate::attached::process::invocation::{ContainerPlace, EngineInvocation, Invocation};
use crate::attached::process::kernel_caches::KernelCaches;
use crate::attached::process::shared_memory::SharedMemory;
use crate::attached::process::user::EngineUser;
use crate::attached::process::{EngineProcess, Guard, GuardTerms, Held};
use crate::device::DeviceAllocation;
use crate::weights::StagingFolder;

/// One start of an engine.
pub(super) struct Start<'a> {
    pub(super) assignment: &'a DesiredShard,
    pub(super) config: EngineConfig,
    pub(super) shard: LaunchRequest<'a>,
    pub(super) gpus: &'a GpuWatch,
    pub(super) notes: &'a ShardStatusText,
    pub(super) place: MemberPlace,
    pub(super) link: Option<Arc<GroupLink>>,
    /// The folder for the engine's adapters, if it takes any.
    pub(super) staging: Option<Arc<StagingFolder>>,
    pub(super) transfer: Option<Transfer>,
    pub(super) offload: Option<Offload>,
    pub(super) disk: Option<Arc<DiskFolder>>,
}

/// The ports and the keys with which the node and an engine reach each other.
struct EngineEndpoint {
    port: u16,
    events_port: Option<u16>,
    key: EngineKey,
    admin_key: Option<EngineKey>,
}

impl AttachedEngines {
    /// Starts the engine unless it is externally managed. Returns its member, and a client for it.
    pub(super) async fn connect(
        &self,
        start: &Start<'_>,
        events_port: Option<u16>,
    ) -> Result<(Member, EngineClient), LaunchError> {
        let Start { config, shard, gpus, place, link, .. } = start;
        let failed = |error| LaunchError::Start(config.name.clone(), error);
        let key = self.configured_key(config)?;
        if let Some(address) = &config.address {
            let client = EngineClient::new(address.clone(), key).map_err(failed)?;
            return Ok((Member::new(config, link.clone(), None), client));
        }

        self.stopping.wait().await;
        let free = match shard.shared_gpu().filter(|_| config.kind().counts_free_memory) {
            Some((gpu, _)) => gpus.free_memory(&gpu).await,
            None => None,
        };

        let key = key.unwrap_or_else(|| EngineKey::generate(self.env.random.as_ref()));
        let admin_key = EngineKey::generate(self.env.random.as_ref());
        let cdi_devices = cdi_devices(config, shard.gpu.map(|gpus| gpus.traits().kind)).await;

        let port = self.free_port().await.map_err(failed)?;
        let threads = self.node.threads();
        let transfer = start.transfer;
        let resources = Resources {
            port,
            events_port,
            key: &key,
            admin_key: &admin_key,
            threads,
            free,
            place,
            transfer,
            offload: start.offload.as_ref(),
        };

        let plan = plan(config, shard, &resources);
        let plan =
            plan.map_err(|unknown| failed(io::Error::other(format!("unknown placeholder {{{unknown}}}"))))?;
        let admin_key = plan.has_admin_key.then_some(admin_key);

        let address = format!("{}:{port}", Ipv4Addr::LOCALHOST);
        let client = EngineClient::new(address, Some(key.clone())).map_err(failed)?;
        let client = client.with_admin_key(admin_key.clone());

        let access = EngineEndpoint { port, events_port, key, admin_key };
        let folder_name = format!("{:016x}", self.env.random.next_u64());
        let protection = self.protect(start, &folder_name).await.map_err(failed)?;

        let engine =
            self.start(start, plan, access, cdi_devices, folder_name, protection.as_ref()).map_err(failed)?;
        let member = Member::new(config, link.clone(), Some(engine));

        let client = client.with_redactor(member.redactor());
        Ok((member, client))
    }

    fn configured_key(&self, config: &EngineConfig) -> Result<Option<EngineKey>, LaunchError> {
        let Some(path) = &config.api_key_file else { return Ok(None) };
        let unusable =
            |source| LaunchError::KeyFile { name: config.name.clone(), path: path.clone(), source };
        EngineKey::read(self.env.disk.as_ref(), path).map(Some).map_err(unusable)
    }

    /// Prepares the engine's user, and returns the command that runs its program or its container.
    fn invocation(
        &self,
        Start { config, shard, staging, offload, .. }: &Start<'_>,
        plan: LaunchPlan,
        cdi_devices: BTreeSet<String>,
        protection: Option<&Protection>,
    ) -> io::Result<Invocation> {
        let LaunchPlan { arguments, devices, environment, readable, .. } = plan;
        let user = self.node.engine_user.as_deref().map(EngineUser::find).transpose()?;
        let data_dir = &self.node.data_dir;
        let weights_dir = self.node.weights_dir();
        let home = user.as_ref().map(|user| user.prepare(data_dir, &weights_dir, &readable)).transpose()?;
        let user = user.map(|user| user.with_own_group(protection.map(|protection| protection.group)));

        let environment = devices.into_iter().chain(environment).collect();
        let directory =
            staging.as_ref().filter(|_| shard.spec.shape().is_group()).map(|folder| folder.path.clone());
        let engine = EngineInvocation { directory, arguments, environment, user, home };

        match ContainerRuntime::of(config) {
            Some(runtime) => {
                let place = ContainerPlace {
                    runtime,
                    name: format!("helixflow-{}-{:016x}", config.name, self.env.random.next_u64()),
                    data_dir,
                    model: Some(&readable),
                    adapters: staging.as_ref().map(|folder| folder.path.clone()),
                    gpu_kind: shard.gpu.map(|gpus| gpus.traits().kind),
                    cdi_devices,
                    is_in_group: shard.spec.shape().is_group(),
                    transfers: shard.spec.launch.prefill.is_some(),
                    offload: offload.as_ref(),
                };
                engine.in_container(config, place)
            }
            None => engine.on_machine(),
        }
    }

    /// Carries out a plan: starts the engine through its guard, and records it for the node's next process.
    fn start(
        &self,
        start: &Start<'_>,
        plan: LaunchPlan,
        access: EngineEndpoint,
        cdi_devices: BTreeSet<String>,
        folder_name: String,
        protection: Option<&Protection>,
    ) -> io::Result<(EngineProcess, RecordFile)> {
        let Start { config, shard, offload, disk, .. } = start;
        let data_dir = &self.node.data_dir;
        let log_stem = plan.log_stem.clone();

        let invocation = self.invocation(start, plan, cdi_devices, protection)?;
        let container = invocation.guard.container.clone();
        let redactor = invocation.redactor(Some(&access.key));
        let log_name = self.log_names.take(data_dir, &log_stem, shard.spec.id.clone(), redactor.clone());
        let log = data_dir.join(&log_name.file);

        // A container has a `/dev/shm` of its own.
        let in_shared_memory =
            offload.as_ref().filter(|_| config.kind().offloads_to_shared_memory && container.is_none());
        let shared_memory = in_shared_memory
            .map(|tiers| SharedMemory::reserve(data_dir, &tiers.engine_id, tiers.host).map(Arc::new))
            .transpose()?;

        let held = Held {
            log: log_name,
            _disk: Box::new(disk.clone()),
            gpus: Arc::new(shard.gpu.and_then(DeviceAllocation::lease).into()),
            shared_memory,
            container,
        };

        let terms = GuardTerms {
            data_dir,
            name: folder_name,
            orphan_timeout: self.node.orphan_timeout(),
            owner: self.node.owner,
        };
        let guard = Guard::start(invocation, &terms, &log)?;

        let file = RecordFile::new(guard.folder.clone(), self.new_record(start, access, &held));
        file.update(|record| record.guard = guard.pid);

        let kernels = KernelCaches::of(&self.node, config);
        Ok((EngineProcess::watch(guard, log, kernels, redactor, held, self.stopping.clone()), file))
    }

    fn new_record(&self, start: &Start<'_>, access: EngineEndpoint, held: &Held) -> EngineRecord {
        let Start { assignment, config, shard, link, staging, transfer, offload, .. } = start;
        let EngineEndpoint { port, events_port, key, admin_key } = access;
        let configured = self.configured(&config.name).unwrap_or(config);

        EngineRecord {
            shard: (*assignment).clone(),
            gpus: shard.gpu.map(DeviceAllocation::gpus).unwrap_or_default(),
            config: config.clone(),
            spec: shard.spec.clone(),
            version: config.version.map(|version| version.0),
            settings: launch_settings(&self.node, configured, config.version, assignment),

            port,
            events_port,
            key,
            admin_key,
            transfer_address: transfer.map(|transfer| transfer.address),
            offload: offload.clone(),
            group: link.as_deref().and_then(GroupRecord::of),

            guard: None,
            container: held.container.clone(),
            log: held.log.file.clone(),
            staging: staging.as_deref().map(StagingFolder::name),
            has_shared_memory: held.shared_memory.is_some(),

            started: MachineTime::now(),
            ready: None,
            sleep: None,
        }
    }

    /// Returns a port that is free now. If another program takes it first, the engine ends and is started again.
    async fn free_port(&self) -> io::Result<u16> {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Ok(self.env.network.bind(any).await?.local_addr().port())
    }
}
