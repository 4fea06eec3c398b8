//! The lifecycle of a shard that takes requests: its start, health check, reports, drain and stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use helixflow_actors::{EngineStop, RunningShard, ShardError};
use helixflow_control::DesiredShard;
use helixflow_engine::kv::CacheSalt;
use helixflow_model::{
    AdapterLoad, CacheReport, DataRankReport, DecodeSample, GpuId, LoadReport, ModelTask, NumericsClass,
    ReplicaRole, TenantId, TokenId, WeightsId,
};
use ring::digest::{SHA256, digest};
use tokio::sync::watch;
use tonic::Status;

use super::health_check::HealthCheck;
use super::used_prefixes::UsedPrefixes;
use crate::attached::{AttachedReplica, DiskTier, in_group};
use crate::backend::{Backend, wrong_task};
use crate::device::DeviceAllocation;
use crate::shard::prompt::conventions::{shipped_settings, with_settings};
use crate::shard::response::own_requests::{OwnRequest, load_of_clients};
use crate::shard::response::replica_metrics::ReplicaMetrics;
use crate::shard::text::ModelText;
use crate::shard::text::model_input::ModelInput;

/// Digits of the model file's hash in a numerics class.
const FILE_DIGITS: usize = 16;
/// The most prefixes that all ranks of a replica report together.
const MAX_REPORTED_PREFIXES: usize = 8 * CacheReport::MAX_RECENT;
/// Interval at which a drain checks whether all requests have ended.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A loaded model that serves requests.
pub(crate) struct EngineShard {
    pub(crate) assignment: Arc<DesiredShard>,
    /// The name of its version, which changes if a restored cluster adopts it under another.
    version: parking_lot::Mutex<String>,
    pub(crate) engine: Arc<dyn Backend>,
    pub(crate) input: Arc<ModelInput>,
    /// The levels of reasoning effort that the model's template or its shipped recipe names.
    efforts: Option<Vec<&'static str>>,
    health_check: HealthCheck,
    pub(crate) metrics: ReplicaMetrics,
    /// By data-parallel rank.
    pub(crate) prefixes: Vec<UsedPrefixes>,
    /// The GPUs that the shard runs on; `None` on a machine without any.
    gpu: Option<DeviceAllocation>,
    /// Notifies subscribers of each new request.
    pub(crate) request_notifier: watch::Sender<()>,
    /// `engine` with its concrete type; `None` for the built-in engine.
    pub(crate) attached: Option<Arc<AttachedReplica>>,
    pub(crate) was_woken: bool,
    /// Whether the engine outlives this shard.
    is_retired: AtomicBool,
}

/// An attached engine with the tokenizer of its model. As a sleeper, it outlives its shard.
pub(crate) struct AttachedModel {
    pub(crate) replica: Arc<AttachedReplica>,
    pub(crate) input: Arc<ModelInput>,
}

impl EngineShard {
    /// Creates the shard after the engine has passed its first health check.
    pub(crate) async fn start(
        assignment: DesiredShard,
        engine: Arc<dyn Backend>,
        input: Arc<ModelInput>,
        gpu: Option<DeviceAllocation>,
    ) -> Result<Self, ShardError> {
        let health_check =
            HealthCheck::start(engine.as_ref(), probe_prompt(&input, assignment.spec.task())).await?;

        Ok(Self::new(assignment, engine, input, gpu, health_check, Duration::ZERO))
    }

    /// Creates the shard of a replica whose engine was serving for an earlier process of the node, and has filled its cache for this long.
    pub(crate) fn resume(
        assignment: DesiredShard,
        AttachedModel { replica, input }: AttachedModel,
        gpu: Option<DeviceAllocation>,
        cache_age: Duration,
    ) -> Self {
        let health_check =
            HealthCheck::resume(replica.as_ref(), probe_prompt(&input, assignment.spec.task()));

        let mut shard = Self::new(assignment, Arc::clone(&replica) as _, input, gpu, health_check, cache_age);
        shard.attached = Some(replica);
        shard
    }

