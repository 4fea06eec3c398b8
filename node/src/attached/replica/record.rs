//! The record of a running engine: all that a restarted node needs to adopt it.
//!
//! The record is written by one release and read by the next, so a new field needs a default. An engine whose record cannot be read is stopped.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use helixflow_actors::{GroupLink, GroupSession, SurvivingEngine};
use helixflow_control::DesiredShard;
use helixflow_model::{EngineVersion, GpuId, ModelSpec, ModelTask, Permille};
use helixflow_proto::v1::Rendezvous;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::attached::config::EngineConfig;
use crate::attached::config::api_key::EngineKey;
use crate::attached::dialect::EngineInfo;
use crate::attached::dialect::offload::Offload;
use crate::attached::process::container::LabelledContainers;
use crate::attached::process::folder::EngineFolder;

/// A moment on the machine's monotonic clock, which all processes of one boot share.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MachineTime(Duration);

impl MachineTime {
    pub(crate) fn now() -> Self {
        Self(clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default())
    }

    pub(crate) fn elapsed(self) -> Duration {
        Self::now().0.saturating_sub(self.0)
    }
}

/// One engine. The record contains the engine's keys, and so has no `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EngineRecord {
    /// The shard for which the engine has been started or woken.
    pub(crate) shard: DesiredShard,
    pub(crate) gpus: Vec<GpuId>,
    /// The engine's configuration and its model, as the recipe has changed them.
    pub(super) config: EngineConfig,
    pub(super) spec: ModelSpec,
    /// The engine's version at its start, which selects `version_arguments`.
    pub(super) version: Option<[u32; 3]>,
    /// A hash of each setting of the node that has shaped the start.
    pub(super) settings: BTreeMap<String, String>,

    pub(super) port: u16,
    pub(super) events_port: Option<u16>,
    pub(super) key: EngineKey,
    pub(super) admin_key: Option<EngineKey>,
    pub(super) transfer_address: Option<SocketAddr>,
    pub(super) offload: Option<Offload>,
    pub(super) group: Option<GroupRecord>,

    pub(super) guard: Option<i32>,
    pub(super) container: Option<LabelledContainers>,
    /// The name of the engine's log in the data directory.
    pub(super) log: String,
    /// The name of the folder with the engine's adapters.
    pub(super) staging: Option<String>,
    pub(super) has_shared_memory: bool,

    pub(super) started: MachineTime,
    /// `None` while the engine starts.
    pub(super) ready: Option<ReadyRecord>,
    /// `None` unless the engine has fallen asleep, and has not finished waking.
    pub(crate) sleep: Option<SleepRecord>,
}

/// The start of the group to which an engine belongs.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct GroupRecord {
    attempt: u64,
    host: String,
    port: u32,
    rpc_port: u32,
    sequences: u32,
}

/// An engine that has become ready.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReadyRecord {
    pub(super) start_time: Duration,
    /// When the engine's cache was last empty.
    pub(super) cold_at: MachineTime,
    /// The cache epoch since failed checks have last cleared the cache, or else 0.
    #[serde(default)]
    pub(super) cache_epoch: u64,
    /// `None` for a follower.
    pub(super) handshake: Option<Handshake>,
}

/// The answers of an engine after its start. A busy or sleeping engine might not repeat them in time.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Handshake {
    pub(super) task: ModelTask,
    /// The engine's name for the model.
    pub(super) model: String,
    /// The path at which the engine has described itself, which tells its API.
    pub(super) info_path: String,
    pub(super) info: EngineInfo,
}

/// An engine that sleeps.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SleepRecord {
    pub(crate) since: MachineTime,
    /// The share of each GPU's memory that the engine keeps.
    pub(crate) gpu_memory: Permille,
}

impl GroupRecord {
    pub(super) fn of(link: &GroupLink) -> Option<Self> {
        let Rendezvous { host, port, rpc_port, sequences } = link.rendezvous().clone();
        Some(Self { attempt: link.attempt()?, host, port, rpc_port, sequences })
    }
}

impl EngineRecord {
    /// Returns whether the engine is awake, and runs this generation of the replica with these weights.
    pub(super) fn runs(&self, shard: &DesiredShard) -> bool {
        let own = &self.shard;
        let is_same_model = own.spec.id == shard.spec.id && own.spec.sha256 == shard.spec.sha256;

        self.sleep.is_none() && own.fence() == shard.fence() && is_same_model
    }

    pub(super) fn progress(&self) -> SurvivingEngine {
        match &self.ready {
            Some(ready) => SurvivingEngine::Ready(ready.start_time),
            None => SurvivingEngine::Starting(self.started.elapsed()),
        }
    }

    pub(super) fn engine_version(&self) -> Option<EngineVersion> {
        self.version.map(EngineVersion)
    }

    pub(super) fn group_session(&self) -> Option<GroupSession> {
        let GroupRecord { attempt, host, port, rpc_port, sequences } = self.group.clone()?;

        Some(GroupSession {
            attempt,
            rendezvous: Rendezvous { host, port, rpc_port, sequences },
            has_served: self.ready.is_some(),
            is_asleep: self.sleep.is_some(),
        })
    }
}

/// A record with the folder in which it is kept.
pub(super) struct RecordFile {
    folder: EngineFolder,
    record: Box<Mutex<EngineRecord>>,
}

impl RecordFile {
    pub(super) fn new(folder: EngineFolder, record: EngineRecord) -> Self {
        Self { folder, record: Box::new(Mutex::new(record)) }
    }

    pub(super) fn read(&self) -> EngineRecord {
        self.record.lock().clone()
    }

    /// Changes the record, and saves it. A full disk must not stop a running engine, so it only prevents the adoption.
    pub(super) fn update(&self, change: impl FnOnce(&mut EngineRecord)) {
        let mut record = self.record.lock();
        change(&mut record);

        if let Err(error) = self.folder.write_record(&*record) {
            self.folder.remove_record();
            tracing::warn!(
                model = %record.shard.spec.id, %error,
                "the engine's record is not saved, so a restart of the node would restart the engine; check the disk"
            );
        }
    }
}
