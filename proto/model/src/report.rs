//! The telemetry report that a node sends to the coordinators several times a second. It is never written to the Raft log.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{AdapterFailure, AdapterLoad, CacheReport, DataRank, HandoverProgress};
use crate::{
    Band, Bytes, ClockControl, Epoch, Fence, GpuFinding, GpuId, GpuInfo, GpuReading, LoadReport, MegaHertz,
    MilliCelsius, ModelId, NodeId, NumericsClass, Permille, Region, ReplicaRole, SchedulingState, ShardPhase,
    StandbyReport, WeightsId, Zone,
};

/// The state of one GPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuReport {
    /// Its constant properties.
    pub info: GpuInfo,
    /// The latest reading of its sensors.
    pub reading: GpuReading,
    /// The age of the reading when the report was made; the age of the report comes on top.
    pub age: Duration,
    /// The conclusions of its node.
    pub assessment: GpuAssessment,
}

/// The conclusions that a node draws from the readings of a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuAssessment {
    /// The thermal band.
    pub band: Band,
    /// Which work it may get.
    pub scheduling: SchedulingState,
    /// Who controls its clock.
    pub control: ClockControl,
    /// The clock limit that the governor wants; `None` for no limit.
    pub target_clock: Option<MegaHertz>,
    /// The clock limit that the governor would set, on a GPU that is only monitored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withheld_clock: Option<MegaHertz>,
    /// The die temperature expected in some seconds with this clock limit.
    pub forecast: Option<MilliCelsius>,
    /// Degrees from the forecast to the temperature at which heat costs speed; negative above it, `None` without a known limit.
    pub headroom: Option<MilliCelsius>,
    /// The expected speed over the next seconds, as a share of that at the highest clock.
    pub speed: Permille,
    /// The weight of this assessment in routing: lower while readings are late.
    pub weight: Permille,
    /// Whether a process that the node has not started fills its memory. It is then cordoned.
    #[serde(default)]
    pub is_occupied: bool,
    /// The reason for the scheduling state, or a recent harmless event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finding: Option<GpuFinding>,
}

/// The requests that a replica has ended since it was assigned to its node. Invalid ones do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestCounts {
    /// The requests that it answered, to their end or until their clients left.
    pub succeeded: u64,
    /// The requests that failed by a fault of its engine.
    pub failed: u64,
    /// The requests whose clients gave up while they waited for output.
    pub abandoned: u64,
    /// The answers with tool calls that the model has ended by itself.
    pub tool_calls: u64,
    /// The answers in `tool_calls` that have a malformed call.
    pub broken_tool_calls: u64,
    /// The answers that have repeated a few tokens for a long stretch. Each counts as soon as that shows.
    pub repetitive: u64,
    /// The answers whose time per output token is known.
    pub timed: u64,
    /// The sum of the logarithms of those times in microseconds, each multiplied by [`Self::LOG_SCALE`]. A few stalled answers would
    /// decide a plain sum.
    pub log_token_time: u64,
    /// The sum of the squares of those logarithms.
    pub log_token_time_squares: u64,
}

impl RequestCounts {
    /// The factor that makes a logarithm a whole number, to a percent of the time.
    pub const LOG_SCALE: f64 = 100.0;

    /// Returns the counts of one answer's time per output token.
    pub fn timing(per_token: Duration) -> Self {
        let log = ((per_token.as_secs_f64() * 1e6).max(1.0).ln() * Self::LOG_SCALE).round() as u64;
        Self { timed: 1, log_token_time: log, log_token_time_squares: log * log, ..Self::default() }
    }

    /// Returns the sum of all outcomes.
    pub const fn total(self) -> u64 {
        self.succeeded.saturating_add(self.failed).saturating_add(self.abandoned)
    }

    /// Returns the sums of both counts.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Returns the growth since earlier counts.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            succeeded: with(self.succeeded, other.succeeded),
            failed: with(self.failed, other.failed),
            abandoned: with(self.abandoned, other.abandoned),
            tool_calls: with(self.tool_calls, other.tool_calls),
            broken_tool_calls: with(self.broken_tool_calls, other.broken_tool_calls),
            repetitive: with(self.repetitive, other.repetitive),
            timed: with(self.timed, other.timed),
            log_token_time: with(self.log_token_time, other.log_token_time),
            log_token_time_squares: with(self.log_token_time_squares, other.log_token_time_squares),
        }
    }
}