    fn new(
        assignment: DesiredShard,
        engine: Arc<dyn Backend>,
        input: Arc<ModelInput>,
        gpu: Option<DeviceAllocation>,
        health_check: HealthCheck,
        cache_age: Duration,
    ) -> Self {
        let metrics = ReplicaMetrics::new(&assignment.spec.id);
        let conventions =
            with_settings(&input.conventions, shipped_settings(assignment.spec.architecture.as_str()));

        Self {
            efforts: conventions.efforts.levels,
            version: assignment.replica.version.clone().into(),
            assignment: Arc::new(assignment),
            prefixes: (0..engine.ranks()).map(|_| UsedPrefixes::new(cache_age)).collect(),
            engine,
            input,
            health_check,
            metrics,
            gpu,
            request_notifier: watch::Sender::default(),
            attached: None,
            was_woken: false,
            is_retired: AtomicBool::new(false),
        }
    }

    /// Creates the shard of a replica on an attached engine, which has just started or woken.
    pub(crate) async fn attach(
        assignment: DesiredShard,
        AttachedModel { replica, input }: AttachedModel,
        gpu: Option<DeviceAllocation>,
    ) -> Result<Self, ShardError> {
        let start = Self::start(assignment, Arc::clone(&replica) as _, input, gpu);
        let mut shard = in_group(replica.member.link().as_deref(), start).await?;
        shard.attached = Some(replica);
        Ok(shard)
    }

    /// Hands over the engine of a drained shard.
    pub(crate) fn retire(&self) -> Option<AttachedModel> {
        let replica = self.attached.clone()?;
        self.is_retired.store(true, SeqCst);
        Some(AttachedModel { replica, input: Arc::clone(&self.input) })
    }

    /// Returns the data-parallel rank for a request, given the one that it names.
    pub(super) fn choose_rank(&self, named: Option<u32>) -> usize {
        self.attached.as_ref().map_or(0, |replica| replica.choose_rank(named))
    }

    fn rank_report(&self, rank: usize) -> DataRankReport {
        let Some(replica) = &self.attached else {
            return DataRankReport {
                load: LoadReport::default(),
                cache: self.cache_report(rank, CacheReport::default()),
            };
        };

        let load = load_of_clients(&self.health_check.own_requests[rank..=rank], || replica.rank_load(rank));
        DataRankReport { load, cache: self.cache_report(rank, replica.rank_cache(rank)) }
    }

    fn cache_report(&self, rank: usize, cache: CacheReport) -> CacheReport {
        let mut cache = self.prefixes[rank].report(cache);
        cache.recent.truncate(MAX_REPORTED_PREFIXES / self.prefixes.len());
        cache
    }

    /// Leaves a quick check out of a rank's load, until the result is dropped.
    pub(super) fn begin_check(&self, rank: usize) -> OwnRequest {
        self.health_check.own_requests[rank].begin()
    }

    /// Clears the caches of an attached engine that has failed its checks, once for each such verdict.
    pub(crate) async fn clear_caches(&self, convicted_at: u64, disk: &Arc<DiskTier>) {
        if !self.attached.as_ref().is_some_and(|replica| replica.abandon_caches(convicted_at)) {
            return;
        }

        let spec = &self.assignment.spec;
        tracing::warn!(model = %spec.id, "the replica has failed its checks, so its caches are cleared");

        // The engine's next start would find the blocks on disk again.
        if spec.disk_tier().is_some()
            && let Err(error) = disk.clear(spec.id.clone()).await
        {
            tracing::warn!(model = %spec.id, %error, "cannot clear the KV cache on disk");
        }
    }

    /// Returns the model's tokenizer and chat template, unless only its engine has them.
    pub(crate) fn text(&self) -> Result<&Arc<ModelText>, Status> {
        self.input.text()
    }

    /// Returns the model's context length in tokens.
    pub(crate) fn context(&self) -> usize {
        self.engine.context()
    }

    /// Returns the model's id and version.
    pub(crate) fn model(&self) -> (String, String) {
        (self.assignment.replica.model.to_string(), self.version.lock().clone())
    }

    /// Returns this shard, unless its model has another task.
    pub(crate) fn for_task(&self, wanted: ModelTask) -> Result<&Self, Status> {
        let task = match self.assignment.spec.task() {
            // An attached engine may embed with an architecture that usually generates.
            ModelTask::Generate => self.engine.task(),
            task => task,
        };
        if task == wanted { Ok(self) } else { Err(wrong_task(task, wanted)) }
    }
}

impl RunningShard for EngineShard {
    fn set_version(&self, version: &str) {
        version.clone_into(&mut self.version.lock());
    }

