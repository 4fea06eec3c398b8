//! Watches the local paths of a model whose files could not be read. A share may be mounted only after the node has started.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use helixflow_model::{ModelSource, ModelSpec};
use tokio::time::{sleep, timeout};
use walkdir::WalkDir;

use crate::background;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A share that hangs must not hold up a model that has further sources.
const FIRST_LOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// The most files of one source that are looked at.
const MAX_ENTRIES: usize = 4096;

/// The local sources of a model, as they were before a fetch.
pub(super) struct LocalSources {
    paths: Vec<String>,
    fingerprint: Option<u64>,
}

impl LocalSources {
    /// Returns `None` if the model has no local source.
    pub(super) async fn of(spec: &ModelSpec) -> Option<Self> {
        let path_of = |source: &ModelSource| match source {
            ModelSource::Path(path) => Some(path.clone()),
            _ => None,
        };

        let paths: Vec<String> = spec.sources.iter().filter_map(path_of).collect();
        if paths.is_empty() {
            return None;
        }

        let fingerprint = timeout(FIRST_LOOK_TIMEOUT, fingerprint(paths.clone())).await.ok().flatten();
        Some(Self { paths, fingerprint })
    }

    /// Waits until the files have changed and then rest, since a copy that is still running would fail again.
    pub(super) async fn changed(self) {
        let mut previous = self.fingerprint;

        loop {
            sleep(POLL_INTERVAL).await;

            let current = fingerprint(self.paths.clone()).await;
            if current != self.fingerprint && current == previous {
                return;
            }
            previous = current;
        }
    }
}

/// Returns a hash of the names, sizes and times of the files.
async fn fingerprint(paths: Vec<String>) -> Option<u64> {
    let hash = move || {
        let mut hasher = DefaultHasher::new();

        for path in paths {
            // A folder in Hugging Face's cache consists of links.
            let entries = WalkDir::new(path).follow_links(true).sort_by_file_name();
            for entry in entries.into_iter().take(MAX_ENTRIES).flatten() {
                let Ok(metadata) = entry.metadata() else { continue };
                (entry.path(), metadata.len(), metadata.modified().ok()).hash(&mut hasher);
            }
        }

        hasher.finish()
    };

    background::run(hash).await
}
