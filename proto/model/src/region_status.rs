//! The status of a region in the failover lifecycle.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::SchedulingState;

/// The status of a region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegionStatus {
    /// It serves requests and takes replicas.
    #[default]
    Healthy,
    /// Its coordinators are silent: it gets no new replicas.
    Suspect,
    /// Its replicas move to other regions, each only when another one serves.
    Evacuating,
    /// It is lost: other regions take over its replicas at once.
    Failed,
    /// It reports again, and takes replicas once it has done so for a while.
    Returning,
}

impl RegionStatus {
    /// The scheduling state of all its nodes.
    pub const fn scheduling(self) -> SchedulingState {
        match self {
            Self::Healthy => SchedulingState::Active,
            Self::Suspect | Self::Returning => SchedulingState::Cordoned,
            Self::Evacuating | Self::Failed => SchedulingState::Draining,
        }
    }

    /// The name as users see it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Suspect => "suspect",
            Self::Evacuating => "evacuating",
            Self::Failed => "failed",
            Self::Returning => "returning",
        }
    }
}

impl fmt::Display for RegionStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