/// The speed of an engine over some steps in which it computed no prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DecodeSample {
    /// The mean size of the batch.
    pub sequences: u32,
    /// The mean number of tokens that those sequences had together.
    pub context_tokens: u64,
    /// The mean time between two tokens of a sequence.
    pub token_micros: u64,
}

/// The failures of a shard since it was last ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempts {
    /// The number of failed attempts.
    pub count: u32,
    /// The error of the last attempt; empty if none has failed.
    pub last_error: String,
}

/// The state of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReport {
    /// The replica and its generation.
    pub fence: Fence,
    /// The log index of the decision to run it.
    pub epoch: Epoch,
    /// The model.
    pub model: ModelId,
    /// The version of the model.
    pub version: String,
    /// Its progress.
    pub phase: ShardPhase,
    /// Why it failed, or what it waits for; empty otherwise.
    pub detail: String,
    /// Its numerics class.
    pub numerics: NumericsClass,
    /// Its load.
    pub load: LoadReport,
    /// The GPUs on which it runs, or that are assigned to it.
    pub gpus: Vec<GpuId>,
    /// Its finished requests, by which the leader judges a canary.
    #[serde(default)]
    pub requests: RequestCounts,
    /// Its failures, which `detail` no longer shows once the next attempt has begun.
    #[serde(default)]
    pub failures: FailedAttempts,
    /// Its place in its group.
    #[serde(default)]
    pub rank: Option<RankReport>,
    /// Whether its engine was woken, so that its start says nothing about a cold one.
    #[serde(default)]
    pub was_woken: bool,
    /// The adapters that its engine has loaded or is loading; `None` if it takes none.
    #[serde(default)]
    pub adapters: Option<Vec<WeightsId>>,
    /// The shard's latest attempts to load adapters, the newest first; `None` if it takes none, or its release does not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adapter_loads: Option<Vec<AdapterLoad>>,
    /// Its role, while it runs in a deployment with prefill replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<ReplicaRole>,
    /// Its prefix cache. Only gateways get it, so no status page shows the hashes of prompts.
    #[serde(skip)]
    pub cache: CacheReport,
    /// The shard's data-parallel ranks, if it has several. `load` is then their sum, and `cache` is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_ranks: Vec<DataRankReport>,
    /// Whether the replica accepts the next turns of its conversations while it drains.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_handover: bool,
    /// Present while gateways hand its conversations over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<HandoverProgress>,
    /// The time that its last start took, without the download.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Duration>,
    /// The time for which its engine has been starting, in whole seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loading_for: Option<Duration>,
    /// Whether the shard is the head of a group of which a member is silent or frozen, so that it computes nothing for now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_member: bool,
    /// The keys of the node's configuration that have changed since the engine started, and apply from its next start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changed_settings: Vec<String>,
    /// Whether the engine runs without the disk tier of its deployment, because that disk had failed at its start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_disk_tier: bool,
    /// Whether the node has lately lacked the file descriptors to call the engine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_out_of_files: bool,
    /// The context that its attached engine holds, which may be shorter than that of the version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context: Option<u32>,
    /// The version that its attached engine reports, such as `0.36.0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_version: Option<String>,
    /// The latest speed of an attached engine, which the leader compares with that of the version's other replicas.
    #[serde(skip)]
    pub decode: Option<DecodeSample>,
    /// The model's levels of reasoning effort, the lowest first; `None` if the node does not know them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reasoning_efforts: Option<Vec<String>>,
}

/// The state of one data-parallel rank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataRankReport {
    /// The rank's load.
    pub load: LoadReport,
    /// The rank's prefix cache.
    #[serde(skip)]
    pub cache: CacheReport,
}

/// The state of a shard that is a member of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankReport {
    /// The member's index; 0 for the head.
    pub rank: u32,
    /// The number of members.
    pub ranks: u32,
    /// Whether it has ended, and starts again only in the next generation.
    pub awaits_generation: bool,
    /// The other node that has caused its last failure.
    pub blamed: Option<NodeId>,
}

