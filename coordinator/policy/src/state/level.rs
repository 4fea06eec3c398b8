//! Feature levels: which commands may be written during an upgrade.
//!
//! For example, this release adds a field to deployments. A coordinator of the previous release would skip that field and reach another
//! state, and a node would ignore it. So a command that sets the field has [`FEATURE_LEVEL`], and is refused while
//! a coordinator or a live node has a lower one. Every other command keeps working. No feature has a fallback of its own.

use helixflow_model::{CoordinatorId, FEATURE_LEVEL, FeatureLevel, NodeId, PREVIOUS_LEVEL};

use super::{ClusterState, Command, Remedy, ReplicaVerdict, RestartObstacle};

/// The level of a coordinator that has not registered yet, and of the commands that must work meanwhile.
const UNREGISTERED: FeatureLevel = FeatureLevel(1);

impl Command {
    /// Returns the level that every coordinator and every live node needs before the command may be proposed.
    ///
    /// Return `FEATURE_LEVEL` here for a command that is new in this release, or that has a new field or variant.
    pub fn level(&self) -> FeatureLevel {
        match self {
            // These form a cluster, and bring one back after an upgrade with a stop. The state then has the old level of each
            // coordinator until that has started or is removed.
            Self::Bootstrap { .. }
            | Self::RegisterCoordinator { .. }
            | Self::RemoveCoordinator { .. }
            | Self::JoinNode { .. } => UNREGISTERED,
            Self::Decision { command, .. } => command.level().max(PREVIOUS_LEVEL),
            Self::RecordVerdict {
                verdict:
                    ReplicaVerdict::VersionFails(..)
                    | ReplicaVerdict::Unreliable(_)
                    | ReplicaVerdict::Fails(_, Remedy::Report(RestartObstacle::LastReplica)),
                ..
            } => FEATURE_LEVEL,
            Self::ApplyDeployments { changes, .. }
                if changes.values().any(|change| change.options.skips_checks) =>
            {
                FEATURE_LEVEL
            }
            _ => PREVIOUS_LEVEL,
        }
    }
}

impl ClusterState {
    /// Returns the level that every registered coordinator has; the lowest one until one is registered.
    pub fn feature_level(&self) -> FeatureLevel {
        self.coordinators.values().map(|coordinator| coordinator.level).min().unwrap_or(UNREGISTERED)
    }

    /// Returns the level of a coordinator; the lowest one until it is registered.
    pub fn level_of(&self, id: CoordinatorId) -> FeatureLevel {
        self.coordinators.get(&id).map_or(UNREGISTERED, |coordinator| coordinator.level)
    }

    /// Returns a live node whose level is below `needed`, with that level. A node that has reported none counts as one of the previous
    /// release, so that a coordinator that has just started lets nothing new through.
    pub fn node_below(
        &self,
        needed: FeatureLevel,
        reported_level: impl Fn(NodeId) -> Option<FeatureLevel>,
    ) -> Option<(NodeId, FeatureLevel)> {
        let live_nodes = self.nodes.keys().filter(|node| !self.is_node_lost(**node));
        let mut levels = live_nodes.map(|node| (*node, reported_level(*node).unwrap_or(PREVIOUS_LEVEL)));

        levels.find(|(_, level)| *level < needed)
    }
}
