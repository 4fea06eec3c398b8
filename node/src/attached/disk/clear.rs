//! Empties the disk tier of a pool on an admin's order. The order stands for a whole generation, but a later crash must not clear the tier again.

use std::sync::Arc;
use std::{fs, io};

use helixflow_model::{Fence, ModelId};
use tokio::time::timeout;

use super::{DiskTier, OPEN_TIMEOUT, if_present, short_hash};
use crate::background;

const NOTES: &str = "cleared";
/// More orders than a node can have replicas.
const MAX_NOTES: usize = 256;

impl DiskTier {
    pub(crate) async fn clear_once(self: &Arc<Self>, pool: ModelId, fence: Fence) -> io::Result<()> {
        let tier = Arc::clone(self);
        let clearing = background::run(move || tier.clear_unless_noted(&pool, fence));

        let outcome = timeout(OPEN_TIMEOUT, clearing).await.ok().flatten();
        outcome.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
    }

    fn clear_unless_noted(&self, pool: &ModelId, fence: Fence) -> io::Result<()> {
        let path = self.root.join(NOTES);
        let note = format!("{} {}", fence.replica, fence.generation);

        let earlier = if_present(fs::read_to_string(&path))?;
        if earlier.lines().any(|line| line == note) {
            return Ok(());
        }

        // The next sweep deletes what this moves to the trash.
        let prefix = short_hash(pool.as_str());
        for name in self.list()?.iter().filter(|name| name.starts_with(&prefix)) {
            self.empty(&self.root.join(name))?;
        }

        let notes: Vec<&str> = [note.as_str()].into_iter().chain(earlier.lines()).take(MAX_NOTES).collect();
        if_present(fs::write(path, notes.join("\n")))
    }
}
