//! Fetches several files or chunks of one model at the same time, after reserving their space.

use std::path::PathBuf;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use helixflow_control::WeightUse;
use helixflow_model::Bytes;
use tokio::time::{Instant, sleep};

use super::fetcher::Fetcher;
use super::swarm::Swarm;
use crate::weights::disk::cache::CacheDirectory;
use crate::weights::disk::manifest::{FileSpace, WeightsPin};
use crate::weights::error::FetchError;
use crate::weights::progress::{FetchStage, HASHING_THREADS, ProgressReporter};
use crate::weights::transfer::partial_file::FetchJob;

/// The longest wait for space that other starting models take.
const SPACE_TIMEOUT: Duration = Duration::from_secs(7200);
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The downloads of one shard.
pub(super) struct Downloads {
    pub(super) cache: CacheDirectory,
    pub(super) pin: Option<WeightsPin>,
    /// The highest need of the files that are evicted for these.
    pub(super) may_evict: WeightUse,
    /// The shard's files so far.
    pub(super) files: FileSpace,
    pub(super) swarm: Swarm,
    pub(super) reporter: ProgressReporter,
}

impl Downloads {
    /// Prepares downloads without peers.
    pub(super) fn new(cache: CacheDirectory, reporter: ProgressReporter) -> Self {
        Self {
            cache,
            pin: None,
            may_evict: WeightUse::Deployed,
            files: FileSpace::new(),
            swarm: Swarm::default(),
            reporter,
        }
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
        self.files.extend(jobs.iter().map(|(fetcher, job)| (job.sha256.clone(), fetcher.space_of(job))));
        self.reserve().await?;

        let group =
            self.reporter.group(Bytes(jobs.iter().map(|(_, job)| job.size).fold(0, u64::saturating_add)));
        let paths = jobs.iter().map(|(_, job)| job.paths.complete.clone()).collect();

        let check = |(fetcher, job): (&Fetcher, FetchJob)| {
            let fetcher = fetcher.clone();
            let part = group.part();
            part.clone().on_thread(async move |reporter| {
                let job = FetchJob { reporter, ..job };
                Ok::<_, FetchError>(
                    (!fetcher.find_local(&job).await?)
                        .then_some((fetcher, FetchJob { reporter: part, ..job })),
                )
            })
        };
        let missing: Vec<_> =
            stream::iter(jobs).map(check).buffer_unordered(HASHING_THREADS).try_collect().await?;
        let missing: Vec<_> = missing.into_iter().flatten().collect();

        // Bytes from another node could not be verified without a hash.
        if missing.iter().any(|(_, job)| job.is_range) {
            Swarm::default().fetch(&missing).await?;
        } else {
            self.swarm.fetch(&missing).await?;
        }

        Ok(paths)
    }

    async fn reserve(&mut self) -> Result<(), FetchError> {
        let start = Instant::now();
        loop {
            match self.cache.reserve(&self.files, self.pin.as_mut(), self.may_evict).await {
                Err(FetchError::SpaceReserved) if start.elapsed() < SPACE_TIMEOUT => {
                    self.reporter.report(FetchStage::AwaitingSpace, 0);
                    sleep(SPACE_POLL_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }
}
