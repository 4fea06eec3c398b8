//! The types that every crate shares: ids, units and records.
//!
//! Nothing here does IO, reads a clock or uses randomness. The replicated state consists of these types, so they contain no
//! floats where coordinators must agree: temperatures are in thousandths of a degree, fractions in permille.

mod clock_reasons;
mod deployment;
mod deprecated;
mod fair_limit;
mod gpu;
mod gpu_request;
mod identity;
mod ids;
mod inspected_model;
mod inventory;
mod launch_options;
mod model_profile;
mod model_spec;
mod placement;
mod priority;
mod reading;
mod region_status;
mod report;
mod requirements;
mod sampling;
mod sensor_value;
mod units;

pub use clock_reasons::ClockReasons;
pub use deployment::{Autoscaling, DeploymentSpec, InvalidSetting, ReplicaTemplate, RolloutStrategy};
#[expect(deprecated, reason = "programs of earlier releases import these names")]
pub use deprecated::{
    BoardAssessment, BoardId, BoardInfo, BoardLimits, BoardReading, BoardReport, BoardStanding, BoardTraits,
    Duty, LegacyArchitecture as Architecture, ReplicaAssignment, ReplicaPhase, ReplicaReport, Sensed,
};
pub use fair_limit::{FairLimit, FairPermit};
pub use gpu::{Band, ClockControl, DeviceKind, GpuInfo, GpuLimits, SchedulingState};
pub use gpu_request::{GpuRequest, InvalidGpuRequest};
pub use identity::{Identity, Peer, Role};
pub use ids::{
    ArchitectureName, ClusterId, CoordinatorId, DeviceFeature, DeviceId, Epoch, FeatureLevel, Generation,
    GpuId, Incarnation, InvalidName, KeyId, ModelId, NodeId, Region, ReplicaId, RequestId, Sequence,
    SessionId, StreamId, TenantId, Zone,
};
pub use inspected_model::InspectedModel;
pub use inventory::{
    EngineGpus, EngineProfile, GpuScaling, GpuUse, InventoryGpu, NodeInventory, NodeLabels, WeightFormat,
    check_labels,
};
pub use launch_options::LaunchOptions;
pub use model_profile::{KvProfile, ModelProfile, ModelTask};
pub use model_spec::{FolderFile, ModelSource, ModelSpec, NumericsClass, Quantization, WeightChunk};
pub use placement::{Fence, LayerRange, ShardAssignment, ShardPhase};
pub use priority::{InvalidPriority, Priority};
pub use reading::{
    DeviceReading, EccErrors, FaultEvent, GpuReading, Partition, PcieLink, RecoveryAction, RowRemapping,
};
pub use region_status::RegionStatus;
pub use report::{
    FailedAttempts, GpuAssessment, GpuReport, LoadReport, NodeReport, ProcessReport, RequestCounts,
    ShardReport,
};
pub use requirements::{GpuTraits, Requirements, engine_feature};
pub use sampling::{
    FinishReason, HEARTBEAT_INTERVAL, InvalidSampling, MAX_CHOICES, MAX_LOGPROBS, MAX_STOP_BYTES,
    MAX_STOP_STRINGS, Sampling, TokenId, Usage,
};
pub use sensor_value::SensorValue;
pub use units::{Bytes, MegaHertz, MilliCelsius, MilliWatts, Permille, UnixMillis};
