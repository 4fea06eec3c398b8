//! The copies of adapters that an engine reads. Each member of a group has its own, under the same names.
//!
//! vLLM keys its prefix cache by an adapter's name and path, so both contain the hash of its files. They also contain a serial number,
//! so that a load never meets the unload of an earlier copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_actors::ShardError;
use helixflow_control::RetryPolicy;
use helixflow_proto::error::{Reason, status};
use parking_lot::Mutex;
use tonic::Status;

use crate::backend::AdapterRequest;
use crate::background;
use crate::weights::StagingFolder;

/// The folder of the copies for the engines of a group. They all get one path, but the data directories of their nodes may differ, so each
/// starts in its own folder.
pub(super) const GROUP_FOLDER: &str = "/proc/self/cwd";

/// The reason why an adapter is not loaded.
#[derive(Clone)]
pub(crate) struct LoadError {
    pub(super) reason: Reason,
    pub(super) message: String,
    /// Whether the engine has refused the files.
    pub(super) is_refusal: bool,
}

impl LoadError {
    pub(super) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), is_refusal: false }
    }

    pub(super) fn stopping() -> Self {
        Self::new(Reason::Draining, "the replica has stopped: send the request again")
    }
}

impl From<ShardError> for LoadError {
    fn from(error: ShardError) -> Self {
        let is_transient = error.retry_policy() == RetryPolicy::Retry;
        Self::new(if is_transient { Reason::ModelLoading } else { Reason::UnknownAdapter }, error.to_string())
    }
}

/// Returns the name of a copy, which is also the adapter's name at the engine.
pub(super) fn copy_name(adapter: &AdapterRequest, serial: u64) -> String {
    format!("lora-{}-{serial}", adapter.sha256)
}

/// A copy that an earlier process of the node has made.
pub(super) struct EarlierCopy {
    pub(super) name: String,
    pub(super) sha256: String,
    pub(super) serial: u64,
    pub(super) folder: StagingFolder,
}

/// Returns the copies in an engine's folder. That of a new engine has none.
pub(super) fn earlier_copies(folder: &StagingFolder) -> Vec<EarlierCopy> {
    let copy = |folder: StagingFolder| {
        let name = folder.name();
        let (sha256, serial) = name.strip_prefix("lora-")?.rsplit_once('-')?;
        Some(EarlierCopy { sha256: sha256.to_owned(), serial: serial.parse().ok()?, name, folder })
    };

    folder.children().into_iter().filter_map(copy).collect()
}

/// Fetches an adapter, and copies it into an engine's folder.
pub(super) async fn stage(
    folder: &Arc<StagingFolder>,
    adapter: &AdapterRequest,
    serial: u64,
) -> Result<StagingFolder, LoadError> {
    let (source, _pin) = (adapter.fetch)().await?;
    let folder = Arc::clone(folder);
    let name = copy_name(adapter, serial);
    let files = adapter.files.clone();
    let staged = background::run(move || folder.stage(&name, &source, &files)).await;
    Ok(staged.ok_or_else(LoadError::stopping)?.map_err(ShardError::from)?)
}

/// The copies of a follower, by their serial numbers.
pub(crate) struct FollowerCopies {
    folder: Arc<StagingFolder>,
    copies: Mutex<BTreeMap<u64, StagingFolder>>,
}

impl FollowerCopies {
    pub(crate) fn new(folder: Arc<StagingFolder>) -> Self {
        let copies = earlier_copies(&folder).into_iter().map(|copy| (copy.serial, copy.folder));
        Self { copies: Mutex::new(copies.collect()), folder }
    }

    /// Adds a copy, and deletes the earlier ones that the head no longer has. Later ones belong to calls that have overtaken this one.
    pub(crate) async fn add(
        &self,
        adapter: &AdapterRequest,
        serial: u64,
        kept: &[u64],
    ) -> Result<(), Status> {
        let unused: Vec<_> = self
            .copies
            .lock()
            .extract_if(..=serial, |copy_serial, _| *copy_serial == serial || !kept.contains(copy_serial))
            .collect();
        background::run(move || drop(unused)).await;

        let copy = stage(&self.folder, adapter, serial)
            .await
            .map_err(|error| status(error.reason, error.message))?;
        self.copies.lock().insert(serial, copy);
        Ok(())
    }
}
