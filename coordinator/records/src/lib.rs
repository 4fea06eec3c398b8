//! Usage and audit records: who has used what, and who has changed what.
//!
//! A coordinator appends an *entry* to its own files when a request or an action begins, and another one before its caller learns the
//! end. So a process that dies leaves an unfinished entry, and a request that goes on elsewhere leaves several. Of the entries with one
//! id, the one that got furthest is the *record*. No write waits for another coordinator or for a database.
//!
//! ```text
//! entry      ids, outcomes, and which entry wins
//! log        the queue of one folder, and its writer
//! segments   the files of that folder: read and expired
//! losses     the periods in which entries were lost
//! frame      an entry in a file
//! erasure    takes the names of a tenant out of the files
//! merge      entries from many places as records
//! postgres   moves entries to the region's database, which encrypts and replicates them
//! ```

mod config;
pub mod entry;
mod erasure;
mod frame;
mod log;
mod losses;
mod merge;
#[cfg_attr(not(feature = "postgres"), path = "postgres_disabled.rs")]
pub mod postgres;
mod segments;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, future};
use helixflow_env::Env;
use helixflow_model::{CoordinatorId, Region, TenantId};
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry, RecordKind};
use parking_lot::RwLock;
use tokio::sync::mpsc;

pub use config::{DatabaseConfig, PostgresConfig, RecordsConfig, ReplicationSslMode};
pub use erasure::anonymise;
pub use log::Receipt;
use log::RecordLog;
pub use merge::{interleave, to_records, widen};
use postgres::DatabaseError;
use segments::SEGMENT_LIFE;

const KINDS: [RecordKind; 2] = [RecordKind::Usage, RecordKind::Audit];
/// Refusals get this part of the space that the other records have.
const REFUSALS_DIVISOR: u64 = 8;
/// The actions of members get this part of the space that those of admins have.
const MEMBERS_DIVISOR: u64 = 2;
/// The folder with the actions of members.
const MEMBERS_FOLDER: &str = "audit-members";
/// No request runs for so long after its tenant was erased.
const ERASURE_MEMORY_MS: i64 = 24 * 60 * 60 * 1000;
/// The most entries that wait for another process: as many as wait for a disk.
const MAX_FORWARDED: usize = 50_000;

/// An entry for the process that has taken over the files.
#[derive(Debug)]
pub struct ForwardedEntry {
    /// The entry.
    pub entry: RecordEntry,
    /// Whether the entry is for [`Recorder::append_refusal`].
    pub is_refusal: bool,
}

/// Entries in the order in which they were written. An error says why some may be missing, and does not end the stream.
pub type Entries = BoxStream<'static, Result<RecordEntry, String>>;

/// The records of one coordinator. Clones share them.
#[derive(Clone)]
pub struct Recorder(Arc<Logs>);

struct Logs {
    config: RecordsConfig,
    env: Env,
    coordinator: CoordinatorId,
    region: Region,
    /// Contains copies of the `records` folders of removed coordinators.
    imports: PathBuf,
    usage: LogPair,
    audit: LogPair,
    /// The audit log of members' actions. It has its own files, so that its entries displace no action of an admin.
    members: RecordLog,
    /// When tenants were erased: their requests that still ran are recorded without names.
    erased: RwLock<BTreeMap<String, i64>>,
    /// Present while another process has the files.
    successor: RwLock<Option<mpsc::Sender<ForwardedEntry>>>,
}

/// The logs of one kind.
struct LogPair {
    accepted: RecordLog,
    /// Refusals cost their caller nothing. In files of their own, a flood of them displaces no other record.
    refused: RecordLog,
}

impl LogPair {
    fn new(env: &Env, folder: &Path, kind: RecordKind, max_bytes: u64) -> Self {
        let name = if kind == RecordKind::Usage { "usage" } else { "audit" };
        Self {
            accepted: RecordLog::new(env.clone(), folder.join(name), max_bytes),
            refused: RecordLog::new(
                env.clone(),
                folder.join(format!("{name}-refused")),
                max_bytes / REFUSALS_DIVISOR,
            ),
        }
    }
}

impl Recorder {
    /// Keeps the records in a coordinator's data directory. Nothing is written unless [`Self::write`] runs.
    pub fn new(
        config: RecordsConfig,
        env: Env,
        data_dir: &Path,
        coordinator: CoordinatorId,
        region: Region,
    ) -> Result<Self, DatabaseError> {
        config.postgres.iter().try_for_each(|postgres| postgres::check_files(postgres, env.disk.as_ref()))?;
        let folder = data_dir.join("records");
        let max_bytes = u64::from(config.max_mib) << 20;
        let [usage, audit] = KINDS.map(|kind| LogPair::new(&env, &folder, kind, max_bytes));
        let members = RecordLog::new(env.clone(), folder.join(MEMBERS_FOLDER), max_bytes / MEMBERS_DIVISOR);
        let imports = folder.join("imported");
        let erased = RwLock::default();
        let successor = RwLock::default();
        Ok(Self(Arc::new(Logs {
            config,
            env,
            coordinator,
            region,
            imports,
            usage,
            audit,
            members,
            erased,
            successor,
        })))
    }

