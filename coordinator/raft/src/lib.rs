//! Raft: the cluster's only database. openraft is used in this crate only.
//!
//! `log` is the durable log, `state_machine` applies it to the pure `ClusterState`, `network` and `server` are the
//! client and the service of the Raft port, `record` and `codec` define what is stored and sent. The rest of the
//! coordinator uses [`Handle`].

mod backup;
mod batches;
mod bootstrap;
mod codec;
mod deadlines;
mod describe;
mod disaster_recovery;
mod disk_space;
mod group;
mod group_commit;
mod handle;
mod leader_call;
mod leader_crash_detection;
mod log;
mod lost_changes;
mod membership_change;
mod membership_executor;
mod network;
mod platform;
mod record;
mod results;
mod runtime;
mod scrub;
mod server;
mod settings;
#[cfg(feature = "simulation")]
pub mod simulation;
mod snapshot;
mod state_machine;
mod status;
mod timings;
mod types;

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use helixflow_env::Env;
use helixflow_model::CoordinatorId;
use helixflow_policy::state::{ClusterState, Coordinator};
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::raft_service_server::RaftServiceServer;
use openraft::storage::RaftLogStorage;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::service::Routes;

use self::group::{Group, LocalMember};
use self::leader_crash_detection::replace_crashed_leaders;
use self::log::{FirstIndex, LogLocation, LogStorage, LogStore, SegmentedLog};
use self::network::{MAX_FRAME_BYTES, MemberIdentity, Network, Peers};
use self::platform::Platform;
use self::runtime::SeededRuntime;
use self::server::Server;
use self::settings::settings;
use self::snapshot::Snapshots;
use self::state_machine::StateMachine;
use self::types::TypeConfig;

pub use backup::{Backup, BackupError};
pub use bootstrap::BootstrapError;
pub use deadlines::{CHANGE_DEADLINE, READ_DEADLINE, WRITE_DEADLINE};
pub use describe::CoordinatorIdentity;
pub use disaster_recovery::{
    DisasterRecovery, OfflineDataDir, OfflineSetup, RecoveryError, SUPERSEDED, StoreCertificate, Survivor,
};
pub use handle::{Handle, RaftStopped};
pub use log::OpenLogError;
pub use lost_changes::{LostChange, LostChanges};
pub use membership_change::{GroupStatus, MemberStatus, MembershipChange, MembershipChangeRefusal};
pub use record::UnreadableEntry;
pub use results::{AppliedWrite, Consistency, MembershipChangeError, ProposeError, ReadError, ReadResult};
pub use settings::LogSizes;
pub use snapshot::SnapshotError;
pub use status::{RaftRole, RaftStatus};
pub use timings::Timings;
pub use types::DiskId;

/// What Raft needs to start.
pub struct RaftSetup {
    /// This coordinator.
    pub id: CoordinatorId,
    /// Its region, addresses and feature level, by its configuration.
    pub registration: Coordinator,
    /// The greeting for other coordinators.
    pub hello: Hello,
    /// Heartbeats and elections.
    pub timings: Timings,
    /// The size of the log.
    pub sizes: LogSizes,
    /// The folder of the log and the snapshot.
    pub data_dir: PathBuf,
    /// Clocks, randomness, network and disk.
    pub env: Env,
    /// The log's writer blocks here. One thread is best: with more, others would wake up with it.
    pub log_runtime: Runtime,
    /// Slow disk work blocks here: the next segment of the log, snapshots, the free space.
    pub disk_runtime: Runtime,
}

/// Why Raft does not start.
#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    /// The log cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenLogError),
    /// The log was written by a build from before it had segments.
    #[error("{path} is the log of an earlier build, which this one does not read: use an empty data_dir")]
    UnsupportedLog {
        /// The file.
        path: PathBuf,
    },
    /// The log can be opened, but not read.
    #[error(
        "the Raft log cannot be loaded: restore data_dir from a backup, or remove this coordinator and add it again under another id"
    )]
    Load(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// A restore or a recovery was interrupted.
    #[error("a restore or recovery of {path} was interrupted: give the same command again to finish it")]
    InterruptedRecovery {
        /// The data directory.
        path: PathBuf,
    },
    /// The snapshot cannot be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The timings contradict each other.
    #[error("the timings in [raft] contradict each other")]
    Timings(#[source] openraft::ConfigError),
    /// openraft refuses the log and the snapshot.
    #[error(
        "Raft refuses the log in data_dir: {0}; restore data_dir from a backup, or remove this coordinator and add it again under another id"
    )]
    Refused(String),
}

