//! The coordinators of other regions. A node needs them only when all of its own are gone, as after a recovery at another site.
//!
//! They have a file of their own, because earlier releases refuse a ledger with further keys.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_env::Disk;
use parking_lot::Mutex;

/// The addresses of the coordinators in other regions. Clones share them.
#[derive(Clone)]
pub(crate) struct DistantCoordinators {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    addresses: Arc<Mutex<Vec<String>>>,
}

impl DistantCoordinators {
    /// Reads the file in the node's data folder. A missing or damaged one is replaced with the next desired state.
    pub(crate) fn open(disk: Arc<dyn Disk>, folder: &Path) -> Self {
        let path = folder.join("distant-coordinators.json");
        let addresses = disk.read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());

        Self { disk, path, addresses: Arc::new(Mutex::new(addresses.unwrap_or_default())) }
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.addresses.lock().clone()
    }

    pub(crate) fn set(&self, addresses: Vec<String>) {
        if *self.addresses.lock() == addresses {
            return;
        }

        let bytes = serde_json::to_vec(&addresses).unwrap_or_default();
        if let Err(error) = self.disk.write_durably(&self.path, &bytes) {
            tracing::warn!(%error, "cannot save the addresses of the other regions' coordinators; check the disk");
        }

        *self.addresses.lock() = addresses;
    }
}
