//! The reasons why a node cannot take another replica of a model.

use std::fmt;

use helixflow_model::{Bytes, ModelSpec};

use super::ShortfallReason;
use crate::state::Heat;

/// Why a node cannot take a replica of a model: the first condition that it does not meet, in the order in which they
/// are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnfitReason {
    /// It is lost or silent.
    NotLive,
    /// The model may not run in its region.
    OutsideRegions,
    /// It lacks a label that the model requires.
    WrongLabels,
    /// The replica is for prefill, and the node's zone has no decode replica.
    NoDecoder,
    /// It has a replica of the model, on each GPU that could run one.
    HasReplica,
    /// No connection to it succeeds.
    Unreachable,
    /// The model failed there recently.
    Failed,
    /// None of its GPUs meets the model's requirements.
    WrongGpus,
    /// The node's engine cannot run the version.
    UnfitEngine,
    /// Its built-in engine computes on GPUs, which lack kernels for the model.
    NeedsCpu,
    /// The model has parallel sizes, with which the node cannot start its engine.
    CannotRunGroups,
    /// The model requests GPUs, but the node cannot assign any to its engine.
    CannotAssignGpus,
    /// The model requests a share of a GPU, but the node's engine would take the whole.
    CannotShareGpus,
    /// It has fewer GPUs of one kind than a replica needs.
    TooFewGpus {
        /// The GPUs that it has.
        found: u32,
        /// The GPUs of one replica.
        needed: u32,
    },
    /// The requested GPUs cannot hold the model.
    GpusTooSmall {
        /// Their memory.
        available: Bytes,
    },
    /// Its GPUs are hot, or an operator or a fault restricts them.
    Restricted(Heat),
    /// It has not reported which GPUs some of its replicas use.
    GpusUnknown,
    /// Other replicas own its GPUs.
    NoFreeGpus {
        /// The GPUs that are left.
        free: u32,
        /// The GPUs of one replica.
        needed: u32,
    },
    /// It has too little free memory.
    NotEnoughMemory {
        /// What it has left.
        free: Bytes,
    },
    /// The node has too little host memory for the KV cache.
    NoHostMemory {
        /// Whether the KV caches of other replicas take that memory.
        is_crowded: bool,
        /// The host memory that is left.
        free: Bytes,
    },
    /// Its power limit or a budget cannot feed further GPUs.
    NoPower,
    /// The node has yet to say whether its engine can run the version.
    UncheckedEngine,
}

impl UnfitReason {
    /// Why the model cannot be placed at all, if this is the last condition that a node failed.
    pub(super) fn into_reason(self, spec: &ModelSpec) -> ShortfallReason {
        match self {
            Self::NotLive => ShortfallReason::NoLiveNode,
            Self::NoHostMemory { is_crowded, free } => ShortfallReason::NoHostMemory { is_crowded, free },
            Self::NoPower => ShortfallReason::NoPower,
            Self::OutsideRegions => ShortfallReason::OutsideRegions,
            Self::WrongLabels => ShortfallReason::WrongLabels,
            Self::NoDecoder => ShortfallReason::NoDecoder,
            Self::HasReplica => ShortfallReason::NoFurtherNode,
            Self::Unreachable => ShortfallReason::Unreachable,
            Self::Failed => ShortfallReason::FailedEverywhere,
            Self::WrongGpus => ShortfallReason::NoSuchGpu { requires: spec.requires.clone() },
            Self::UnfitEngine => ShortfallReason::UnfitEngines,
            Self::UncheckedEngine => ShortfallReason::AwaitsEngines,
            Self::NeedsCpu => ShortfallReason::NeedsCpu,
            Self::CannotRunGroups => ShortfallReason::CannotRunGroups,
            Self::CannotAssignGpus => ShortfallReason::CannotAssignGpus,
            Self::CannotShareGpus => ShortfallReason::CannotShareGpus,
            Self::TooFewGpus { found, needed } => ShortfallReason::TooFewGpus { needed, found },
            Self::GpusTooSmall { available } => {
                ShortfallReason::GpusTooSmall { needed: spec.memory, available }
            }
            Self::GpusUnknown => ShortfallReason::GpusUnknown,
            Self::NoFreeGpus { needed, .. } => ShortfallReason::NoFreeGpus { needed },
            Self::Restricted(_) => ShortfallReason::TooHot,
            Self::NotEnoughMemory { free } => ShortfallReason::NotEnoughMemory { needed: spec.memory, free },
        }
    }
}

impl fmt::Display for UnfitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoHostMemory { free, .. } => write!(f, "has only {free} of host memory free"),
            Self::NoPower => f.write_str("has no power for further GPUs"),
            Self::NotLive => f.write_str("does not report"),
            Self::OutsideRegions => f.write_str("is outside the model's regions"),
            Self::WrongLabels => f.write_str("lacks a label of the model's node_selector"),
            Self::NoDecoder => f.write_str("has no decode replica in its zone"),
            Self::HasReplica => f.write_str("has a replica already"),
            Self::Unreachable => f.write_str("is unreachable at its grpc.advertise"),
            Self::Failed => f.write_str("failed to run it recently"),
            Self::WrongGpus => f.write_str("has no GPU that meets the model's requirements"),
            Self::UnfitEngine => f.write_str("has an engine that cannot run it"),
            Self::UncheckedEngine => f.write_str("is still pulling or checking its engine"),
            Self::NeedsCpu => f.write_str("computes on GPUs, which lack kernels for the model"),
            Self::CannotRunGroups => f.write_str("cannot run groups of the model's engine"),
            Self::CannotAssignGpus => f.write_str("cannot assign GPUs to the model's engine"),
            Self::CannotShareGpus => f.write_str("has an engine that cannot share a GPU"),
            Self::TooFewGpus { found, needed } => write!(f, "has {found} of the {needed} GPUs needed"),
            Self::GpusTooSmall { available } => write!(f, "has only {available} on the requested GPUs"),
            Self::GpusUnknown => f.write_str("has not yet reported the GPUs of its replicas"),
            Self::NoFreeGpus { free: 0, .. } => f.write_str("has no free GPU"),
            Self::NoFreeGpus { free, needed } => write!(f, "has only {free} of {needed} GPUs free"),
            Self::Restricted(heat) if heat.scheduling.accepts_shards() => {
                write!(f, "is {}", heat.band.as_str())
            }
            Self::Restricted(heat) => write!(f, "is restricted: {}", heat.scheduling.as_str()),
            Self::NotEnoughMemory { free } => write!(f, "has only {free} free"),
        }
    }
}
