//! The records of a cluster: models, deployments, placements and reports. It also re-exports the ids and units of `helixflow-base`.
//!
//! Nothing here does IO, reads a clock or uses randomness. The replicated state consists of these types, so they contain no
//! floats where coordinators must agree: temperatures are in thousandths of a degree, fractions in permille.

mod adapter;
mod backoff;
mod cache_report;
mod deployment;
mod duration_words;
mod engine_verdict;
mod engine_version;
mod features;
mod fixtures;
mod gpu_finding;
mod gpu_names;
mod gpu_request;
mod gpu_sizing;
mod handover;
mod image_name;
mod inspected_model;
mod inventory;
mod kv_cache;
mod launch_options;
mod model_profile;
mod model_spec;
mod model_traits;
mod placement;
mod power;
mod prefill;
mod priority;
mod quantile;
mod recipe;
mod recipe_chat;
mod recipe_slips;
mod region_status;
mod release;
mod repetition;
mod report;
mod requirements;
mod shape;
mod standby;
mod stop_evidence;
mod xid;

pub use adapter::{AdapterFailure, AdapterLoad, AdapterTraits, AdapterWeights, LoraLimits};
pub use backoff::Backoff;
pub use cache_report::{
    CacheLosses, CacheReport, CacheTier, Eviction, KvPeer, PromptPrefix, TierReport, UsedPrefix,
    is_quick_prefill,
};
pub use deployment::{Autoscaling, DeploymentSpec, InvalidSetting, ReplicaTemplate, RolloutStrategy};
pub use duration_words::in_words;
pub use engine_verdict::{EngineFitness, EngineVerdict, VersionCheck};
pub use engine_version::EngineVersion;
pub use features::{Capabilities, Conflict, Feature};
pub use gpu_finding::{GpuCause, GpuCauseKind, GpuFinding};
pub use gpu_names::is_gpu;
pub use gpu_request::{GpuRequest, InvalidGpuRequest};
pub use gpu_sizing::{AdapterLayout, CacheSplit, GpuSizing, ModelLayout, ReserveTier, TensorSplit};
pub use handover::HandoverProgress;
pub use helixflow_base::*;
pub use image_name::{ImageName, InvalidImageName};
pub use inspected_model::InspectedModel;
pub use inventory::{
    EngineGpus, EngineProfile, GpuScaling, GpuUse, InventoryGpu, NodeInventory, NodeLabels, WeightFormat,
    check_labels,
};
pub use kv_cache::KvCacheOptions;
pub use launch_options::LaunchOptions;
pub use model_profile::{KvProfile, ModelProfile};
pub use model_spec::{FolderFile, ModelSource, ModelSpec, NumericsClass, WeightChunk};
pub use model_traits::ModelTraits;
pub use placement::{DataRank, Fence, GroupAssignment, RankNode, ShardAssignment, ShardPhase};
pub use power::{EFFICIENT_CLOCK, PowerDemand, PowerReport, PowerScope, PowerSupply, relative_draw};
pub use prefill::{PoolRole, PrefillOptions, PrefillScaling, ReplicaRole, decode_model_id, prefill_pool_id};
pub use priority::{InvalidPriority, Priority};
pub use quantile::{median, quantile};
pub use recipe::{Recipe, RecipeSettings, Tuning, VersionRecipe};
pub use recipe_chat::RecipeChat;
pub use region_status::RegionStatus;
pub use release::{FEATURE_LEVEL, PREVIOUS_LEVEL, PREVIOUS_RELEASE};
pub use repetition::RepetitionDetector;
pub use report::{
    CertificateValidity, DataRankReport, DecodeSample, EngineCrash, EngineCrashes, FailedAttempts,
    GpuAssessment, GpuReport, NodeReport, ProcessReport, RankReport, RequestCounts, ShardReport,
};
pub use requirements::{GpuTraits, Requirements, engine_feature};
pub use shape::{ParallelismRequest, ReplicaShape};
pub use standby::{Prefetch, PrefetchPhase, Sleeper, StandbyReport, WeightsId};
pub use stop_evidence::StopEvidence;
pub use xid::{FaultAction, xid};
