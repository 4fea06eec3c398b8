//! This node's member of a replica's group, which usually has no other. It tells the group about its engine, and on the head ends the
//! requests that a lost member would leave hanging.

use std::sync::{Arc, Weak};
use std::time::Duration;

use helixflow_actors::{EngineActivity, GpuLease, GroupLink, ShardError};
use helixflow_control::DesiredShard;
use helixflow_model::EngineVersion;
use helixflow_model::Permille;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::record::{
    EngineRecord, GroupRecord, Handshake, MachineTime, ReadyRecord, RecordFile, SleepRecord,
};
use crate::attached::client::adapter_copies::FollowerCopies;
use crate::attached::config::EngineConfig;
use crate::attached::config::redaction::Redactor;
use crate::attached::process::EngineProcess;
use crate::attached::process::table::{is_stopped, tree};
use crate::attached::traffic::Traffic;
use crate::background;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest interval between two scans of all processes of the machine.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// A member whose engine has been started. Dropping it ends the engine and the group.
pub(crate) struct Member {
    name: String,
    start_stall_limit: Duration,
    /// The longest time that the engine may take to sleep or to wake.
    pub(super) stall_limit: Duration,
    /// `None` in a group of one. A sleeper joins a new group when it wakes.
    group: Mutex<Option<Membership>>,
    /// `None` for an engine that somebody else runs.
    pub(super) process: Option<Arc<EngineProcess>>,
    /// The adapters of a follower, if the replica takes any.
    pub(crate) copies: Option<FollowerCopies>,
    /// Present together with `process`.
    record: Option<RecordFile>,
    /// The keys of the node's configuration that have changed since the engine started.
    pub(crate) changed_settings: Vec<String>,
    /// Whether the engine was started without the disk tier of its deployment.
    pub(crate) lacks_disk_tier: bool,
    /// The version that the engine had at its start.
    pub(crate) engine_version: Option<EngineVersion>,
}

struct Membership {
    link: Arc<GroupLink>,
    tasks: Vec<AbortOnDropHandle<()>>,
}

/// Runs a member's work until its group ends. If the work fails, that ends the group.
pub(crate) async fn in_group<T>(
    link: Option<&GroupLink>,
    work: impl Future<Output = Result<T, ShardError>>,
) -> Result<T, ShardError> {
    let Some(link) = link else { return work.await };
    tokio::select! {
        biased;
        error = link.failed() => Err(error),
        outcome = work => outcome.inspect_err(|error| link.fail(error.to_string())),
    }
}

impl Member {
    pub(super) fn new(
        config: &EngineConfig,
        link: Option<Arc<GroupLink>>,
        engine: Option<(EngineProcess, RecordFile)>,
    ) -> Self {
        let (process, record) = engine.unzip();
        let member = Self {
            name: config.name.clone(),
            start_stall_limit: config.start_stall_limit(),
            stall_limit: config.stall_limit(),
            group: Mutex::default(),
            process: process.map(Arc::new),
            copies: None,
            record,
            changed_settings: Vec::new(),
            lacks_disk_tier: false,
            engine_version: config.version,
        };
        member.join(link);
        member
    }

    /// Joins a group, and leaves the earlier one.
    pub(crate) fn join(&self, link: Option<Arc<GroupLink>>) {
        *self.group.lock() = link.map(|link| {
            let watch = |process| {
                watch_process(self.name.clone(), Arc::clone(&link), process, self.start_stall_limit)
            };
            let watches = self.process.iter().map(Arc::downgrade).map(watch);
            Membership { tasks: watches.map(tokio::spawn).map(AbortOnDropHandle::new).collect(), link }
        });
    }

    pub(crate) fn link(&self) -> Option<Arc<GroupLink>> {
        self.group.lock().as_ref().map(|group| Arc::clone(&group.link))
    }

    /// Returns whether neither the engine nor the group has ended.
    pub(crate) fn is_alive(&self) -> bool {
        self.process.iter().all(|process| process.ended().is_none())
            && self.link().is_none_or(|link| link.failure().is_none())
    }

    /// Sets the lease of the engine's GPUs, which lasts until it exits. Without one, other replicas can start on them.
    pub(crate) fn set_lease(&self, lease: Option<Arc<GpuLease>>) {
        if let Some(process) = &self.process {
            process.set_lease(lease);
        }
    }

