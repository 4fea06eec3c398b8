//! The free space that a running download needs. A KV cache on the same disk gives it up, and must not take it back meanwhile.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::files;

/// The KV caches that engines keep on disk. The methods block.
pub(crate) trait BlockCache: Send + Sync {
    /// Returns the bytes of the blocks on the same file system as a directory.
    fn size_beside(&self, directory: &Path) -> u64;

    /// Deletes blocks until a download has its space, and keeps that space free until the claim is dropped.
    fn make_room(&self, claim: &Arc<SpaceClaim>);
}

/// The files that a download writes.
#[derive(Debug)]
pub(crate) struct SpaceClaim {
    pub(crate) directory: PathBuf,
    /// The final size of each file, by its hash.
    pub(super) files: BTreeMap<String, u64>,
    /// The space that is to stay free beside the files.
    pub(super) reserve: u64,
}

impl SpaceClaim {
    /// Returns the free space that some downloads on one disk need together. Blocks.
    pub(crate) fn needed_bytes<'a>(claims: impl Iterator<Item = &'a Self>) -> u64 {
        let mut missing: u64 = 0;
        let mut reserve = 0;

        for claim in claims {
            let own_missing = claim.missing_bytes();
            if own_missing > 0 {
                missing = missing.saturating_add(own_missing);
                reserve = claim.reserve.max(reserve);
            }
        }

        missing.saturating_add(reserve)
    }

    fn missing_bytes(&self) -> u64 {
        let mut missing = self.files.clone();

        for file in files::stored(&self.directory).unwrap_or_default() {
            if let Some(size) = missing.get_mut(&file.hash) {
                *size = size.saturating_sub(file.size);
            }
        }

        missing.into_values().fold(0, u64::saturating_add)
    }
}
