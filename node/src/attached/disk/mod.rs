//! The disk tier of the KV caches. Engines write and read the files, and the node deletes them.
//!
//! ```text
//! kv-cache/
//!   POOL-LAYOUT/          the blocks of compatible engines; only the engines' user can open it
//!   POOL-LAYOUT.version   the version that the last of those engines has reported
//!   cleared               the latest restarts that have emptied folders
//!   tenants/HASH          a mark for each tenant that may have blocks
//!   trash/                folders that are being deleted
//! ```
#![expect(clippy::disallowed_methods, reason = "engines work with real files")]

mod clear;
mod reclaim;
mod sweep;
mod tenants;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use helixflow_control::BlockIndex;
use helixflow_engine::kv::CacheSalt;
use helixflow_env::{Env, Randomness};
use helixflow_model::{Bytes, ModelId};
use helixflow_proto::v1::KvCacheDisk;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use walkdir::WalkDir;

use crate::attached::process::user::EngineUser;
use crate::background;
use crate::config::NodeConfig;
use crate::weights::SpaceClaim;
pub(super) use tenants::TenantUse;
use tenants::Tenants;

const TRASH: &str = "trash";
const VERSION: &str = "version";
const WRITE_TEST: &str = "write-test";
/// A disk that needs longer to store a small file counts as failed. One that is busy with a download may need some seconds.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// A monotonic clock that can be compared with the times of files.
#[derive(Clone, Copy)]
pub(super) struct CacheClock {
    origin: Instant,
    since_1970: Duration,
}

impl CacheClock {
    pub(super) fn starting_at(since_1970: Duration) -> Self {
        Self { origin: Instant::now(), since_1970 }
    }

    pub(super) fn now(self) -> Duration {
        self.since_1970 + self.origin.elapsed()
    }
}

/// The folders that the node's engines have used since its start, by name, each with its last quota.
type UsedFolders = BTreeMap<String, (Arc<DiskFolder>, Bytes)>;

/// The disk tier of a node.
pub(crate) struct DiskTier {
    root: PathBuf,
    user: Option<String>,
    max_age_s: u32,
    clock: CacheClock,
    random: Arc<dyn Randomness>,
    folders: Mutex<UsedFolders>,
    tenants: Arc<Tenants>,
    /// Held during a sweep or an erasure.
    deleting: Mutex<()>,
    /// The result of the last sweep.
    summary: watch::Sender<Option<Result<KvCacheDisk, String>>>,
    opened: Notify,
    /// The downloads for which the tier keeps space free.
    claims: Mutex<Vec<Weak<SpaceClaim>>>,
}

/// A folder that compatible engines share, at the same time or one after another.
pub(super) struct DiskFolder {
    pub(super) path: PathBuf,
    pub(super) index: Mutex<BlockIndex>,
    pub(super) clock: CacheClock,
    tenants: Arc<Tenants>,
}

impl DiskFolder {
    /// Records a request that may write blocks, until the result is dropped.
    pub(super) fn begin_use(&self, tenant: CacheSalt) -> TenantUse {
        self.tenants.begin(tenant)
    }
}

/// Runs file operations within a time limit, since a failed disk may hang as well as refuse.
async fn unless_disk_hangs<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let outcome = timeout(DISK_TIMEOUT, background::run(work)).await.ok().flatten();
    outcome.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
}

fn short_hash(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..8])
}

fn create_private(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Treats a missing file as a success.
fn if_present<T: Default>(outcome: io::Result<T>) -> io::Result<T> {
    outcome
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(T::default()) } else { Err(error) })
}

fn names(folder: &Path) -> io::Result<Vec<std::ffi::OsString>> {
    if_present(fs::read_dir(folder).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect()))
}

impl DiskTier {
    pub(crate) fn new(config: &NodeConfig, env: &Env) -> Self {
        let root = config.kv_cache_dir.as_ref().unwrap_or(&config.data_dir).join("kv-cache");
        Self {
            tenants: Arc::new(Tenants::new(root.join("tenants"))),
            root,
            user: config.engine_user.clone(),
            max_age_s: config.kv_cache_max_age_s,
            clock: CacheClock::starting_at(Duration::from_millis(
                env.wall_clock.now_unix_ms().unsigned_abs(),
            )),
            random: Arc::clone(&env.random),
            folders: Mutex::default(),
            deleting: Mutex::default(),
            summary: watch::Sender::default(),
            opened: Notify::new(),
            claims: Mutex::default(),
        }
    }

    fn engine_user(&self) -> io::Result<Option<EngineUser>> {
        self.user.as_deref().map(EngineUser::find).transpose()
    }

    /// Returns the folder for a pool's engines. `layout` has everything that the bytes of a block depend on.
    pub(super) async fn open(
        self: &Arc<Self>,
        pool: ModelId,
        layout: String,
        quota: Bytes,
    ) -> io::Result<Arc<DiskFolder>> {
        let tier = Arc::clone(self);
        let folder = unless_disk_hangs(move || tier.open_folder(&pool, &layout, quota)).await;

        folder.map_err(|error| {
            io::Error::other(format!("{}: {error}: check the node's kv_cache_dir", self.root.display()))
        })
    }

    fn open_folder(&self, pool: &ModelId, layout: &str, quota: Bytes) -> io::Result<Arc<DiskFolder>> {
        let user = self.engine_user()?;
        self.create_root(user.as_ref())?;
        self.test_write()?;

        let owner = user.as_ref().map(|user| (user.ids().0, user.ids().1));
        let name = format!("{}-{}", short_hash(pool.as_str()), short_hash(&format!("{layout} {owner:?}")));

        let mut folders = self.folders.lock();
        let path = self.create(&name, user.as_ref())?;
        Ok(self.register(&mut folders, name, path, quota))
    }

