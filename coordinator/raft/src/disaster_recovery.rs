//! Disaster recovery, done offline: begins a new incarnation of the cluster in a data directory, from a backup or from
//! the data of a coordinator that survived the loss of the majority. The new incarnation has one member.
//!
//! The disk gets a new id. Members of the earlier incarnation may still run somewhere, and the two refuse each other's
//! messages by it. A marker file shows that the work is unfinished: no coordinator starts in the directory then, and
//! the same command continues it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::certificates::AuthorityFiles;
use helixflow_env::disk::Lock;
use helixflow_env::net::Tls;
use helixflow_model::{ClusterId, CoordinatorId, Incarnation, UnixMillis};
use helixflow_policy::state::{
    ClusterState, Command, Coordinator, Fork, PrivateKey, Proposal, RecoveryKind, RecoveryStart,
};
use openraft::vote::RaftLeaderId;
use tokio::runtime::Handle as Runtime;

use super::backup::{Backup, BackupError};
use super::log::{LogLocation, LogStore, OpenLogError, SegmentedLog, Write};
use super::lost_changes::{self, LostChanges};
use super::settings::LogSizes;
use super::snapshot::{Snapshot, SnapshotError, Snapshots};
use super::state_machine::StateMachine;
use super::types::{
    DiskId, Entry, LeaderId, LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote,
};
use super::{codec, record};

/// The marker file of an unfinished recovery.
pub(super) const IN_PROGRESS: &str = "being-made";
/// The marker file's name once the recovery is complete.
const COMPLETE: &str = "made-from-backup";
/// The marker file of a coordinator that has met a later incarnation, and must not start again.
pub const SUPERSEDED: &str = "superseded.json";
/// The backup of the survivor's state.
const SURVIVOR_BACKUP: &str = "recovery.backup";
/// The term of the log entry that the state replaces: the first election afterwards has a higher one.
const FIRST_TERM: u64 = 1;

/// Why a restore or a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// There is a log or a snapshot already.
    #[error("{path} has a log already: use an empty data_dir, or move this one away")]
    HasALog {
        /// The data directory.
        path: PathBuf,
    },
    /// There is nothing to recover.
    #[error("{path} has no log: recover a coordinator that was a member, or restore a backup")]
    NoLog {
        /// The data directory.
        path: PathBuf,
    },
    /// The backup is another cluster's.
    #[error(
        "the backup is of cluster {found}, the configuration names {wanted}: set cluster = \"{found}\" in it and in every node's"
    )]
    OtherCluster {
        /// The cluster in the backup.
        found: ClusterId,
        /// The cluster in the configuration.
        wanted: ClusterId,
    },
    /// The backup cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenLogError),
    /// The snapshot cannot be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The log or the snapshot cannot be read or written.
    #[error("{path} cannot be read or written: check the disk, then repeat the same command")]
    Disk {
        /// The data directory.
        path: PathBuf,
        /// What went wrong.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The data directory of a stopped coordinator, which becomes the only member. It is locked meanwhile, so that no
/// coordinator starts on it.
pub struct OfflineDataDir(OfflineSetup);

/// Whose data directory it is.
pub struct OfflineSetup {
    /// The clock, randomness and the disk.
    pub env: Env,
    /// The cluster of the coordinator.
    pub cluster: ClusterId,
    /// Its id.
    pub id: CoordinatorId,
    /// Its region, addresses and feature level.
    pub registration: Coordinator,
    /// The directory.
    pub data_dir: PathBuf,
    /// `None` if another program renews its certificate.
    pub store_certificate: Option<StoreCertificate>,
    /// The lock of the directory.
    pub lock: Lock,
}

/// Issues a coordinator's own certificate from the CA in a state, and writes it to its file.
pub type StoreCertificate = Box<dyn Fn(&ClusterState) -> Result<(), String> + Send + Sync>;

/// A new incarnation of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DisasterRecovery {
    /// Its number.
    pub incarnation: Incarnation,
    /// The lowest id that another coordinator may get.
    pub next_coordinator: CoordinatorId,
    /// The number of a certificate that is issued now.
    pub certificate_number: u64,
}

/// What a survivor of a lost majority holds.
#[derive(Clone, Debug)]
pub struct Survivor {
    /// Its state, with every entry of its log applied, even those not known to be committed: acknowledged writes may be
    /// among them.
    pub backup: Backup,
    /// The voters of its last known membership.
    pub voters: BTreeSet<CoordinatorId>,
    /// The last index of its log.
    pub last_index: u64,
    /// The term of that entry; the highest number if it is unknown.
    pub last_term: u64,
    /// The number of entries at the end of its log that are not known to be committed.
    pub uncommitted_entries: u64,
}

