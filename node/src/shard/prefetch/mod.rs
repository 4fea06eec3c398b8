//! Fetches weights for shards, and ahead of them for rollouts and admins. Reports the weights that the node has.

pub(super) mod adapter;
mod fetch_status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{ShardError, StandbyLink};
use helixflow_control::{DesiredShard, RetryPolicy, WeightUse};
use helixflow_model::{Bytes, Prefetch, PrefetchPhase, WeightsId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::attached::AttachedEngines;
use crate::weights::{
    CacheDirectory, FetchError, FetchProgress, FolderCheck, ShardFiles, WeightCache, WeightsPin,
    run_on_thread,
};
use fetch_status::with_progress;

/// Interval at which changes by other processes are noticed.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// The result of an admin's prefetch is reported for this long.
const RESULT_LIFETIME: Duration = Duration::from_secs(300);
const MAX_RUNNING: usize = 2;
/// Limit of an error's characters, which each report repeats.
const MAX_DETAIL: usize = 500;
/// Pauses before further attempts of a rollout's prefetch. Giving up costs GPUs for the rest of the download.
const RETRY_PAUSES_S: [u64; 2] = [5, 30];

struct Job {
    status: Prefetch,
    is_for_rollout: bool,
    updated: Instant,
    _task: AbortOnDropHandle<()>,
}

/// The owner of a node's weights.
pub(crate) struct WeightKeeper {
    pub(crate) cache: WeightCache,
    engines: Arc<AttachedEngines>,
    jobs: Mutex<BTreeMap<WeightsId, Job>>,
    turns: Semaphore,
    /// The node's main runtime. An admin's call arrives on a thread that serves streams, which a download must not use.
    runtime: Handle,
    /// Notified when files have been added or deleted.
    pub(crate) changed: Notify,
}

impl WeightKeeper {
    pub(crate) fn new(cache: WeightCache, engines: Arc<AttachedEngines>) -> Self {
        Self {
            cache,
            engines,
            jobs: Mutex::default(),
            turns: Semaphore::new(MAX_RUNNING),
            changed: Notify::new(),
            runtime: Handle::current(),
        }
    }

    pub(crate) const fn link(&self) -> &StandbyLink {
        &self.cache.directory.standby
    }

    /// Fetches the files of a shard. They are not evicted while the pin lives.
    pub(super) async fn fetch(
        &self,
        shard: &DesiredShard,
        may_evict: WeightUse,
        show: impl Fn(String),
    ) -> Result<(ShardFiles, Option<WeightsPin>), ShardError> {
        let engine = self.engines.find(shard)?;
        let mut shard = shard.clone();
        if engine.is_some() {
            // An attached engine reads the whole file.
            shard.replica.chunks.clear();
        }

        let (progress, latest) = watch::channel(FetchProgress::default());
        let access = engine.and_then(|engine| self.engines.access(&engine));
        let fetched =
            with_progress(self.cache.fetch(shard, access, may_evict, &progress), latest, show).await;
        self.changed.notify_one();
        fetched
    }

    /// Works on the directory, on a thread that may block.
    pub(crate) async fn on_directory<T: Send + 'static, W: Future<Output = Result<T, FetchError>>>(
        &self,
        work: impl FnOnce(CacheDirectory) -> W + Send + 'static,
    ) -> Result<T, FetchError> {
        let directory = self.cache.directory.clone();
        run_on_thread(&watch::Sender::default(), Bytes(0), |_| work(directory)).await
    }

    pub(crate) fn prefetches(&self) -> Vec<Prefetch> {
        self.jobs.lock().values().map(|job| job.status.clone()).collect()
    }

    /// Changes the jobs, and reports them.
    fn change(&self, change: impl FnOnce(&mut BTreeMap<WeightsId, Job>)) {
        let mut jobs = self.jobs.lock();
        change(&mut jobs);
        self.link().report.send_modify(|report| {
            report.get_or_insert_default().prefetches = jobs.values().map(|job| job.status.clone()).collect();
        });
    }

    /// Starts to fetch weights unless that is under way. A rollout does so once.
    pub(crate) fn prefetch(self: &Arc<Self>, shard: DesiredShard, is_for_rollout: bool) {
        let weights = WeightsId::of(&shard.spec);
        self.change(|jobs| {
            if jobs.get(&weights).is_some_and(|job| {
                job.status.phase == PrefetchPhase::Running || (is_for_rollout && job.is_for_rollout)
            }) {
                return;
            }

            let status = Prefetch {
                weights,
                model: shard.spec.id.clone(),
                phase: PrefetchPhase::Running,
                detail: "waiting to start".to_owned(),
            };

            let task =
                AbortOnDropHandle::new(self.runtime.spawn(Arc::clone(self).run_job(shard, is_for_rollout)));
            jobs.insert(weights, Job { status, is_for_rollout, updated: Instant::now(), _task: task });
        });
    }

    async fn run_job(self: Arc<Self>, shard: DesiredShard, is_for_rollout: bool) {
        let set = |phase, detail: String| {
            self.change(|jobs| {
                let Some(job) = jobs.get_mut(&WeightsId::of(&shard.spec)) else { return };
                job.status.phase = phase;
                job.status.detail = detail.chars().take(MAX_DETAIL).collect();
                job.updated = Instant::now();
            });
        };

        let _turn = self.turns.acquire().await;
        let show = |text| set(PrefetchPhase::Running, text);
        let mut pauses = RETRY_PAUSES_S.into_iter();
        loop {
            let attempt = async {
                verify(self.fetch(&shard, WeightUse::Deployed, show).await?.0.take_check(), show).await
            };
            let Err(error) = attempt.await else { return set(PrefetchPhase::Done, String::new()) };

            let Some(pause) =
                pauses.next().filter(|_| is_for_rollout && error.retry_policy() == RetryPolicy::Retry)
            else {
                tracing::warn!(model = %shard.spec.id, %error, "prefetch failed");
                return set(PrefetchPhase::Failed, error.to_string());
            };

            show(error.to_string());
            sleep(Duration::from_secs(pause)).await;
        }
    }

    /// Follows the coordinators' orders and the directory until `stop` completes.
    pub(crate) async fn run(self: Arc<Self>, stop: impl Future<Output = ()>) {
        let mut orders = self.link().orders.subscribe();
        let mut stop = std::pin::pin!(stop);
        loop {
            let current = orders.borrow_and_update().clone();
            let stays = |weights: &WeightsId, job: &mut Job| match current.usage(*weights) {
                _ if job.is_for_rollout => {
                    current.prefetches.iter().any(|shard| WeightsId::of(&shard.spec) == *weights)
                }
                WeightUse::Removed => false,
                _ => job.status.phase == PrefetchPhase::Running || job.updated.elapsed() < RESULT_LIFETIME,
            };
            self.change(|jobs| jobs.retain(stays));
            current.prefetches.into_iter().for_each(|shard| self.prefetch(shard, true));

            if let Ok(weights) = self.on_directory(async |directory| directory.complete_weights().await).await
            {
                self.link().report.send_modify(|report| report.get_or_insert_default().weights = weights);
            }

            tokio::select! {
                () = &mut stop => return self.change(BTreeMap::clear),
                _ = orders.changed() => {}
                () = self.changed.notified() => {}
                () = sleep(SCAN_INTERVAL) => {}
            }
        }
    }
}

/// Runs the verification that a fetch has left for later.
pub(super) async fn verify(check: Option<FolderCheck>, show: impl Fn(String)) -> Result<(), ShardError> {
    let Some(check) = check else { return Ok(()) };
    let (progress, latest) = watch::channel(FetchProgress::default());
    with_progress(
        run_on_thread(&progress, Bytes(0), async move |reporter| check.run(&reporter).await),
        latest,
        show,
    )
    .await
}
