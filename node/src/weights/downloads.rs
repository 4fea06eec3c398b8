//! Fetches several files or chunks of one model at the same time, after making room for them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use futures::{StreamExt, TryStreamExt, stream};
use helixflow_model::Bytes;

use super::cache::make_room;
use super::error::FetchError;
use super::fetch::Fetcher;
use super::files;
use super::partial_file::FetchJob;
use super::progress::ProgressReporter;

/// One connection to the hub does not fill the link of a data centre. More than four would outrun the thread that hashes.
const CONCURRENT_DOWNLOADS: usize = 4;

/// The downloads of one shard.
pub(super) struct Downloads {
    /// The size limit of the weights directory.
    limit: Option<Bytes>,
    /// The hashes of the shard's files, which are not evicted for its other ones.
    pub(super) kept: BTreeSet<String>,
    pub(super) reporter: ProgressReporter,
}

impl Downloads {
    pub(super) const fn new(limit: Option<Bytes>, reporter: ProgressReporter) -> Self {
        Self { limit, kept: BTreeSet::new(), reporter }
    }

    /// Ensures that the directory holds one file or chunk, and returns its path.
    pub(super) async fn fetch(&mut self, fetcher: &Fetcher, job: FetchJob) -> Result<PathBuf, FetchError> {
        Ok(self.fetch_all(vec![(fetcher, job)]).await?.pop().unwrap_or_default())
    }

    /// Ensures that the directory holds all of them, and returns their paths in the same order.
    pub(super) async fn fetch_all(
        &mut self,
        jobs: Vec<(&Fetcher, FetchJob)>,
    ) -> Result<Vec<PathBuf>, FetchError> {
        let Some((first, _)) = jobs.first() else { return Ok(Vec::new()) };
        self.kept.extend(jobs.iter().map(|(_, job)| job.sha256.clone()));
        let missing = jobs.iter().map(|(fetcher, job)| missing_bytes(fetcher, job));
        make_room(&first.dir, missing.fold(0, u64::saturating_add), self.limit, &self.kept)?;
        let group =
            self.reporter.group(Bytes(jobs.iter().map(|(_, job)| job.size).fold(0, u64::saturating_add)));
        let fetches =
            jobs.into_iter().map(|(fetcher, job)| fetcher.fetch(FetchJob { reporter: group.part(), ..job }));
        stream::iter(fetches).buffered(CONCURRENT_DOWNLOADS).try_collect().await
    }
}

/// Returns the disk space that a file still needs.
fn missing_bytes(fetcher: &Fetcher, job: &FetchJob) -> u64 {
    if files::size(&job.paths.complete) == Some(job.size) || !job.is_chunk() && fetcher.has_whole_file() {
        return 0;
    }
    job.size.saturating_sub(files::size(&job.paths.partial).unwrap_or(0))
}