    fn numerics(&self) -> NumericsClass {
        // The file has the weights, the vocabulary and the chat template.
        let spec = &self.assignment.spec;
        let file = spec.sha256.get(..FILE_DIGITS).unwrap_or(&spec.sha256);
        let quantization =
            spec.quantization.map(|format| format!("-{}", format.as_str())).unwrap_or_default();
        NumericsClass(format!("{}-{file}{quantization}", self.engine.numerics()))
    }

    fn load(&self) -> LoadReport {
        load_of_clients(&self.health_check.own_requests, || self.engine.load())
    }

    fn decode_sample(&self) -> Option<DecodeSample> {
        self.attached.as_ref()?.decode_sample()
    }

    fn cache(&self) -> CacheReport {
        if self.prefixes.len() == 1 { self.rank_report(0).cache } else { CacheReport::default() }
    }

    fn data_ranks(&self) -> Vec<DataRankReport> {
        let count = self.prefixes.len();
        (0..count).filter(|_| count > 1).map(|rank| self.rank_report(rank)).collect()
    }

    fn role(&self) -> Option<ReplicaRole> {
        self.attached.as_ref()?.role()
    }

    fn reasoning_efforts(&self) -> Option<Vec<String>> {
        let named_by_engine = self.attached.as_ref().and_then(|replica| replica.named_efforts());
        let levels = named_by_engine.as_ref().or(self.efforts.as_ref())?;
        Some(levels.iter().map(|level| (*level).to_owned()).collect())
    }

    fn adapters(&self) -> Option<Vec<WeightsId>> {
        Some(self.attached.as_ref()?.adapters.as_ref()?.loaded())
    }

    fn adapter_loads(&self) -> Option<Vec<AdapterLoad>> {
        Some(self.attached.as_ref()?.adapters.as_ref()?.loads())
    }

    fn gpus(&self) -> Vec<GpuId> {
        self.gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default()
    }

    fn requests(&self) -> watch::Receiver<()> {
        self.request_notifier.subscribe()
    }

    fn progress(&self) -> u64 {
        (0..self.engine.ranks()).map(|rank| self.engine.progress(rank).steps).sum()
    }

    async fn check(&self) -> Result<(), EngineStop> {
        let link = self.attached.as_ref().and_then(|replica| replica.member.link());
        let check = self.health_check.check(self.engine.as_ref(), link.as_deref());
        let Some(link) = &link else { return check.await };

        tokio::select! {
            biased;
            error = link.failed() => Err(EngineStop::exited(error)),
            outcome = check => outcome.map_err(|stop| link.end(stop)),
        }
    }

    async fn wait_until_idle(&self) {
        // A request that was let in before the drain may only now reach the engine.
        self.engine.drain();
        let is_busy = |load: LoadReport| load.queued + load.active > 0;
        while is_busy(self.engine.load()) && self.engine.failure().is_none() {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

impl Drop for EngineShard {
    /// Stops the engine on a separate thread, because it finishes the current step first.
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_ok() && !self.is_retired.load(SeqCst) {
            let engine = Arc::clone(&self.engine);
            #[expect(
                clippy::disallowed_methods,
                reason = "waits for the engine's thread, which is not simulated"
            )]
            tokio::task::spawn_blocking(move || engine.shut_down());
        }
    }
}

/// Returns the shortest input that the model takes: a token, or a query and a document for a reranker.
fn probe_prompt(input: &ModelInput, task: ModelTask) -> Vec<TokenId> {
    let Ok(text) = input.text() else { return vec![TokenId::default()] };
    let pair = (task == ModelTask::Rerank).then(|| text.tokenizer.encode_input("a", Some("a"), None));
    pair.and_then(Result::ok).unwrap_or_else(|| vec![text.tokenizer.bos().unwrap_or_default()])
}

/// Returns the hash by which the node tells tenants apart. A cache salt also has a secret part, which comes from the gateway.
pub(crate) fn tenant_hash(tenant: &TenantId) -> CacheSalt {
    let digest = digest(&SHA256, tenant.as_str().as_bytes());
    CacheSalt(
        digest.as_ref().iter().take(size_of::<u128>()).fold(0, |salt, byte| (salt << 8) | u128::from(*byte)),
    )
}
