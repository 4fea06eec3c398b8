//! The interface between the actors and whatever runs the shards: fetch, load, check and drain.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared};
use helixflow_control::{DesiredShard, RetryPolicy, StandbyOrders};
use helixflow_model::{
    AdapterLoad, CacheReport, DataRankReport, DecodeSample, GpuId, LoadReport, NodeId, NumericsClass,
    ReplicaRole, StandbyReport, StopEvidence, WeightsId,
};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::{AdapterTrial, StageAdapterRequest};
use tokio::sync::watch;
use tonic::Status;

use crate::gpu::GpuWatch;
use crate::group::GroupLink;

/// Fetches and loads shards. Every future may be dropped at any await, which ends its work.
pub trait ShardHost: Send + Sync + 'static {
    /// Weights on the disk, checked.
    type Weights: Send + 'static;
    /// A shard that serves.
    type RunningShard: RunningShard;

    /// Fetches the weights unless they are on the disk.
    fn fetch(
        &self,
        assignment: &DesiredShard,
        notes: &ShardStatusText,
    ) -> impl Future<Output = Result<Self::Weights, ShardError>> + Send;

    /// Reads the weights into memory and tries them: the shard that is returned has generated. `gpus` tells which GPUs take
    /// shards.
    fn load(
        &self,
        assignment: &DesiredShard,
        weights: Self::Weights,
        gpus: &GpuWatch,
        notes: &ShardStatusText,
    ) -> impl Future<Output = Result<Self::RunningShard, ShardError>> + Send;

    /// Receives a shard that has drained, just before it is dropped. The host may keep its engine.
    fn retire(&self, _: &Self::RunningShard, _: &GpuWatch) {}

    /// Returns the channels for its cached weights and sleeping engines.
    fn standby(&self) -> StandbyLink {
        StandbyLink::default()
    }

    /// Returns whether the host's engines outlive the node's process, so that a fatal error need not stop them.
    fn keeps_engines(&self) -> bool {
        false
    }

    /// Returns the engine that an earlier process of the node has left for a shard. [`Self::load`] adopts it.
    fn survivor(&self, _: &DesiredShard) -> Option<SurvivingEngine> {
        None
    }

    /// Returns the ready engines that have ended while the node was away, each with its shard.
    fn missed_stops(&self) -> Vec<(DesiredShard, EngineStop)> {
        Vec::new()
    }
}

/// An engine that has outlived the node's previous process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivingEngine {
    /// The engine has been starting for this long.
    Starting(Duration),
    /// The engine is ready, after a start that took this long.
    Ready(Duration),
}

/// The latest standby orders for a host, and its latest report.
#[derive(Clone, Debug, Default)]
pub struct StandbyLink {
    /// The orders. They arrive before the desired state that they belong to is applied.
    pub orders: watch::Sender<StandbyOrders>,
    /// The adapters that its replicas are to load without a request.
    pub adapter_trials: watch::Sender<Vec<AdapterTrial>>,
    /// The report; `None` for a host that keeps nothing.
    pub report: watch::Sender<Option<StandbyReport>>,
}

