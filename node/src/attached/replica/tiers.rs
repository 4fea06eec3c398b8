//! The tiers of the KV cache for one start of an engine.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use helixflow_actors::GroupLink;
use helixflow_model::{EngineVersion, Fence, KvPeer, ModelSpec};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::engines::AttachedEngines;
use super::spawn::Start;
use crate::attached::config::EngineConfig;
use crate::attached::dialect::offload::{Offload, PullEndpoint};
use crate::attached::disk::DiskFolder;
use crate::attached::plan::interface::Interface;
use crate::attached::plan::{LaunchRequest, numerics};
use crate::attached::request::pull::PullSite;
use crate::device::DeviceAllocation;

impl AttachedEngines {
    /// Returns the folder of a replica's disk tier, if it has one. vLLM itself does not keep weights or releases apart. Any argument
    /// might change the type or the layout of the cache, so all of them count. Adapters have their own salts.
    ///
    /// The tier is only a cache, so the replica starts without it if its disk has failed.
    pub(super) async fn open_disk_tier(
        &self,
        config: &EngineConfig,
        shard: &LaunchRequest<'_>,
    ) -> Option<Arc<DiskFolder>> {
        let LaunchRequest { spec, gpu, .. } = shard;
        let quota = spec.disk_tier()?;

        let version = self.probes.answer(config).await.and_then(Result::ok).map(|facts| facts.version);
        let class = numerics::class(
            config,
            &spec.launch.engine_args,
            version.as_deref(),
            gpu.map(DeviceAllocation::traits),
        );

        let product = self.gpu_name(gpu.and_then(|gpus| gpus.gpus().pop()).as_ref());
        let layout =
            json!([spec.sha256, class, config.generate_arguments, spec.shape(), spec.context, product]);

        match self.disk.open(spec.id.clone(), layout.to_string(), quota).await {
            Ok(folder) => Some(folder),
            Err(error) => {
                tracing::warn!(model = %spec.id, %error, "the engine starts without its disk tier");
                None
            }
        }
    }

    /// Deletes the blocks of a replica's pool, unless an earlier start of this generation has done so.
    pub(crate) async fn clear_disk_tier(&self, spec: &ModelSpec, fence: Fence) {
        if spec.disk_tier().is_none() {
            return;
        }

        // The engine before may still be writing.
        self.stopping.wait().await;

        // A disk on which this fails is found to have failed when the tier is opened.
        if let Err(error) = self.disk.clear_once(spec.id.clone(), fence).await {
            tracing::warn!(model = %spec.id, %error, "cannot clear the KV cache on disk");
        }
    }

    /// Returns the place at which other engines may pull from a replica. The head of a group has only its own part of each block,
    /// and the prefill replicas of a deployment have transfers of their own.
    pub(super) async fn open_pulls(
        &self,
        config: &EngineConfig,
        spec: &ModelSpec,
    ) -> io::Result<Option<PullEndpoint>> {
        let is_possible =
            spec.host_tier().is_some() && !spec.shape().is_group() && spec.launch.prefill.is_none();
        let Some((network, since)) =
            self.node.kv_pull_network.zip(config.kind().pulls_since).filter(|_| is_possible)
        else {
            return Ok(None);
        };

        let facts = self.probes.answer(config).await.and_then(Result::ok);
        if facts
            .and_then(|facts| EngineVersion::reported(&facts.version))
            .is_some_and(|version| version < since)
        {
            tracing::warn!(engine = config.name, %since, "the engine is too old for kv_pull_network: upgrade it");
            return Ok(None);
        }

        let Interface { name, address } = Interface::within(network)?;
        let port = self.groups.free_ports(address, spec.shape().data as u16).await?;
        Ok(Some(PullEndpoint { address: SocketAddr::new(address, port), interface: name }))
    }

    /// Returns the terms on which a started engine pulls. Blocks fit wherever they would fit on disk, and also across contexts. vLLM
    /// refuses a peer that has the model at another path.
    pub(super) fn pull_site(
        &self,
        Start { config, shard, offload, .. }: &Start<'_>,
        numerics: &str,
    ) -> Option<PullSite> {
        let LaunchRequest { spec, gpu, input, model } = shard;
        let address = offload.as_ref()?.pulls.as_ref()?.address;
        let overrides_rope = config
            .command
            .iter()
            .chain(&spec.launch.engine_args)
            .any(|argument| argument.contains("long_factor"));
        let context = (input.has_long_rope || overrides_rope).then_some(spec.context);

        let product = self.gpu_name(gpu.and_then(|gpus| gpus.gpus().pop()).as_ref());
        let layout = json!([
            spec.sha256,
            numerics,
            config.generate_arguments,
            context,
            product,
            model.to_string_lossy()
        ]);
        let layout = u64::from_le_bytes(*Sha256::digest(layout.to_string()).first_chunk()?);
        Some(PullSite { own: KvPeer { address, layout }, network: self.node.kv_pull_network? })
    }

    pub(super) fn offload(
        &self,
        spec: &ModelSpec,
        folder: Option<&DiskFolder>,
        link: Option<&GroupLink>,
        pulls: Option<PullEndpoint>,
    ) -> Option<Offload> {
        let host = spec.host_tier()?;
        let start = link.and_then(GroupLink::attempt).unwrap_or_else(|| self.env.random.next_u64());
        Some(Offload {
            host,
            folder: folder.map(|folder| folder.path.clone()),
            engine_id: format!("helixflow-{start:016x}"),
            pulls,
        })
    }
}