    /// Fails unless the disk stores data. The folders of a failed disk may still be in the kernel's cache.
    fn test_write(&self) -> io::Result<()> {
        let path = self.root.join(WRITE_TEST);
        let write = || {
            let mut file = fs::File::create(&path)?;
            file.write_all(WRITE_TEST.as_bytes())?;
            file.sync_data()
        };

        let outcome = write();
        if_present(fs::remove_file(&path))?;

        match outcome {
            // The next sweep makes room.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            outcome => outcome,
        }
    }

    /// Returns the folder that an engine of an earlier process is using.
    pub(super) fn reopen(&self, path: &Path, quota: Bytes) -> Arc<DiskFolder> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        self.register(&mut self.folders.lock(), name, path.to_owned(), quota)
    }

    fn register(
        &self,
        folders: &mut UsedFolders,
        name: String,
        path: PathBuf,
        quota: Bytes,
    ) -> Arc<DiskFolder> {
        let index = Mutex::new(BlockIndex::new(self.clock.now()));
        let new = Arc::new(DiskFolder { path, index, clock: self.clock, tenants: Arc::clone(&self.tenants) });

        let folder = folders.remove(&name).map_or(new, |(existing, _)| existing);
        folders.insert(name, (Arc::clone(&folder), quota));
        self.opened.notify_one();
        folder
    }

    fn create_root(&self, user: Option<&EngineUser>) -> io::Result<()> {
        // Sweeps run as the engines' user, so an engine in a container needs this too.
        if let Some((user, parent)) = user.zip(self.root.parent()) {
            user.create_traversable(parent)?;
        }

        fs::create_dir_all(&self.root)?;
        fs::set_permissions(&self.root, Permissions::from_mode(0o711))
    }

    fn create(&self, name: &str, user: Option<&EngineUser>) -> io::Result<PathBuf> {
        let path = self.root.canonicalize()?.join(name);
        create_private(&path)?;
        let (uid, gid) = user.map(EngineUser::ids).map(|(uid, gid, _)| (uid, gid)).unzip();
        lchown(&path, uid, gid).map(|()| path)
    }

    /// Empties a folder that another version has written. Some engines tell their version only once they run.
    pub(super) fn check_version(&self, folder: &DiskFolder, version: &str) -> io::Result<()> {
        let note = folder.path.with_extension(VERSION);
        if if_present(fs::read_to_string(&note).map(Some))?.is_some_and(|noted| noted != version) {
            self.empty(&folder.path)?;
        }
        fs::write(note, version)
    }

    /// Returns the names of the folders with blocks.
    fn list(&self) -> io::Result<Vec<String>> {
        let is_hash = |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let all = names(&self.root)?.into_iter().filter_map(|name| name.into_string().ok());
        Ok(all
            .filter(|name| {
                name.split_once('-').is_some_and(|(pool, layout)| is_hash(pool) && is_hash(layout))
            })
            .collect())
    }

    /// Moves a file or a folder out of the engines' reach at once. Deleting it may take minutes.
    fn discard(&self, path: &Path) -> io::Result<()> {
        let trash = self.root.join(TRASH);
        create_private(&trash)?;
        if_present(fs::rename(path, trash.join(format!("{:016x}", self.random.next_u64()))))
    }

    /// Discards the content of a folder. The folder itself may be a container's mount.
    fn empty(&self, path: &Path) -> io::Result<()> {
        names(path)?.into_iter().try_for_each(|name| self.discard(&path.join(name)))?;
        let folder =
            self.folders.lock().get(&*path.file_name().unwrap_or_default().to_string_lossy()).cloned();
        if let Some((folder, _)) = folder {
            let _dropped_after_the_lock =
                std::mem::replace(&mut *folder.index.lock(), BlockIndex::new(self.clock.now()));
        }

        Ok(())
    }

    fn delete_trash(&self) -> io::Result<()> {
        let trash = self.root.join(TRASH);
        let delete = |path: PathBuf| {
            if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
        };
        names(&trash)?.into_iter().map(|name| trash.join(name)).try_for_each(delete)
    }

    /// Describes the tier as of its last sweep, and a tenant's part in it.
    pub(crate) async fn describe(&self, tenant: Option<CacheSalt>) -> io::Result<KvCacheDisk> {
        let summary =
            self.summary.subscribe().wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
        let summary = summary.transpose().map_err(io::Error::other)?.unwrap_or_default();
        let requests = tenant.map(|tenant| self.tenants.requests(tenant)).transpose()?.flatten();
        Ok(KvCacheDisk {
            has_tenant: requests.is_some(),
            running_requests: requests.unwrap_or(0),
            max_age_s: self.max_age_s,
            ..summary
        })
    }

    /// Deletes all files if some may be a tenant's, and returns their number. A tenant whose requests still run keeps its mark.
    pub(crate) async fn erase(self: &Arc<Self>, tenant: CacheSalt) -> io::Result<u64> {
        if self.tenants.requests(tenant)?.is_none() {
            return Ok(0);
        }

        let this = Arc::clone(self);
        let settled = self.tenants.wait_for_writes(tenant).await;
        let erase = move || {
            let _deleting = this.deleting.lock();
            this.list()?.into_iter().try_for_each(|name| this.empty(&this.root.join(name)))?;

            let files = WalkDir::new(this.root.join(TRASH))
                .into_iter()
                .flatten()
                .filter(|entry| entry.file_type().is_file())
                .count();

            this.delete_trash()?;
            this.tenants.unmark(tenant, settled)?;

            // A power cut must not bring the files back.
            rustix::fs::syncfs(fs::File::open(&this.root)?)?;
            Ok(files as u64)
        };
        background::run(erase).await.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
    }
}