/// A shard that serves. Dropping it ends what it still runs.
pub trait RunningShard: Send + Sync + 'static {
    /// Returns the numerics class: replicas of one class compute the same bits.
    fn numerics(&self) -> NumericsClass;

    /// Returns the present load.
    fn load(&self) -> LoadReport;

    /// Sets the name by which its answers call its version. A restored cluster may adopt the shard under another name.
    fn set_version(&self, _version: &str) {}

    /// Returns the state of its prefix cache.
    fn cache(&self) -> CacheReport {
        CacheReport::default()
    }

    /// Returns the shard's data-parallel ranks, if it has several.
    fn data_ranks(&self) -> Vec<DataRankReport> {
        Vec::new()
    }

    /// Returns the GPUs that the shard computes on; an empty list means all of the node's.
    fn gpus(&self) -> Vec<GpuId> {
        Vec::new()
    }

    /// Returns the link to the shard's group, if the shard is its head.
    fn group(&self) -> Option<Arc<GroupLink>> {
        None
    }

    /// Returns whether its engine was woken from sleep.
    fn was_woken(&self) -> bool {
        false
    }

    /// Returns the keys of the node's configuration that have changed since the shard's engine started.
    fn changed_settings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns whether the shard's engine runs without the disk tier of its deployment.
    fn lacks_disk_tier(&self) -> bool {
        false
    }

    /// Returns whether the node has lately lacked the file descriptors to call the shard's engine.
    fn is_out_of_files(&self) -> bool {
        false
    }

    /// Returns the context that the shard's attached engine holds.
    fn measured_context(&self) -> Option<u32> {
        None
    }

    /// Returns the version that the shard's attached engine reports.
    fn engine_version(&self) -> Option<String> {
        None
    }

    /// Returns the latest speed of the shard's engine.
    fn decode_sample(&self) -> Option<DecodeSample> {
        None
    }

    /// Returns its role in a deployment with prefill replicas.
    fn role(&self) -> Option<ReplicaRole> {
        None
    }

    /// Returns the model's levels of reasoning effort, the lowest first; `None` if they are not known.
    fn reasoning_efforts(&self) -> Option<Vec<String>> {
        None
    }

    /// Returns its loaded adapters; `None` if it takes none.
    fn adapters(&self) -> Option<Vec<WeightsId>> {
        None
    }

    /// Returns the shard's latest attempts to load adapters; `None` if it takes none.
    fn adapter_loads(&self) -> Option<Vec<AdapterLoad>> {
        None
    }

    /// Gives the engine of a follower the files of an adapter.
    fn stage_adapter(&self, _: StageAdapterRequest) -> impl Future<Output = Result<(), Status>> + Send {
        async { Err(status(Reason::NotServed, "this shard takes no adapters")) }
    }

    /// Returns a receiver that changes with each request.
    fn requests(&self) -> watch::Receiver<()>;

    /// Returns how much was computed: the number rises with every batch, canaries included. Must be cheap, since it is
    /// called ten times a second.
    fn progress(&self) -> u64;

    /// Checks that the shard still makes progress. Called about once a second, so it must be cheap while all is well.
    fn check(&self) -> impl Future<Output = Result<(), EngineStop>> + Send;

    /// Waits until no request runs any more. The caller stops new requests first, and limits the wait.
    fn wait_until_idle(&self) -> impl Future<Output = ()> + Send;
}

/// Why a shard cannot start, or cannot go on.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ShardError {
    /// The error with its causes, because reports have no other field for them.
    message: String,
    retry: RetryPolicy,
    /// The other node of its group that has caused it.
    pub(crate) blamed: Option<NodeId>,
    /// The evidence, if it stops a ready engine.
    pub(crate) evidence: Option<StopEvidence>,
    /// Completes when the cause may be gone, which ends the pause before the next start.
    pub(crate) retry_signal: Option<RetrySignal>,
}

pub(crate) type RetrySignal = Shared<BoxFuture<'static, ()>>;

/// The verdict of a health check that a ready engine has to be stopped. It cannot be given without evidence.
#[derive(Clone, Debug)]
pub struct EngineStop {
    /// The kind of evidence.
    pub evidence: StopEvidence,
    /// The error that has ended the engine.
    pub error: ShardError,
}

impl EngineStop {
    /// Returns the verdict on an engine that has exited, or whose group has ended.
    pub const fn exited(error: ShardError) -> Self {
        Self { evidence: StopEvidence::Exited, error }
    }
}

impl From<EngineStop> for ShardError {
    fn from(stop: EngineStop) -> Self {
        Self { evidence: Some(stop.evidence), ..stop.error }
    }
}

impl ShardError {
    fn new(cause: &(dyn Error + 'static), retry: RetryPolicy) -> Self {
        Self { message: with_causes(cause), retry, blamed: None, evidence: None, retry_signal: None }
    }

    /// Returns an error that a restart may cure.
    pub fn transient(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::new(&*cause.into(), RetryPolicy::Retry)
    }

    /// Returns an error that a restart cures only after somebody has changed something. It is reported at once.
    pub fn lasting(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::new(&*cause.into(), RetryPolicy::Later)
    }

    /// Returns an error that a restart cannot cure, since this node does not support what the shard needs.
    pub fn permanent(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::new(&*cause.into(), RetryPolicy::Never)
    }

    /// Lets the shard start again as soon as `signal` completes, however long its pause would be.
    #[must_use]
    pub fn retry_when(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { retry_signal: Some(signal.boxed().shared()), ..self }
    }

    /// Returns whether a restart may help.
    pub const fn retry_policy(&self) -> RetryPolicy {
        self.retry
    }
}

/// Formats an error and its causes in one line.
pub fn with_causes(error: &(dyn Error + 'static)) -> String {
    let errors = std::iter::successors(Some(error), |error| (*error).source());
    errors.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// A text about what a shard does, for reports; the latest wins.
#[derive(Clone, Debug, Default)]
pub struct ShardStatusText(watch::Sender<String>);

impl ShardStatusText {
    /// Replaces the text.
    pub fn set(&self, text: impl Into<String>) {
        self.0.send_replace(text.into());
    }

    /// Returns the text.
    pub fn latest(&self) -> String {
        self.0.borrow().clone()
    }
}
