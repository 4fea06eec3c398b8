//! Manifests: the files of each model in a weights directory. They are on the disk because several nodes may share the directory.
//!
//! A shared lock on a manifest pins its files and reserves the space of the missing ones; the kernel ends both with the process.
//! A manifest that cannot be written is left out, so that a full or read-only directory still serves what it has.
#![expect(clippy::disallowed_methods, reason = "weights are large files that a simulation never touches")]

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::DesiredShard;
use helixflow_model::WeightsId;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::files::Sha256;
use super::space_claim::SpaceClaim;
use crate::weights::error::FetchError;

const FOLDER: &str = "manifests";
/// Longer than the deletion of a large model takes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The disk space of files by their hashes. A link takes none.
pub(crate) type FileSpace = BTreeMap<String, u64>;

/// The files that one shard reads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) model: String,
    pub(crate) version: String,
    pub(crate) weights: WeightsId,
    pub(crate) files: FileSpace,
    /// Whether the manifest lists the files of all layers.
    pub(crate) is_whole: bool,
}

/// Protects the files of a shard from eviction until it is dropped.
#[derive(Debug)]
pub(crate) struct WeightsPin {
    pub(crate) path: PathBuf,
    pub(crate) manifest: Manifest,
    /// Keeps cached blocks out of the space of the missing files.
    pub(super) claim: Option<Arc<SpaceClaim>>,
    _lock: Option<File>,
}

/// Exclusive access to the manifests of a directory.
pub(crate) struct Manifests {
    folder: PathBuf,
    _lock: Option<File>,
}

/// NFS needs a file open for reading to share its lock, and for writing to own it.
fn open(path: &Path) -> Option<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path).ok()
}

fn is_locked_elsewhere(file: Option<&File>) -> bool {
    file.is_some_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

fn read(path: &Path) -> Option<Manifest> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

impl Manifests {
    pub(crate) async fn lock(dir: &Path) -> Result<Self, FetchError> {
        let lock = dir.join("cache.lock");
        let file = open(&lock);
        let wait = async {
            while is_locked_elsewhere(file.as_ref()) {
                sleep(LOCK_POLL_INTERVAL).await;
            }
        };
        timeout(LOCK_TIMEOUT, wait)
            .await
            .map_err(|_| FetchError::LockTimeout { lock, idle_timeout: LOCK_TIMEOUT })?;

        Ok(Self { folder: dir.join(FOLDER), _lock: file })
    }

    /// Pins the files that a shard had the last time, and those that it adds.
    pub(crate) fn pin(&self, DesiredShard { spec, replica }: &DesiredShard) -> WeightsPin {
        let key = format!(
            "{} {} {} {} {}",
            spec.id,
            spec.sha256,
            replica.layers.first,
            replica.layers.end,
            replica.chunks.len()
        );

        let path = self.folder.join(Sha256::of(key.as_bytes())).with_extension("json");
        let lock = fs::create_dir_all(&self.folder)
            .ok()
            .and_then(|()| open(&path))
            .filter(|file| file.try_lock_shared().is_ok());

        let (files, is_whole) =
            read(&path).map(|manifest| (manifest.files, manifest.is_whole)).unwrap_or_default();
        let manifest = Manifest {
            model: spec.id.to_string(),
            version: spec.version.clone(),
            weights: WeightsId::of(spec),
            files,
            is_whole,
        };
        let pin = WeightsPin { path, manifest, claim: None, _lock: lock };
        self.write(&pin);
        pin
    }

    /// Writes in place, since the lock belongs to the inode. A torn manifest is no valid JSON.
    pub(crate) fn write(&self, pin: &WeightsPin) {
        if let Err(error) = fs::write(&pin.path, serde_json::to_vec(&pin.manifest).unwrap_or_default()) {
            tracing::debug!(%error, folder = %self.folder.display(), "manifest could not be written");
        }
    }

    /// Returns each manifest with its path, and whether it is pinned.
    pub(crate) fn all(&self) -> impl Iterator<Item = (PathBuf, Manifest, bool)> + use<> {
        fs::read_dir(&self.folder).into_iter().flatten().flatten().filter_map(|entry| {
            let path = entry.path();
            let file = open(&entry.path());
            let is_pinned = is_locked_elsewhere(file.as_ref());
            // A child that is being forked would keep the lock beyond the close.
            drop(file.map(|file| file.unlock()));
            read(&path).map(|manifest| (path, manifest, is_pinned))
        })
    }
}
