//! The reasons why a node cannot take another replica of a model.

use std::fmt;

use helixflow_model::{Bytes, ModelSpec};

use super::ShortfallReason;
use crate::state::Heat;

/// What keeps a node from taking a replica of a model: the first condition that it does not meet, in the order in which they
/// are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// It is lost or silent.
    NotLive,
    /// The model may not run in its region.
    OutsideRegions,
    /// It has a replica of the model.
    HasReplica,
    /// No connection to it succeeds.
    Unreachable,
    /// The model failed there recently.
    Failed,
    /// None of its GPUs meets the model's requirements.
    WrongGpus,
    /// Its GPUs are hot, or an operator or a fault restricts them.
    Restricted(Heat),
    /// It has too little free memory.
    NotEnoughMemory {
        /// What it has left.
        free: Bytes,
    },
}

impl Obstacle {
    /// Why the model cannot be placed at all, if this is the last condition that a node failed.
    pub(super) fn into_reason(self, spec: &ModelSpec) -> ShortfallReason {
        match self {
            Self::NotLive => ShortfallReason::NoLiveNode,
            Self::OutsideRegions => ShortfallReason::OutsideRegions,
            Self::HasReplica => ShortfallReason::NoFurtherNode,
            Self::Unreachable => ShortfallReason::Unreachable,
            Self::Failed => ShortfallReason::FailedEverywhere,
            Self::WrongGpus => ShortfallReason::NoSuchGpu { requires: spec.requires.clone() },
            Self::Restricted(_) => ShortfallReason::TooHot,
            Self::NotEnoughMemory { free } => ShortfallReason::NotEnoughMemory { needed: spec.memory, free },
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLive => f.write_str("does not report"),
            Self::OutsideRegions => f.write_str("is outside the model's regions"),
            Self::HasReplica => f.write_str("has a replica already"),
            Self::Unreachable => f.write_str("is unreachable at its grpc.advertise"),
            Self::Failed => f.write_str("failed to run it recently"),
            Self::WrongGpus => f.write_str("has no GPU that meets the model's requirements"),
            Self::Restricted(heat) if heat.scheduling.accepts_shards() => {
                write!(f, "is {}", heat.band.as_str())
            }
            Self::Restricted(heat) => write!(f, "is restricted: {}", heat.scheduling.as_str()),
            Self::NotEnoughMemory { free } => write!(f, "has only {free} free"),
        }
    }
}
