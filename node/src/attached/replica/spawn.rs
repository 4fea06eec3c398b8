//! Carries out the launch plan of an engine, or connects to one that runs already.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use helixflow_actors::{GpuWatch, GroupLink, ShardStatusText};

use super::engines::AttachedEngines;
use crate::attached::client::EngineClient;
use crate::attached::config::EngineConfig;
use crate::attached::config::api_key::EngineKey;
use crate::attached::config::redaction::Redactor;
use crate::attached::dialect::offload::Offload;
use crate::attached::dialect::transfer::Transfer;
use crate::attached::disk::DiskFolder;
use crate::attached::error::LaunchError;
use crate::attached::plan::{LaunchPlan, LaunchRequest, MemberPlace, Resources, plan};
use crate::attached::process::container::{ContainerRuntime, cdi_devices};
use crate::attached::process::invocation::{ContainerPlace, EngineInvocation};
use crate::attached::process::shared_memory::SharedMemory;
use crate::attached::process::user::EngineUser;
use crate::attached::process::{EngineProcess, Held};
use crate::device::DeviceAllocation;
use crate::weights::StagingFolder;

/// One start of an engine.
pub(super) struct Start<'a> {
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

impl AttachedEngines {
    /// Returns a client for the engine, and its process unless it is externally managed.
    pub(super) async fn connect(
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

        let process = self.start(start, plan, &key, cdi_devices).map_err(failed)?;
        let client =
            EngineClient::new(format!("{}:{port}", Ipv4Addr::LOCALHOST), Some(key)).map_err(failed)?;
        Ok((
            client.with_admin_key(admin_key).with_redactor(process.redactor.clone()),
            Some(Arc::new(process)),
        ))
    }

    fn configured_key(&self, config: &EngineConfig) -> Result<Option<EngineKey>, LaunchError> {
        let Some(path) = &config.api_key_file else { return Ok(None) };
        let unusable =
            |source| LaunchError::KeyFile { name: config.name.clone(), path: path.clone(), source };
        EngineKey::read(self.env.disk.as_ref(), path).map(Some).map_err(unusable)
    }

    /// Carries out a plan: prepares the engine's user and its log, and starts its program or its container through its guard.
    fn start(
        &self,
        Start { config, shard, staging, offload, disk, .. }: &Start<'_>,
        plan: LaunchPlan,
        key: &EngineKey,
        cdi_devices: BTreeSet<String>,
    ) -> io::Result<EngineProcess> {
        let LaunchPlan { arguments, devices, environment, readable, log_stem, .. } = plan;
        let user = self.node.engine_user.as_deref().map(EngineUser::find).transpose()?;
        let data_dir = &self.node.data_dir;
        let weights_dir = self.node.weights_dir();
        let home = user.as_ref().map(|user| user.prepare(data_dir, &weights_dir, &readable)).transpose()?;

        let environment = devices.into_iter().chain(environment).collect();
        let directory =
            staging.as_ref().filter(|_| shard.spec.shape().is_group()).map(|folder| folder.path.clone());
        let engine = EngineInvocation { directory, arguments, environment, user, home };
        let mut invocation = match ContainerRuntime::of(config) {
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
                engine.in_container(config, place)?
            }
            None => engine.on_machine()?,
        };

        let inherited =
            invocation.base_environment.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
        let own = invocation.environment.iter().map(|(name, value)| (name.as_ref(), value.as_os_str()));
        let redactor = Redactor::new(Some(key), inherited.chain(own));
        let name = self.log_names.take(data_dir, &log_stem, shard.spec.id.clone(), redactor.clone());
        let log = data_dir.join(&name.file);
        let gpus = Arc::new(shard.gpu.and_then(DeviceAllocation::lease).into());

        // A container has a `/dev/shm` of its own.
        let in_shared_memory = offload
            .as_ref()
            .filter(|_| config.kind().offloads_to_shared_memory && invocation.container.is_none());
        let shared_memory = in_shared_memory
            .map(|tiers| SharedMemory::reserve(data_dir, &tiers.engine_id, tiers.host).map(Arc::new))
            .transpose()?;

        let held = Held {
            log: name,
            _disk: Box::new(disk.clone()),
            gpus,
            shared_memory,
            container: invocation.container.take(),
        };
        EngineProcess::start(invocation, log, redactor, held, self.stopping.clone())
    }

    /// Returns a port that is free now. If another program takes it first, the engine ends and is started again.
    async fn free_port(&self) -> io::Result<u16> {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Ok(self.env.network.bind(any).await?.local_addr().port())
    }
}
