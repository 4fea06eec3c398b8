//! Gives the space of cached blocks to downloads on the same disk. A block is computed again in seconds, and weights take far longer to fetch.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Weak};

use tokio_util::sync::CancellationToken;

use super::DiskTier;
use crate::weights::{BlockCache, SpaceClaim};

impl DiskTier {
    fn shares_disk_with(&self, directory: &Path) -> bool {
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        device(&self.root).is_some_and(|own| device(directory) == Some(own))
    }

    /// Returns the free bytes that the running downloads on the tier's disk need.
    pub(super) fn claimed_bytes(&self) -> u64 {
        let claims: Vec<Arc<SpaceClaim>> = self.claims.lock().iter().filter_map(Weak::upgrade).collect();
        let on_this_disk = claims.iter().filter(|claim| self.shares_disk_with(&claim.directory));

        SpaceClaim::needed_bytes(on_this_disk.map(Arc::as_ref))
    }
}

impl BlockCache for DiskTier {
    fn size_beside(&self, directory: &Path) -> u64 {
        let size = match &*self.summary.borrow() {
            Some(Ok(summary)) => summary.bytes,
            Some(Err(_)) | None => 0,
        };

        if size > 0 && self.shares_disk_with(directory) { size } else { 0 }
    }

    fn make_room(&self, claim: &Arc<SpaceClaim>) {
        let mut claims = self.claims.lock();
        claims.retain(|earlier| earlier.strong_count() > 0);
        claims.push(Arc::downgrade(claim));
        drop(claims);

        if self.size_beside(&claim.directory) == 0 {
            return;
        }

        let Ok(space) = rustix::fs::statvfs(&self.root) else { return };
        if space.f_bavail.saturating_mul(space.f_frsize) >= self.claimed_bytes() {
            return;
        }

        // The next regular sweep may be minutes away, and the download would fill the disk before.
        match self.sweep(None, &CancellationToken::new()) {
            Ok(summary) => drop(self.summary.send_replace(Some(Ok(summary)))),
            Err(error) => tracing::warn!(%error, "cannot delete cached blocks to make room for weights"),
        }
    }
}
