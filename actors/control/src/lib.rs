//! The pure control logic of a GPU node: desired state, shard lifecycle, restart budget, GPU health and thermal control.
//!
//! [`GpuControl`] assesses one GPU: whether its sensors can be trusted, its thermal band, the clock limit of
//! the thermal governor, its scheduling state. [`LoadEstimate`] smooths the load of a replica.
//!
//! Nothing here waits, sends, reads a clock or draws a random number: time is passed in as the duration since the
//! process started, randomness as a number. The actors carry out what is decided here.

mod adapter_log;
mod block_index;
mod cache_tiers;
mod condition_timer;
mod decode_timer;
mod desired_state;
mod disk_quota;
mod engine_queue;
mod eviction;
mod faults;
mod gpu;
mod group;
mod handover;
mod lifecycle;
mod load;
mod load_times;
mod power_limiter;
mod prefix_log;
mod rejoin;
mod request_watch;
mod restart;
mod shared_download;
mod stall_timer;
mod standby;
mod start_timeout;
mod thermal;
mod warm_up;

pub use adapter_log::AdapterLog;
pub use block_index::{BlockIndex, KvEvent};
pub use cache_tiers::TieredIndex;
pub use decode_timer::{DecodeTimer, TimedRequest};
pub use desired_state::{AcceptedState, DesiredShard, DesiredState, ShardChange, StaleState};
pub use disk_quota::{BlockAge, DiskLimits};
pub use engine_queue::{CachePressure, EngineQueue, QueueLimits, QueuedRequest};
pub use eviction::{CachedFile, Shortage, SpaceRequest, WeightUse, adapters_to_unload};
pub use faults::{GpuHold, GpuPeers};
pub use gpu::{
    ACTIVE_READ_INTERVAL, ClockLimitMethod, DepthSchedule, DriverState, GpuActivity, GpuControl, GpuInput,
    GpuRecording, GpuWork, OrderOutcome, READING_DEADLINE, ReadDepth, ReadingOutcome, RecordedStep,
    RecordingHeader, used_memory,
};
pub use group::{GroupFailure, GroupMemberStatus, GroupMonitor, GroupStep, MemberState, silence_limit};
pub use handover::HandoverLeases;
pub use lifecycle::{Lifecycle, LifecycleAction, LifecycleEvent, RetryPolicy, ShardRole, Stage};
pub use load::{LoadEstimate, least_busy};
pub use load_times::{CachedTokens, LoadTimes};
pub use power_limiter::{PowerLimiter, PowerSample, PoweredReplica};
pub use prefix_log::PrefixLog;
pub use rejoin::{RejoinGate, UnreadyReplicas};
pub use request_watch::{BatchSample, RequestProgress, RequestWatch, WatchedRequest};
pub use restart::{Restart, RestartBudget, RestartPolicy};
pub use shared_download::{CopyFailure, FileState, Origin, PeerFiles, SharedDownload};
pub use stall_timer::{EngineSign, StallTimer};
pub use standby::{CheckedVersion, StandbyOrders, sleepers_to_stop, wakes};
pub use start_timeout::{StartLimit, StartTimeout};
pub use thermal::ClockOrder;
pub use warm_up::{WarmUpRoom, WarmUpSlices};