/// Starts Raft on the runtime that polls the future, and returns its handle and the service for its port.
///
/// The future is boxed so that openraft is compiled in this crate, not in the caller's.
pub fn start(setup: RaftSetup) -> BoxFuture<'static, Result<(Handle, Routes), RaftStartError>> {
    Box::pin(async {
        SeededRuntime::use_randomness(Arc::clone(&setup.env.random));
        let (group, handle) = start_group(setup).await?;
        Ok((handle, routes(group)))
    })
}

fn routes<R: Platform>(group: Arc<Group<R>>) -> Routes {
    let service = RaftServiceServer::new(Server::new(group))
        .max_decoding_message_size(MAX_FRAME_BYTES)
        .max_encoding_message_size(MAX_FRAME_BYTES);
    Routes::new(service)
}

/// Opens log and snapshot, and starts openraft over them.
async fn start_group(setup: RaftSetup) -> Result<(Arc<Group<SeededRuntime>>, Handle), RaftStartError> {
    let LoadedMember { launcher, store, state_machine } = LoadedMember::load(setup).await?;
    let log = launcher.load_log(store)?;
    let state = state_machine.watch();
    launcher.start(log, state_machine, state).await
}

/// This coordinator with its log and its snapshot, read from the disk.
struct LoadedMember {
    launcher: Launcher,
    store: SegmentedLog,
    state_machine: StateMachine,
}

impl LoadedMember {
    async fn load(setup: RaftSetup) -> Result<Self, RaftStartError> {
        let RaftSetup {
            id,
            registration: about,
            hello,
            timings,
            sizes,
            data_dir,
            env,
            log_runtime: log,
            disk_runtime: disk,
        } = setup;

        let config = settings(hello.cluster.as_str(), &timings, sizes).map_err(RaftStartError::Timings)?;
        let unsegmented = data_dir.join("raft.redb");
        if env.disk.exists(&unsegmented) {
            return Err(RaftStartError::UnsupportedLog { path: unsegmented });
        }
        if env.disk.exists(&data_dir.join(disaster_recovery::IN_PROGRESS)) {
            return Err(RaftStartError::InterruptedRecovery { path: data_dir });
        }

        let location = LogLocation::in_data_dir(&env, &data_dir, id, &hello.cluster, sizes.segment_bytes);
        let store = SegmentedLog::open(location, disk.clone()).await?;
        let snapshots = Snapshots::open(env.disk, data_dir.join("snapshot"), disk)?;
        let member = LocalMember {
            identity: MemberIdentity { id, disk: store.disk() },
            registration: about,
            peers: Arc::new(Peers::new(id, hello, env.network)),
            clock: env.wall_clock,
            disk_space: snapshots.disk_space().clone(),
        };
        let launcher = Launcher { member, config: Arc::new(config), log_runtime: log };
        Ok(Self { launcher, store, state_machine: StateMachine::new(snapshots) })
    }
}

/// Starts openraft for this coordinator.
struct Launcher {
    member: LocalMember,
    config: Arc<openraft::Config>,
    log_runtime: Runtime,
}

/// The log as openraft uses it.
struct RaftLog<S> {
    storage: S,
    first_index: FirstIndex,
    scrubber: log::Scrubber,
    /// Ends once everything is written.
    writer: JoinHandle<()>,
}

impl Launcher {
    fn load_log<R: Platform>(&self, store: impl LogStore) -> Result<RaftLog<LogStorage<R>>, RaftStartError> {
        let started = LogStorage::start(store, &self.log_runtime);
        let (storage, writer) = started.map_err(|error| RaftStartError::Load(Box::new(error)))?;
        Ok(RaftLog { first_index: storage.first_index(), scrubber: storage.scrubber(), storage, writer })
    }

    /// Starts openraft over a log and a state machine; `state` is what the state machine has applied.
    async fn start<R: Platform>(
        self,
        RaftLog { storage, first_index, scrubber, writer }: RaftLog<impl RaftLogStorage<TypeConfig<R>>>,
        state_machine: R::StateMachine,
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> Result<(Arc<Group<R>>, Handle), RaftStartError> {
        let id = self.member.identity.id;
        let peers = &self.member.peers;
        let network = Network::new(Arc::clone(peers), first_index);
        let raft = openraft::Raft::new(id, self.config, network, storage, state_machine)
            .await
            .map_err(|fatal| RaftStartError::Refused(fatal.to_string()))?;
        Runtime::current().spawn(Group::<R>::follow_addresses(raft.clone(), Arc::clone(peers)));

        let (stream_ended, stream_ends) = watch::channel(());
        let detection = replace_crashed_leaders(id, raft.clone(), Arc::clone(peers), stream_ends);
        Runtime::current().spawn(detection);

        let group = Arc::new(Group::<R>::new(self.member, raft, state.clone(), stream_ended));
        let handle = Handle::new(Arc::clone(&group), state, scrubber, writer);
        Ok((group, handle))
    }
}

#[cfg(test)]
mod tests;
