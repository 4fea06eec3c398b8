//! The ids, units and other types that rarely change.
//!
//! The engine and the tokenizer take minutes to compile, and depend on this crate instead of `helixflow-model`. So a type belongs here
//! only if one of them needs it. Nothing here does IO, reads a clock or uses randomness.

mod clock_reasons;
mod fair_limit;
mod gpu;
mod identity;
mod ids;
mod layer_range;
mod load_report;
mod model_task;
mod quantization;
mod reading;
mod sampling;
mod sensor_value;
mod units;

pub use clock_reasons::ClockReasons;
pub use fair_limit::{FairLimit, FairPermit};
pub use gpu::{Band, ClockControl, DeviceKind, GpuInfo, GpuLimits, SchedulingState};
pub use identity::{Identity, Peer, Role};
pub use ids::{
    ArchitectureName, ClusterId, CoordinatorId, DeviceFeature, DeviceId, Epoch, FeatureLevel, Generation,
    GpuId, Incarnation, InvalidName, KeyId, ModelId, NodeId, Region, ReplicaId, RequestId, Sequence,
    SessionId, StreamId, TenantId, Zone, is_name_byte,
};
pub use layer_range::LayerRange;
pub use load_report::LoadReport;
pub use model_task::ModelTask;
pub use quantization::Quantization;
pub use reading::{
    DeviceReading, EccErrors, FabricHealth, FaultEvent, GpuReading, HardwareHealth, Partition, PcieLink,
    RecoveryAction, RowRemapping,
};
pub use sampling::{
    FinishReason, HEARTBEAT_INTERVAL, InvalidSampling, MAX_CHOICES, MAX_LOGPROBS, MAX_STOP_BYTES,
    MAX_STOP_STRINGS, Sampling, TokenId, Usage,
};
pub use sensor_value::SensorValue;
pub use units::{Bytes, MegaHertz, MilliCelsius, MilliWatts, Permille, UnixMillis};