impl ShardReport {
    /// Returns each data-parallel rank with its load and its cache. There is at least one.
    pub fn ranks(&self) -> impl Iterator<Item = (DataRank, &LoadReport, &CacheReport)> + Clone {
        let replica = self.fence.replica;
        let only = self.data_ranks.is_empty().then_some((replica.into(), &self.load, &self.cache));
        let several = (0..=u8::MAX).zip(&self.data_ranks);
        several
            .map(move |(index, rank)| (DataRank { replica, index: Some(index) }, &rank.load, &rank.cache))
            .chain(only)
    }

    /// Returns the outcome of its last attempt to load an adapter, if it reports one.
    pub fn adapter_load(&self, weights: WeightsId) -> Option<Result<(), &AdapterFailure>> {
        let load = self.adapter_loads.as_ref()?.iter().find(|load| load.weights == weights)?;
        Some(load.failure.as_ref().map_or(Ok(()), Err))
    }

    /// Returns whether the shard is a member other than the head, and so takes no requests.
    pub fn is_follower(&self) -> bool {
        self.rank.is_some_and(|report| report.rank > 0)
    }

    /// Returns its fence if it is the head of a group that is to start again.
    pub fn restart_request(&self) -> Option<Fence> {
        self.rank.filter(|report| report.rank == 0 && report.awaits_generation).map(|_| self.fence)
    }
}

/// The process of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessReport {
    /// The start time in milliseconds since 1970. It distinguishes two processes that claim to be the same node.
    pub started_unix_ms: u64,
    /// The free space in the data directory.
    pub disk_free_bytes: Option<u64>,
    /// The time by the machine's clock when the report was made, unless that is before 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_unix_ms: Option<u64>,
    /// The feature level of its build; `None` from 0.1.6, which has [`PREVIOUS_LEVEL`](crate::PREVIOUS_LEVEL).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<u64>,
}

/// The engines of one model that have failed on a node after they were ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineCrashes {
    /// The model, or its prefill pool.
    pub model: ModelId,
    /// The number of crashes.
    pub count: u32,
    /// The age of the first crash when the report was made.
    pub first_age: Duration,
    /// The same for the last crash.
    pub last_age: Duration,
    /// The error of the last crash. It names only the type of an engine's own error, whose text may quote a prompt.
    pub last_error: String,
    /// The latest of the crashes that the engine itself may have caused, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub latest: Vec<EngineCrash>,
}

/// One crash of an engine, by which the leader judges a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineCrash {
    /// The number of the crash among all that this process of the node has seen.
    pub number: u32,
    /// The version of the model.
    pub version: String,
    /// The log index of the replica's assignment, which tells an earlier rollout of the version from the present one.
    pub epoch: Epoch,
    /// The age of the crash when the report was made.
    pub age: Duration,
    /// The other node of its group that has caused it.
    pub blamed: Option<NodeId>,
}

impl EngineCrashes {
    /// How long a node reports crashes after the last one. It outlasts the restart of a large model.
    pub const MEMORY: Duration = Duration::from_hours(1);
}

/// The dates of a certificate, in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateValidity {
    /// The beginning of its validity.
    pub from_unix_s: i64,
    /// The end of its validity.
    pub until_unix_s: i64,
}

/// The state of a node at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node.
    pub node: NodeId,
    /// Its region.
    pub region: Region,
    /// Its zone within the region, if it has told one.
    pub zone: Option<Zone>,
    /// `host:port` at which gateways reach it.
    pub advertise: String,
    /// The number of the report, rising for as long as the process runs.
    pub sequence: u64,
    /// The age of the report, summed over its path so far.
    pub age: Duration,
    /// The weights that its engine multiplies in a second at full clock, in bytes; 0 if it has not measured that.
    pub weight_rate: Bytes,
    /// Its GPUs.
    pub gpus: Vec<GpuReport>,
    /// Its shards.
    pub replicas: Vec<ShardReport>,
    /// Its process.
    #[serde(default)]
    pub process: ProcessReport,
    /// The node's cached weights and sleeping engines.
    #[serde(default)]
    pub standby: Option<StandbyReport>,
    /// The power of its GPUs.
    pub power: Option<crate::PowerReport>,
    /// The models whose engines have crashed lately.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub crashes: Vec<EngineCrashes>,
    /// The dates of its certificate; `None` without mTLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateValidity>,
}
