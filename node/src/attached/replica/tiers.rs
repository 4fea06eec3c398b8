//! The tiers of the KV cache for one start of an engine.

use std::io;
use std::sync::Arc;

use helixflow_actors::GroupLink;
use helixflow_model::ModelSpec;
use serde_json::json;

use super::engines::AttachedEngines;
use crate::attached::config::EngineConfig;
use crate::attached::dialect::offload::Offload;
use crate::attached::disk::DiskFolder;
use crate::attached::plan::{LaunchRequest, numerics};
use crate::device::DeviceAllocation;

impl AttachedEngines {
    /// Returns the folder of a replica's disk tier, if it has one. vLLM itself does not keep weights or releases apart. Any argument
    /// might change the type or the layout of the cache, so all of them count. Adapters have their own salts.
    pub(super) async fn open_disk_tier(
        &self,
        config: &EngineConfig,
        shard: &LaunchRequest<'_>,
    ) -> io::Result<Option<Arc<DiskFolder>>> {
        let LaunchRequest { spec, gpu, .. } = shard;
        let Some(quota) = spec.disk_tier() else { return Ok(None) };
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
        self.disk.open(&spec.id, &layout.to_string(), quota).map(Some)
    }

    pub(super) fn offload(
        &self,
        spec: &ModelSpec,
        folder: Option<&DiskFolder>,
        link: Option<&GroupLink>,
    ) -> Option<Offload> {
        let host = spec.host_tier()?;
        let start = link.and_then(GroupLink::attempt).unwrap_or_else(|| self.env.random.next_u64());
        Some(Offload {
            host,
            folder: folder.map(|folder| folder.path.clone()),
            engine_id: format!("helixflow-{start:016x}"),
        })
    }
}