impl Survivor {
    /// Replaces every secret of the state, with this CA in place of the built-in ones.
    #[must_use]
    pub fn with_new_secrets(mut self, AuthorityFiles { key, certificate }: AuthorityFiles) -> Self {
        self.backup.state = self.backup.state.replace_secrets(certificate, PrivateKey(key));
        self
    }
}

impl OfflineDataDir {
    /// Whether a data directory has the log of a coordinator, other than one that an interrupted attempt left.
    pub fn is_used(env: &Env, data_dir: &Path) -> bool {
        env.disk.exists(&data_dir.join("log")) && !env.disk.exists(&data_dir.join(IN_PROGRESS))
    }

    /// Takes over a locked data directory.
    pub const fn new(setup: OfflineSetup) -> Self {
        Self(setup)
    }

    /// Creates a cluster with mTLS and a CA, with this coordinator as its only member. Certificates live for `life`.
    pub async fn create(
        &self,
        AuthorityFiles { key, certificate }: &AuthorityFiles,
        life: Duration,
    ) -> Result<DisasterRecovery, RecoveryError> {
        let authority = Command::AddAuthority {
            certificate: certificate.clone(),
            key: PrivateKey(key.clone()),
            certificate_life_ms: u64::try_from(life.as_millis()).unwrap_or(u64::MAX),
            after: 0,
        };
        self.create_with(vec![authority, Command::CloseCluster]).await
    }

    /// Makes a cluster that is open or gets its certificates from elsewhere, of which this coordinator is the only member.
    pub async fn create_without_authority(&self) -> Result<DisasterRecovery, RecoveryError> {
        self.create_with(Vec::new()).await
    }

    async fn create_with(&self, commands: Vec<Command>) -> Result<DisasterRecovery, RecoveryError> {
        let taken_unix_ms = self.0.env.wall_clock.now_unix_ms();
        let stamp = UnixMillis(u64::try_from(taken_unix_ms).unwrap_or(0));
        let bootstrap = Command::Bootstrap { cluster: self.0.cluster.clone(), incarnation: Incarnation(1) };
        let mut state = ClusterState::default();
        for (index, command) in (1..).zip(std::iter::once(bootstrap).chain(commands)) {
            state.apply(index, Proposal { stamp, write: None, command });
        }

        self.begin_in_empty_dir(Backup { taken_unix_ms, state }, None).await
    }

    /// Begins a new incarnation of the cluster from a backup. A directory that has a log is refused, unless an earlier attempt
    /// left it.
    pub async fn restore(&self, backup: Backup) -> Result<DisasterRecovery, RecoveryError> {
        self.begin_in_empty_dir(backup, Some(RecoveryKind::Restore)).await
    }

    async fn begin_in_empty_dir(
        &self,
        backup: Backup,
        kind: Option<RecoveryKind>,
    ) -> Result<DisasterRecovery, RecoveryError> {
        if let Some((found, _)) = backup.identity()
            && *found != self.0.cluster
        {
            return Err(RecoveryError::OtherCluster { found: found.clone(), wanted: self.0.cluster.clone() });
        }

        if !self.is_interrupted() && self.has_log()? {
            return Err(RecoveryError::HasALog { path: self.0.data_dir.clone() });
        }

        let fork = Fork { index: backup.state.epoch().0, term: u64::MAX };
        self.begin_incarnation(backup, fork, kind).await
    }

    /// Reads what this survivor of a lost majority holds, and changes nothing.
    pub async fn survivor(&self) -> Result<Survivor, RecoveryError> {
        if self.is_interrupted() {
            return self.saved_survivor();
        }

        let (entries, committed) = self.read_log().await?;
        let snapshots = self.snapshots()?;
        let (state, membership, last) =
            StateMachine::replay(snapshots, entries).map_err(|error| self.failed(error))?;
        let last_index = last.map_or(0, |at| at.index);
        Ok(Survivor {
            backup: Backup {
                taken_unix_ms: self.0.env.wall_clock.now_unix_ms(),
                state: Arc::unwrap_or_clone(state),
            },
            voters: membership.voter_ids().collect(),
            last_index,
            last_term: last.map_or(0, |at| at.leader_id.term),
            uncommitted_entries: last_index.saturating_sub(committed),
        })
    }