    /// Whether requests are recorded. Actions always are.
    pub fn records_usage(&self) -> bool {
        self.0.config.usage
    }

    /// Returns the entry of something that begins now.
    pub fn begin(&self, kind: RecordKind, id: String) -> RecordEntry {
        RecordEntry {
            id,
            kind: kind.into(),
            began_unix_ms: self.0.env.wall_clock.now_unix_ms(),
            coordinator: self.0.coordinator.0,
            region: self.0.region.to_string(),
            outcome: entry::UNFINISHED.to_owned(),
            ..Default::default()
        }
    }

    /// Dates an entry and queues it for its file.
    pub fn append(&self, entry: &mut RecordEntry) -> Receipt {
        self.0.append(entry, false)
    }

    /// The same for a request that no replica has accepted, or an action of somebody without the right to it.
    pub fn append_refusal(&self, entry: &mut RecordEntry) -> Receipt {
        self.0.append(entry, true)
    }

    /// Diverts all further entries to the returned queue, since another process takes over the files. That one moves them to the database
    /// and erases tenants in them, and would miss the entries of a second writer.
    pub fn begin_forwarding(&self) -> mpsc::Receiver<ForwardedEntry> {
        let (sender, entries) = mpsc::channel(MAX_FORWARDED);
        *self.0.successor.write() = Some(sender);
        entries
    }

    /// Ends the queue of [`Self::begin_forwarding`].
    pub fn end_forwarding(&self) {
        *self.0.successor.write() = None;
    }

    /// Writes the queued entries for as long as it is polled. It blocks its thread.
    pub async fn write(self) {
        join_all(self.0.all().map(RecordLog::write)).await;
    }

    /// Syncs and expires the files, and moves their entries to the database, for as long as it is polled. It blocks its thread, which must
    /// not be that of [`Self::write`].
    pub async fn maintain(self) {
        // A rate needs the value before the first.
        for counter in ["helixflow_records_write_errors_total", "helixflow_records_dropped_bytes_total"] {
            metrics::counter!(counter).increment(0);
        }

        let retention = self.0.config.retention();
        let files =
            future::join(join_all(self.0.all().map(|log| log.maintain(retention))), self.0.expire_imported());
        #[cfg(feature = "postgres")]
        if let Some(config) = self.0.config.postgres.clone() {
            let slots = postgres::watch_slots(config.clone(), self.0.env.disk.as_ref());
            let shipper = postgres::Shipper::new(config, self.0.env.clone(), &self.0.region, retention);
            tokio::join!(files, shipper.run(self.0.all()), slots);
            return;
        }

        files.await;
    }

    /// Whether an entry is from before a recent erasure of its tenant, which other coordinators may not have finished.
    pub fn is_erased(&self, entry: &RecordEntry) -> bool {
        self.0.erased.read().get(&entry.tenant).is_some_and(|at| entry.began_unix_ms <= *at)
    }

    /// Whether entries wait in memory for a disk that hangs, fails or is full.
    pub fn is_stalled(&self) -> bool {
        self.0.all().iter().any(|log| log.is_stalled())
    }

    /// Waits until what is queued is on the disk, for a second at most.
    pub async fn flush(&self) {
        join_all(self.0.all().map(RecordLog::flush)).await;
    }

    /// Reads entries from this coordinator's files. The stream blocks its thread.
    pub fn read_files(&self, request: &ReadRecordsRequest) -> Entries {
        let LogPair { accepted, refused } = self.0.of(request.kind());
        let members = (request.kind() == RecordKind::Audit).then_some(&self.0.members);
        let own: Vec<&RecordLog> = [accepted, refused].into_iter().chain(members).collect();

        // The loss of a member's older actions must not make every look at the admins' actions fail. The check of compliance finds it.
        let mut problems = accepted.segments().describe_losses(request.since_unix_ms, request.until_unix_ms);
        if own.iter().any(|log| log.is_stalled()) {
            problems.push("the latest records wait in memory: free disk space, or check the disk".to_owned());
        }

        let imported = self.0.imported(&[request.kind()]).unwrap_or_else(|error| {
            problems.push(format!("{} cannot be read: {error}", self.0.imports.display()));
            Vec::new()
        });
        let logs = own.into_iter().chain(&imported);
        let sources = logs.map(|log| log.segments().read(request.since_unix_ms)).collect();

        let request = request.clone();
        let coordinator = self.0.coordinator;
        let entries = stream::iter(problems).map(Err).chain(interleave(sources)).filter_map(move |entry| {
            future::ready(match entry {
                Ok(entry) => entry::matches(&entry, &request).then_some(Ok(entry)),
                Err(problem) => Some(Err(format!("{coordinator}: {problem}"))),
            })
        });
        entries.boxed()
    }

