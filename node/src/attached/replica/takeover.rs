//! The search for [survivors](super::survivors) at the start of a node, which also removes what its earlier process has left besides them.

use std::sync::Arc;

use helixflow_actors::{EngineStop, ShardError};
use helixflow_model::StopEvidence;

use super::engines::AttachedEngines;
use super::member::Member;
use super::record::{EngineRecord, RecordFile};
use super::survivors::Survivor;
use crate::attached::config::redaction::Redactor;
use crate::attached::process::container::remove_containers;
use crate::attached::process::folder::{EngineEnd, EngineFolder, GuardOrder, GuardPipe};
use crate::attached::process::kernel_caches::KernelCaches;
use crate::attached::process::shared_memory::SharedMemory;
use crate::attached::process::table::environment;
use crate::attached::process::{EngineProcess, Guard, Held, describe_exit};
use crate::background;
use crate::weights::StagingFolder;

impl AttachedEngines {
    /// Takes over the engines of the node's earlier process, and removes all else that it has left. Returns those that sleep.
    ///
    /// Call this before the node answers the heartbeats of groups, which would otherwise take its members for lost.
    pub(crate) async fn find_survivors(&self) -> Vec<Survivor> {
        let folders = EngineFolder::list(&self.node.data_dir);
        let survivors: Vec<Survivor> =
            folders.into_iter().filter_map(|folder| self.take_over(folder)).collect();
        self.remove_leftovers(&survivors).await;

        let (asleep, awake) = survivors.into_iter().partition(|survivor| survivor.record.sleep.is_some());
        *self.survivors.awake.lock() = awake;
        asleep
    }

    /// Returns the engine of a folder if it can be adopted, and otherwise stops it.
    fn take_over(&self, folder: EngineFolder) -> Option<Survivor> {
        let pipe = folder.connect().ok();
        let record = folder.read_record::<EngineRecord>();

        match (pipe, record, folder.end()) {
            (Some(pipe), Ok(record), None) => return Some(self.survivor(folder, pipe, record)),
            (_, Ok(record), Some(end)) => self.note_missed_stop(&record, end),
            (Some(_), Err(error), None) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(path = %folder.path.display(), kind = %error.kind(), "an engine's record cannot be read, so the engine is stopped");
            }
            _ => {}
        }

        self.stopping.discard(folder);
        None
    }

    fn survivor(&self, folder: EngineFolder, pipe: GuardPipe, record: EngineRecord) -> Survivor {
        let data_dir = &self.node.data_dir;
        let model = &record.shard.spec.id;
        tracing::info!(%model, engine = record.config.name, "an engine has outlived the node's earlier process");

        pipe.send(GuardOrder::OrphanTimeout(self.node.orphan_timeout()));
        let pid = record.guard.filter(|pid| pipe.is_read_by(*pid));

        // The secrets in the node's own environment may have changed since.
        let variables = pid.map(environment).unwrap_or_default();
        let variables = variables.iter().map(|(name, value)| (name.as_os_str(), value.as_os_str()));
        let redactor = Redactor::new(Some(&record.key), variables);

        let offload = record.offload.as_ref();
        let disk = offload.and_then(|tiers| tiers.folder.as_deref()).zip(record.spec.disk_tier());
        let disk = disk.map(|(path, quota)| self.disk.reopen(path, quota));
        let shared_memory = offload.filter(|_| record.has_shared_memory);

        let held = Held {
            log: self.log_names.resume(data_dir, record.log.clone(), model.clone(), redactor.clone()),
            _disk: Box::new(disk.clone()),
            gpus: Arc::default(),
            container: record.container.clone(),
            shared_memory: shared_memory.map(|tiers| Arc::new(SharedMemory::of(data_dir, &tiers.engine_id))),
        };

        let guard = Guard { folder: folder.clone(), pipe, pid, child: None };
        let log = data_dir.join(&record.log);
        let kernels = KernelCaches::of(&self.node, &record.config);
        let process = EngineProcess::watch(guard, log, kernels, redactor, held, self.stopping.clone());
        if record.ready.is_some() {
            process.note_request();
        }

        let group = record.shard.replica.group.as_ref().zip(record.group_session());
        let link =
            group.map(|(group, session)| Arc::new(self.groups.resume(record.shard.fence(), group, session)));
        let file = RecordFile::new(folder, record.clone());

        let config = self.running_config(&record);
        let mut member = Member::new(&config, link, Some((process, file)));
        member.changed_settings = self.changed_settings(&record);

        let gid = self.access(&config).map(|access| access.gid);
        let staging =
            record.staging.as_ref().map(|name| Arc::new(StagingFolder::reopen(data_dir, name, gid)));
        Survivor { member, record, staging, disk }
    }

    /// Keeps the end of a ready engine for the node's reports. Its log may quote a prompt, and is left out.
    fn note_missed_stop(&self, record: &EngineRecord, end: EngineEnd) {
        let name = &record.config.name;
        let (evidence, message) = match end {
            EngineEnd::Exited(code) => (
                StopEvidence::Exited,
                format!("the engine {name} {} while its node was away", describe_exit(code)),
            ),
            EngineEnd::Orphaned(seconds) => (
                StopEvidence::AbsentNode,
                format!("the engine {name} was stopped after its node had been away for {seconds} s"),
            ),
            EngineEnd::Stopped => return,
        };

        let model = &record.shard.spec.id;
        tracing::warn!(%model, "{message}");

        // All members of a group fail together, so only its head counts.
        let is_head = record.shard.replica.group.as_ref().is_none_or(|group| group.rank == 0);
        if is_head && record.ready.is_some() && record.sleep.is_none() {
            let stop = EngineStop { evidence, error: ShardError::transient(message) };
            self.survivors.missed_stops.lock().push((record.shard.clone(), stop));
        }
    }

    /// Removes the adapters, the shared memory and the containers that belong to no survivor.
    async fn remove_leftovers(&self, survivors: &[Survivor]) {
        let data_dir = self.node.data_dir.clone();
        let records = || survivors.iter().map(|survivor| &survivor.record);

        let folders: Vec<&str> = records().filter_map(|record| record.staging.as_deref()).collect();
        StagingFolder::clear(&data_dir, &folders);

        let offloads = records().filter_map(|record| record.offload.as_ref());
        let engine_ids: Vec<&str> = offloads.map(|tiers| tiers.engine_id.as_str()).collect();
        SharedMemory::remove_leftovers(&data_dir, &engine_ids);

        if self.node.engines.iter().all(|engine| engine.image.is_none()) {
            return;
        }

        // A runtime that is down keeps only its engines from starting, not the node.
        let engines = self.node.engines.clone();
        let labels: Vec<String> =
            records().filter_map(|record| Some(record.container.clone()?.label)).collect();
        match background::run(move || remove_containers(&engines, &data_dir, &labels)).await {
            Some(Ok(0)) | None => {}
            Some(Ok(containers)) => tracing::info!(containers, "containers of an earlier run are removed"),
            Some(Err(error)) => tracing::warn!(%error, "containers of an earlier run may still be there"),
        }
    }
}
