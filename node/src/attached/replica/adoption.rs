//! The adoption of a surviving engine by a shard. It takes the same steps as a start, with the values of the engine's record.

use std::net::Ipv4Addr;

use helixflow_actors::{GpuWatch, ShardError, ShardStatusText};
use helixflow_control::DesiredShard;

use super::engines::AttachedEngines;
use super::launch::Launched;
use super::member::in_group;
use super::record::EngineRecord;
use super::spawn::Start;
use super::survivors::Survivor;
use crate::attached::client::EngineClient;
use crate::attached::config::EngineConfig;
use crate::attached::error::LaunchError;
use crate::attached::plan::settings::{self, launch_settings};
use crate::attached::plan::{LaunchRequest, MemberPlace, transfer};
use crate::attached::traffic::kv_cache::KvCache;
use crate::device::DeviceAllocation;

impl AttachedEngines {
    /// Returns the replica of a survivor. A ready engine is not called, and one that still starts is waited for.
    pub(crate) async fn adopt(
        &self,
        Survivor { member, record, staging, disk }: Survivor,
        shard: LaunchRequest<'_>,
        assignment: &DesiredShard,
        gpus: &GpuWatch,
        notes: &ShardStatusText,
    ) -> Result<Launched, ShardError> {
        let config = self.running_config(&record);
        let mut shard = LaunchRequest { spec: &record.spec, ..shard };
        shard.input.takes_images &= !config.flags(&record.spec).is_text_only();
        member.set_lease(shard.gpu.and_then(DeviceAllocation::lease));

        let _turn = match shard.shared_gpu().filter(|_| record.ready.is_none()) {
            Some((gpu, _)) => Some(self.turns.wait(gpu, notes).await),
            None => None,
        };

        let address = format!("{}:{}", Ipv4Addr::LOCALHOST, record.port);
        let client = EngineClient::new(address, Some(record.key.clone()));
        let client = client.map_err(|error| LaunchError::Start(config.name.clone(), error))?;
        let client = client.with_admin_key(record.admin_key.clone()).with_redactor(member.redactor());

        let link = member.link();
        let start = Start {
            transfer: record.transfer_address.and_then(|address| transfer(&config, &record.spec, address)),
            place: MemberPlace {
                index: link.as_ref().map_or(0, |link| link.index()),
                ..MemberPlace::default()
            },
            offload: record.offload.clone(),
            assignment,
            config,
            shard,
            gpus,
            notes,
            link,
            staging,
            disk,
        };

        let caches = self.resume_events(&start, &record).await;
        in_group(start.link.as_deref(), Box::pin(self.attach(&start, member, client, caches))).await
    }

    /// Listens for the engine's KV events again. The engine serves without them if another program has taken their port.
    async fn resume_events(&self, start: &Start<'_>, record: &EngineRecord) -> Vec<KvCache> {
        let Some(port) = record.events_port else { return Vec::new() };
        let ranks = record.spec.shape().data;

        let listening = KvCache::listen_at(self.env.network.as_ref(), port, ranks, start.disk.as_ref()).await;
        listening.unwrap_or_else(|error| {
            tracing::warn!(port, %error, "the port for the engine's KV events is taken, so routing does not see its evictions");
            Vec::new()
        })
    }

    /// Returns the configuration with which an engine was started, but with the present values of the limits that only the node applies.
    pub(super) fn running_config(&self, record: &EngineRecord) -> EngineConfig {
        let started = EngineConfig { version: record.engine_version(), ..record.config.clone() };
        let Some(present) = self.configured(&started.name) else { return started };

        EngineConfig {
            start_limit_s: present.start_limit_s,
            start_stall_limit_s: present.start_stall_limit_s,
            stall_limit_s: present.stall_limit_s,
            session_hold_s: present.session_hold_s,
            ..started
        }
    }

    /// Returns the keys of the node's configuration with which the engine would start differently now.
    pub(super) fn changed_settings(&self, record: &EngineRecord) -> Vec<String> {
        let Some(present) = self.configured(&record.config.name) else { return vec!["engines".to_owned()] };
        let present = launch_settings(&self.node, present, record.engine_version(), &record.shard);

        settings::changed(&record.settings, &present)
    }

    pub(super) fn configured(&self, name: &str) -> Option<&EngineConfig> {
        self.node.engines.iter().find(|engine| engine.name == name)
    }
}