    pub(super) fn redactor(&self) -> Redactor {
        self.process.as_ref().map(|process| process.redactor.clone()).unwrap_or_default()
    }

    /// Returns the engine's record, unless somebody else runs the engine.
    pub(super) fn record(&self) -> Option<EngineRecord> {
        self.record.as_ref().map(RecordFile::read)
    }

    fn update_record(&self, change: impl FnOnce(&mut EngineRecord)) {
        if let Some(file) = &self.record {
            file.update(change);
        }
    }

    /// Records the end of the engine's start, by which it has also mapped its host tier.
    pub(super) fn record_ready(&self, handshake: Option<Handshake>) {
        self.process.iter().for_each(|process| process.unlink_shared_memory());

        self.update_record(|record| {
            let start_time = record.started.elapsed();
            record.ready.get_or_insert(ReadyRecord {
                start_time,
                cold_at: MachineTime::now(),
                cache_epoch: 0,
                handshake,
            });
        });
    }

    /// Records that the engine's cache has been abandoned, so that the node's next process does not return to the old blocks.
    pub(super) fn record_cache_epoch(&self, epoch: u64) {
        self.update_record(|record| {
            if let Some(ready) = &mut record.ready {
                ready.cold_at = MachineTime::now();
                ready.cache_epoch = epoch;
            }
        });
    }

    /// Records that the engine sleeps, and keeps this share of each GPU's memory.
    pub(crate) fn record_sleep(&self, gpu_memory: Permille) {
        self.update_record(|record| {
            record.sleep = Some(SleepRecord { since: MachineTime::now(), gpu_memory });
        });
    }

    /// Records that the engine has woken for a shard, in the member's present group.
    pub(crate) fn record_wake(&self, shard: &DesiredShard) {
        let group = self.link().and_then(|link| GroupRecord::of(&link));

        self.update_record(|record| {
            record.shard = shard.clone();
            record.group = group;
            record.sleep = None;

            if let Some(ready) = &mut record.ready {
                ready.cold_at = MachineTime::now();
            }
        });
    }

    /// Begins to serve as the head, with the requests of each data-parallel rank.
    pub(super) fn serve(&self, traffic: Vec<Arc<Traffic>>) {
        let Some(Membership { link, tasks }) = &mut *self.group.lock() else { return };
        let link = Arc::clone(link);
        tasks.push(AbortOnDropHandle::new(tokio::spawn(async move {
            while link.failure().is_none() {
                link.serve(
                    traffic.iter().any(|rank| rank.load().active > 0),
                    traffic.iter().map(|rank| rank.progress().steps).sum(),
                );

                if link.is_suspect() {
                    traffic.iter().for_each(|rank| rank.interrupt_if_silent());
                }

                sleep(SAMPLE_INTERVAL).await;
            }

            traffic.iter().for_each(|rank| rank.stop());
        })));
    }
}

async fn watch_process(
    name: String,
    link: Arc<GroupLink>,
    process: Weak<EngineProcess>,
    start_stall_limit: Duration,
) {
    let Some(engine) = process.upgrade() else { return };
    let guard = engine.guard;
    let mut progress = Some(engine.start_progress(start_stall_limit));

    // This task must not keep the engine running.
    drop(engine);

    let scan_interval = SCAN_INTERVAL.min(start_stall_limit / 10);
    let mut processes = Vec::new();
    let mut next_scan = Instant::now();
    let mut was_serving = false;
    while let Some(ended) = process.upgrade().map(|process| process.ended()) {
        if let Some(how) = ended {
            return link.fail(format!("the engine {name} {how}"));
        }

        let mut has_progress = false;
        let is_serving = link.is_serving();

        // The engine has all its processes once it serves.
        if Instant::now() >= next_scan || std::mem::replace(&mut was_serving, is_serving) != is_serving {
            let mut sampled = progress.take().filter(|_| !is_serving);
            let scan = move || {
                (
                    sampled.as_mut().is_some_and(|activity| activity.sample()),
                    sampled,
                    guard.map(tree).unwrap_or_default(),
                )
            };
            (has_progress, progress, processes) = background::run(scan).await.unwrap_or_default();
            next_scan = Instant::now() + if is_serving { SCAN_INTERVAL } else { scan_interval };
        }

        link.record(EngineActivity { is_frozen: processes.iter().copied().any(is_stopped), has_progress });
        sleep(SAMPLE_INTERVAL).await;
    }
}
