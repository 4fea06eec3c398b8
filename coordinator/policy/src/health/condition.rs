//! The conditions that a replica can have, and their effects on its requests.

use std::fmt;

use helixflow_model::NodeId;

use crate::routing::PriorityTier;
use crate::state::{Conviction, QuickCheck};

/// Something that is wrong with a replica, or that keeps requests from it. Users see the names of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub enum Condition<'a> {
    /// The cluster has declared one of its nodes lost, and this coordinator does not hear that node either.
    NodeLost(NodeId),
    /// One of its nodes has not reported for a lease.
    NodeSilent(NodeId),
    /// The node of its head reports, but nobody can connect to it.
    NodeUnreachable(NodeId),
    /// A node has given up on its engine.
    EngineFailed {
        /// The node.
        node: NodeId,
        /// The error of the last attempt.
        error: &'a str,
    },
    /// A node starts its engine again after a failure.
    EngineRestarting {
        /// The node.
        node: NodeId,
        /// The error of the last attempt.
        error: &'a str,
    },
    /// A member of its group is silent or frozen, so it computes nothing for now.
    MemberSilent,
    /// One of its GPUs on this node is quarantined.
    GpuQuarantined(NodeId),
    /// One of its GPUs on this node has reached its temperature limit.
    GpuOverheated(NodeId),
    /// One of its GPUs on this node is being taken out of service.
    GpuDraining(NodeId),
    /// The autoscaler lets it finish its requests, and then removes it.
    ScalingDown,
    /// The replica's version fails this check, which the version before has passed.
    VersionRejected(QuickCheck),
    /// It has failed a quick check, and has not passed that check since.
    ChecksFailed {
        /// The check and the remedy.
        conviction: Conviction,
        /// Whether the replica is out of the routing: during its repair, and while another replica of its model passes the checks.
        is_withdrawn: bool,
    },
    /// It takes this many times as long for a token as the other replicas of its version.
    Slow(u32),
    /// It cannot compute prompts itself, and its zone has no prefill replica of its version.
    PrefillMissing,
}

/// The effect of a condition on a replica's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The replica gets requests in this tier at best.
    Tier(PriorityTier),
    /// The replica is sound, but the planner has ordered it to take no new requests.
    Leaving,
    /// The replica answers nothing for now. Its engine is probably warm, and about to return.
    Interrupted,
    /// The replica gets no requests until it is repaired.
    OutOfService,
}

impl Condition<'_> {
    /// Returns the name of the condition, such as `GpuQuarantined`.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// Returns what the condition means for requests.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::NodeLost(_) | Self::NodeSilent(_) | Self::NodeUnreachable(_) | Self::MemberSilent => {
                Effect::Interrupted
            }
            Self::EngineFailed { .. }
            | Self::EngineRestarting { .. }
            | Self::GpuQuarantined(_)
            | Self::VersionRejected(_)
            | Self::ChecksFailed { is_withdrawn: true, .. }
            | Self::PrefillMissing => Effect::OutOfService,
            Self::ScalingDown => Effect::Leaving,
            Self::GpuOverheated(_) => Effect::Tier(PriorityTier::LastResort),
            Self::GpuDraining(_) | Self::Slow(_) => Effect::Tier(PriorityTier::Spare),
            Self::ChecksFailed { is_withdrawn: false, .. } => Effect::Tier(PriorityTier::Open),
        }
    }

    /// Whether a replica with this condition is not ready.
    pub const fn blocks_requests(&self) -> bool {
        !matches!(self.effect(), Effect::Tier(_))
    }
}

/// Writes the rest of a sentence whose subject is the replica.
impl fmt::Display for Condition<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeLost(node) => write!(f, "is on {node}, which is lost"),
            Self::NodeSilent(node) => write!(f, "is on {node}, which does not report"),
            Self::NodeUnreachable(node) => write!(f, "is on {node}, to which no gateway can connect"),
            Self::EngineFailed { node, error } => write!(f, "has failed on {node}: {error}"),
            Self::EngineRestarting { node, error } => write!(f, "starts again on {node}, after: {error}"),
            Self::MemberSilent => f.write_str("waits for a member of its group that is silent or frozen"),
            Self::GpuQuarantined(node) => write!(f, "has a quarantined GPU on {node}"),
            Self::GpuOverheated(node) => write!(f, "has a GPU on {node} that is too hot"),
            Self::GpuDraining(node) => write!(f, "has a GPU on {node} that is being taken out of service"),
            Self::ScalingDown => f.write_str("finishes its requests, because its model is scaled down"),
            Self::VersionRejected(check) => write!(f, "runs a version that has failed the {check}"),
            Self::ChecksFailed { conviction, .. } => write!(f, "has failed {}", conviction.failure),
            Self::Slow(factor) => write!(f, "takes {factor} times as long for a token as the other replicas"),
            Self::PrefillMissing => f.write_str("has no prefill replica of its version in its zone"),
        }
    }
}