    /// Lists the changes in the log that came after a fork, and changes nothing.
    pub async fn changes_after(&self, fork: Fork) -> Result<LostChanges, RecoveryError> {
        let (entries, _) = self.read_log().await?;
        lost_changes::list(self.snapshots()?, entries, fork).map_err(|error| self.failed(error))
    }

    /// Returns the entries of the log, and the last index that is known to be committed.
    async fn read_log(&self) -> Result<(Vec<Entry>, u64), RecoveryError> {
        if !self.has_log()? {
            return Err(RecoveryError::NoLog { path: self.0.data_dir.clone() });
        }

        let mut store = self.log().await?;
        let contents = store.load().map_err(|error| self.failed(error))?;
        let committed = contents.marks.committed.map_or(0, |at| at.index);

        let entries = contents.entries.into_values().map(|(record, _)| Entry::try_from(record));
        let entries = entries.collect::<Result<Vec<_>, _>>().map_err(|error| self.failed(error))?;
        Ok((entries, committed))
    }

    /// Begins a new incarnation from what the survivor held. Its old log is renamed and stays in the directory.
    pub async fn recover(&self, survivor: Survivor) -> Result<DisasterRecovery, RecoveryError> {
        let Survivor { backup, last_index, last_term, .. } = survivor;
        if !self.is_interrupted() {
            let bytes = backup.to_bytes()?;
            self.write(SURVIVOR_BACKUP, &bytes)?;
        }

        let fork = Fork { index: last_index, term: last_term };
        self.begin_incarnation(backup, fork, Some(RecoveryKind::Survivor)).await
    }

    /// Returns the survivor's state as an interrupted recovery saved it.
    fn saved_survivor(&self) -> Result<Survivor, RecoveryError> {
        let bytes = self
            .0
            .env
            .disk
            .read(&self.0.data_dir.join(SURVIVOR_BACKUP))
            .map_err(|error| self.failed(error))?;
        let backup = Backup::from_bytes(&bytes)?;
        let last_index = backup.state.epoch().0;
        let voters = backup.state.coordinators().keys().copied().collect();
        Ok(Survivor { backup, voters, last_index, last_term: u64::MAX, uncommitted_entries: 0 })
    }

    /// Writes a new log and snapshot; `kind` is `None` for a new cluster. The marker file shows an interruption at any point.
    async fn begin_incarnation(
        &self,
        backup: Backup,
        fork: Fork,
        kind: Option<RecoveryKind>,
    ) -> Result<DisasterRecovery, RecoveryError> {
        let now_unix_ms = self.0.env.wall_clock.now_unix_ms();
        let incarnation =
            next_incarnation(backup.state.incarnation(), now_unix_ms, self.0.env.random.next_u64());
        let registration = self.0.registration.clone();

        let state = match kind {
            Some(kind) => {
                let now = UnixMillis(u64::try_from(now_unix_ms).unwrap_or(0));
                backup.state.recover(RecoveryStart {
                    kind,
                    incarnation,
                    coordinator: (self.0.id, registration),
                    fork,
                    now,
                })
            }
            None => backup.state.begin_incarnation(incarnation, self.0.id, registration, fork.index),
        };

        let index = state.epoch().0;
        let next = state.next_coordinator();
        let is_retry = self.is_interrupted();
        self.write(IN_PROGRESS, b"a new life of the cluster is being made here\n")?;
        self.clear(is_retry, incarnation).map_err(|error| self.failed(error))?;

        let at = LogId::new(LeaderId::new(FIRST_TERM, self.0.id), index);
        let disk = self.write_log(at).await?;
        self.write_snapshot(at, disk, &state).await.map_err(|error| self.failed(error))?;
        self.store_certificate(&state).map_err(|error| self.failed(error))?;

        let in_progress = self.0.data_dir.join(IN_PROGRESS);
        let complete = self.0.data_dir.join(COMPLETE);
        self.0.env.disk.rename_durably(&in_progress, &complete).map_err(|error| self.failed(error))?;

        let certificate_number = state.certificate_number(state.epoch());
        Ok(DisasterRecovery { incarnation, next_coordinator: next, certificate_number })
    }

    /// Issues a certificate to this coordinator, since no other one could. It may have none, or that of a later CA than the state's.
    fn store_certificate(
        &self,
        state: &ClusterState,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        if state.trust().is_closed() {
            self.0
                .env
                .disk
                .write_durably(&Tls::closed_marker(&self.0.data_dir), b"the cluster is closed\n")?;
        }

        match &self.0.store_certificate {
            Some(store) if !state.trust().authorities().is_empty() => Ok(store(state)?),
            _ => Ok(()),
        }
    }