    /// Returns the number of a tenant's entries in this coordinator's files, and anonymises them if `erases`. It blocks its thread, which must be
    /// that of [`Self::maintain`].
    pub async fn find_tenant(&self, tenant: &TenantId, erases: bool) -> io::Result<u64> {
        if erases {
            let now = self.0.env.wall_clock.now_unix_ms();
            let mut erased = self.0.erased.write();
            erased.retain(|_, at| *at > now - ERASURE_MEMORY_MS);
            erased.insert(tenant.to_string(), now);
        }

        let mut count = 0;
        for log in self.0.all() {
            count += log.find_tenant(tenant.as_str(), erases).await?;
        }
        for log in self.0.imported(&KINDS)? {
            count += log.find_in_files(tenant.as_str(), erases).await?;
        }

        Ok(count)
    }

    /// Returns when the oldest file was begun, and whether new records displace older ones before their time.
    pub fn describe_files(&self) -> io::Result<(Option<i64>, bool)> {
        let lists: io::Result<Vec<_>> = self.0.all().into_iter().map(|log| log.segments().list()).collect();
        let oldest = lists?.iter().filter_map(|segments| Some(segments.first()?.0)).min();

        let mut is_full = false;
        for log in [&self.0.usage.accepted, &self.0.audit.accepted, &self.0.members] {
            is_full |= log.segments().is_full()?;
        }

        Ok((oldest, is_full))
    }

    /// Reads entries from each database. All are needed, since that of a restricted tenant is not in every region.
    pub fn read_databases(&self, request: &ReadRecordsRequest) -> Vec<Entries> {
        let Some(postgres) = &self.0.config.postgres else { return Vec::new() };
        let read = |database| postgres::read(postgres, database, &self.0.env, request);
        postgres.databases.iter().map(read).collect()
    }
}

impl Logs {
    /// An erasure waits for this, so it finds the entry in the queue.
    fn append(&self, entry: &mut RecordEntry, is_refusal: bool) -> Receipt {
        let erased = self.erased.read();
        if erased.get(&entry.tenant).is_some_and(|at| entry.began_unix_ms <= *at) {
            erasure::anonymise(entry);
        }

        // If the successor has ended or hangs, a file of this process is better than nothing.
        if let Some(successor) = &*self.successor.read()
            && successor.try_send(ForwardedEntry { entry: entry.clone(), is_refusal }).is_ok()
        {
            return Receipt::default();
        }

        let LogPair { accepted, refused } = self.of(entry.kind());
        if is_refusal {
            refused.append(entry)
        } else if entry.operator == entry::MEMBER {
            self.members.append(entry)
        } else {
            accepted.append(entry)
        }
    }

    /// Returns the imported logs of these kinds. They have no writer and no size limit.
    fn imported(&self, kinds: &[RecordKind]) -> io::Result<Vec<RecordLog>> {
        let folders =
            if self.env.disk.exists(&self.imports) { self.env.disk.list(&self.imports)? } else { Vec::new() };

        let mut logs = Vec::new();
        for folder in &folders {
            for kind in kinds {
                let LogPair { accepted, refused } = LogPair::new(&self.env, folder, *kind, u64::MAX);
                logs.extend([accepted, refused]);
            }

            if kinds.contains(&RecordKind::Audit) {
                logs.push(RecordLog::new(self.env.clone(), folder.join(MEMBERS_FOLDER), u64::MAX));
            }
        }

        Ok(logs)
    }

    async fn expire_imported(&self) {
        loop {
            let expire = |log: &RecordLog| log.segments().expire(self.config.retention(), |_| false);
            if let Err(error) = self.imported(&KINDS).and_then(|logs| logs.iter().try_for_each(expire)) {
                tracing::warn!(folder = %self.imports.display(), %error, "old records cannot be removed");
            }
            tokio::time::sleep(SEGMENT_LIFE).await;
        }
    }

    const fn all(&self) -> [&RecordLog; 5] {
        [&self.audit.accepted, &self.usage.accepted, &self.members, &self.audit.refused, &self.usage.refused]
    }

    const fn of(&self, kind: RecordKind) -> &LogPair {
        match kind {
            RecordKind::Usage => &self.usage,
            RecordKind::Audit => &self.audit,
        }
    }
}
