//! Empties the disk tier of a pool, for a restart or after failed checks.

use std::sync::Arc;
use std::{fs, io};

use helixflow_model::{Fence, ModelId};

use super::{DiskTier, if_present, short_hash, unless_disk_hangs};

const NOTES: &str = "cleared";
/// More orders than a node can have replicas.
const MAX_NOTES: usize = 256;

impl DiskTier {
    pub(crate) async fn clear(self: &Arc<Self>, pool: ModelId) -> io::Result<()> {
        let tier = Arc::clone(self);
        unless_disk_hangs(move || tier.empty_pool(&pool)).await
    }

    /// Clears the tier for a restart. The order stands for a whole generation, but a later crash must not clear the tier again.
    pub(crate) async fn clear_once(self: &Arc<Self>, pool: ModelId, fence: Fence) -> io::Result<()> {
        let tier = Arc::clone(self);
        unless_disk_hangs(move || tier.clear_unless_noted(&pool, fence)).await
    }

    /// Moves the pool's blocks to the trash, which the next sweep deletes.
    fn empty_pool(&self, pool: &ModelId) -> io::Result<()> {
        let prefix = short_hash(pool.as_str());
        for name in self.list()?.iter().filter(|name| name.starts_with(&prefix)) {
            self.empty(&self.root.join(name))?;
        }

        Ok(())
    }

    fn clear_unless_noted(&self, pool: &ModelId, fence: Fence) -> io::Result<()> {
        let path = self.root.join(NOTES);
        let note = format!("{} {}", fence.replica, fence.generation);

        let earlier = if_present(fs::read_to_string(&path))?;
        if earlier.lines().any(|line| line == note) {
            return Ok(());
        }

        self.empty_pool(pool)?;

        let notes: Vec<&str> = [note.as_str()].into_iter().chain(earlier.lines()).take(MAX_NOTES).collect();
        if_present(fs::write(path, notes.join("\n")))
    }
}
