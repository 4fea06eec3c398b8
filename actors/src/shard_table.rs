//! The shard table: this node's shards, published for the gRPC service and for telemetry reports.
//!
//! The supervisor is the only writer; readers borrow the latest table and never wait for an actor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::DesiredShard;
use helixflow_model::{
    FailedAttempts, Fence, Incarnation, LoadReport, NumericsClass, RankReport, ReplicaId, RequestCounts,
    ShardPhase, ShardReport,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::handover::Handover;
use crate::host::{RunningShard, ShardStatusText};

/// Every shard that this node runs or is to run.
pub type ShardTable<R> = BTreeMap<ReplicaId, ShardSlot<R>>;

/// One shard.
#[derive(Debug)]
pub struct ShardSlot<R> {
    /// What is to run.
    pub desired: Arc<DesiredShard>,
    /// The incarnation of the cluster that wants it.
    pub incarnation: Incarnation,
    /// The phase that coordinators see.
    pub phase: ShardPhase,
    /// What the shard does or waits for, or why it failed.
    pub status_text: ShardStatusText,
    /// The running shard, which answers requests; present while the phase is ready or draining.
    pub running: Option<Arc<R>>,
    /// Counts across restarts of the shard, so that the requests which a crash fails are reported.
    pub requests: Arc<RequestCounter>,
    /// The failures since the shard was last ready.
    pub failures: FailedAttempts,
    /// Its place in its group.
    pub rank: Option<RankReport>,
    /// The gateways that keep its conversations.
    pub handover: Arc<Handover>,
    /// The time that its last start took, without the download.
    pub start_time: Option<Duration>,
    /// The beginning of the load that is under way.
    pub loading_since: Option<Instant>,
}

/// Outcome of a request; see [`RequestCounts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestEnd {
    /// The engine answered.
    Succeeded,
    /// The engine failed.
    Failed,
    /// The client gave up waiting.
    Abandoned,
}

/// Counts the finished requests of a shard.
#[derive(Debug, Default)]
pub struct RequestCounter(Mutex<RequestCounts>);

impl RequestCounter {
    /// Counts a request.
    pub fn record(&self, outcome: RequestEnd) {
        let RequestCounts { succeeded, failed, abandoned, .. } = &mut *self.0.lock();
        *match outcome {
            RequestEnd::Succeeded => succeeded,
            RequestEnd::Failed => failed,
            RequestEnd::Abandoned => abandoned,
        } += 1;
    }

    /// Adds the tool calls and the speed of an answer.
    pub fn add(&self, answer: RequestCounts) {
        let mut counts = self.0.lock();
        *counts = counts.plus(answer);
    }

    /// Returns the counts so far.
    pub fn counts(&self) -> RequestCounts {
        *self.0.lock()
    }
}

impl<R: RunningShard> ShardSlot<R> {
    /// Returns whether this generation of this replica runs here.
    pub(crate) fn runs(&self, fence: Fence) -> bool {
        self.running.is_some() && self.desired.fence() == fence
    }

    /// Returns the report for coordinators.
    pub fn report(&self) -> ShardReport {
        let desired = &self.desired.replica;
        let running = self.running.as_deref();
        ShardReport {
            fence: desired.fence,
            epoch: desired.epoch,
            model: desired.model.clone(),
            version: desired.version.clone(),
            phase: self.phase,
            detail: self.status_text.latest(),
            numerics: running.map_or_else(|| NumericsClass(String::new()), RunningShard::numerics),
            requests: self.requests.counts(),
            failures: self.failures.clone(),
            rank: self.rank,
            awaits_handover: self.phase == ShardPhase::Draining && self.handover.takes_turns(),
            handover: self.handover.progress(),
            start_time: self.start_time,
            // In whole seconds, because each change of a report sends it.
            loading_for: self.loading_since.map(|since| Duration::from_secs(since.elapsed().as_secs())),
            awaits_member: running.and_then(RunningShard::group).is_some_and(|group| group.is_suspect()),
            changed_settings: running.map(RunningShard::changed_settings).unwrap_or_default(),
            engine_version: running.and_then(RunningShard::engine_version),
            context: running.and_then(RunningShard::measured_context),
            is_out_of_files: running.is_some_and(RunningShard::is_out_of_files),
            lacks_disk_tier: running.is_some_and(RunningShard::lacks_disk_tier),
            decode: running.and_then(RunningShard::decode_sample),
            reasoning_efforts: running.and_then(RunningShard::reasoning_efforts),
            role: running.and_then(RunningShard::role),
            adapters: running.and_then(RunningShard::adapters),
            adapter_loads: running.and_then(RunningShard::adapter_loads),
            data_ranks: running.map(RunningShard::data_ranks).unwrap_or_default(),
            was_woken: running.is_some_and(RunningShard::was_woken),
            load: running.map_or_else(LoadReport::default, RunningShard::load),
            cache: running.map(RunningShard::cache).unwrap_or_default(),
            gpus: running.map_or_else(|| desired.gpus.clone(), RunningShard::gpus),
        }
    }
}
