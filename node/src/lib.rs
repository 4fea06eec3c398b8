//! The GPU agent: configuration, devices, weights, shards and their gRPC service.
//!
//! [`run()`] wires the other crates together: actors run the shards and report telemetry, the engine computes, and the
//! tokenizer translates text. Coordinators send the desired state; gateways send requests.

mod attached;
mod backend;
mod background;
mod config;
mod describe;
pub mod device;
mod error;
mod gauges;
mod grpc;
mod http;
mod identity;
mod offload;
mod peers;
mod preflight;
mod release;
mod run;
mod shard;
pub mod weights;

pub use attached::{
    DEFAULT_ENGINE_USER, Dialect, EngineConfig, EngineUser, GuardOptions, LabelledContainers, RendererChoice,
    SHIPPED_RECIPES, UNKNOWN_KV_PAGES, VersionArguments, VersionRange, run_engine_guard, shipped_recipes,
};
pub use config::{NodeConfig, Processor};
pub use describe::{DescribeError, ModelDescription, describe, describe_on_hub};
pub use device::SimulatedConfig;
pub use error::NodeError;
pub use helixflow_actors::{ActorKind, ActorReport, ActorState, CertificateKeeper, Restarts};
pub use helixflow_engine::compute::PAGE_POSITIONS;
pub use helixflow_gpu::serve_device;
pub use identity::{IdentityError, machine_uuid, named_uuid};
pub use preflight::{MachineReport, check_machine};
pub use release::{release_clocks, remove_leftover_containers, stop_leftover_engines};
pub use run::run;
pub use shard::{allow_stream_holds, isolate_templates, serve_template};