    /// Renames the old log and snapshot, or removes them where an interrupted attempt wrote them.
    fn clear(&self, is_retry: bool, incarnation: Incarnation) -> io::Result<()> {
        let disk = &self.0.env.disk;
        let superseded = self.0.data_dir.join(SUPERSEDED);
        if disk.exists(&superseded) {
            disk.remove_file(&superseded)?;
        }

        let snapshot = self.0.data_dir.join("snapshot");
        let segments = self.segments()?;
        for path in segments.into_iter().chain(disk.exists(&snapshot).then_some(snapshot)) {
            if is_retry {
                disk.remove_file(&path)?;
            } else {
                let mut renamed = path.clone().into_os_string();
                renamed.push(format!(".before-{incarnation}"));
                disk.rename_durably(&path, Path::new(&renamed))?;
            }
        }

        Ok(())
    }

    async fn write_log(&self, at: LogId) -> Result<DiskId, RecoveryError> {
        let mut store = self.log().await?;
        let vote = Vote { leader_id: at.leader_id, committed: false };
        let writes = [Write::Vote(vote.into()), Write::Purge(at.into())];
        store.commit(&writes).await.map_err(|error| self.failed(error))?;
        Ok(store.disk())
    }

    async fn write_snapshot(&self, at: LogId, disk: DiskId, state: &ClusterState) -> io::Result<()> {
        let us = BTreeMap::from([(self.0.id, Member { raft: self.0.registration.raft.clone(), disk })]);
        let membership = Membership::new(vec![BTreeSet::from([self.0.id])], us).map_err(io::Error::other)?;
        let meta = SnapshotMeta {
            last_log_id: Some(at),
            last_membership: StoredMembership::new(Some(at), membership),
        };

        let data = codec::encode(&record::StateRecord(state.clone()))?;
        let snapshots = self.snapshots().map_err(io::Error::other)?;
        snapshots.save(Snapshot { meta, data: data.into() }).await
    }

    fn is_interrupted(&self) -> bool {
        self.0.env.disk.exists(&self.0.data_dir.join(IN_PROGRESS))
    }

    fn has_log(&self) -> Result<bool, RecoveryError> {
        let segments = self.segments().map_err(|error| self.failed(error))?;
        Ok(!segments.is_empty() || self.0.env.disk.exists(&self.0.data_dir.join("snapshot")))
    }

    /// Returns the files of the log, without those that were renamed.
    fn segments(&self) -> io::Result<Vec<PathBuf>> {
        let folder = self.0.data_dir.join("log");
        if !self.0.env.disk.exists(&folder) {
            return Ok(Vec::new());
        }
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "segment");
        Ok(self.0.env.disk.list(&folder)?.into_iter().filter(is_segment).collect())
    }

    async fn log(&self) -> Result<SegmentedLog, RecoveryError> {
        let segment_bytes = LogSizes::default().segment_bytes;
        let location = LogLocation::in_data_dir(
            &self.0.env,
            &self.0.data_dir,
            self.0.id,
            &self.0.cluster,
            segment_bytes,
        );
        Ok(SegmentedLog::open(location, Runtime::current()).await?)
    }

    fn snapshots(&self) -> Result<Snapshots, SnapshotError> {
        Snapshots::open(Arc::clone(&self.0.env.disk), self.0.data_dir.join("snapshot"), Runtime::current())
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), RecoveryError> {
        let path = self.0.data_dir.join(name);
        self.0.env.disk.write_durably(&path, bytes).map_err(|error| self.failed(error))
    }

    fn failed(&self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> RecoveryError {
        RecoveryError::Disk { path: self.0.data_dir.clone(), source: source.into() }
    }
}

/// The number of distinct incarnations that can begin in the same millisecond.
const INCARNATIONS_PER_MS: u64 = 1000;

/// Returns the number of a new incarnation: its first millisecond and a random number. It is above every earlier one,
/// also if the same backup was restored before, or if the backup is older than the last recovery. Nodes obey the
/// highest.
fn next_incarnation(previous: Incarnation, now_unix_ms: i64, random: u64) -> Incarnation {
    let now = u64::try_from(now_unix_ms).unwrap_or(0);
    let number = now.saturating_mul(INCARNATIONS_PER_MS).saturating_add(random % INCARNATIONS_PER_MS);
    Incarnation(number.max(previous.0.saturating_add(1)))
}
