//! Feature levels: which build can apply which command.
//!
//! A member that cannot decode a log entry stops. During a rolling upgrade the leader therefore refuses every command above
//! the level of the oldest member.

use helixflow_model::{Architecture, CoordinatorId, FeatureLevel, ModelSource};

use super::{ClusterState, Command};

/// The level of this build. Raise it together with a new command, or with a new variant inside a command.
pub const FEATURE_LEVEL: FeatureLevel = OPERATOR_SETTINGS;

/// The level of the commands that form a cluster. They are proposed before every coordinator has registered its level.
const BASE: FeatureLevel = FeatureLevel(1);
/// The level of the first release.
const FIRST_RELEASE: FeatureLevel = FeatureLevel(3);
/// The state records which version of a model is the newest, what operators set, keys for streams, the status of regions, and who may
/// connect. Models have other architectures than `llama`, and object stores as sources.
const OPERATOR_SETTINGS: FeatureLevel = FeatureLevel(4);

impl Command {
    /// The level that every coordinator needs before the command may be proposed.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::AddModel { spec } | Self::AddModelRequiring { spec }
                if spec.architecture != Architecture::Llama
                    || spec.sources.iter().any(|source| matches!(source, ModelSource::Store(_))) =>
            {
                OPERATOR_SETTINGS
            }
            Self::Bootstrap { .. }
            | Self::RegisterCoordinator { .. }
            | Self::JoinNode { .. }
            | Self::SetNodeHealth { .. }
            | Self::AddModel { .. }
            | Self::ScaleModel { .. }
            | Self::RemoveModel { .. }
            | Self::ApplyPlan { .. } => BASE,
            Self::PutTenant { .. }
            | Self::RemoveTenant { .. }
            | Self::PutKey { .. }
            | Self::RemoveKey { .. }
            | Self::Reserved(_)
            | Self::AdmitCoordinator { .. }
            | Self::RemoveCoordinator { .. }
            | Self::SetLeaderRegions { .. }
            | Self::OpenSession
            | Self::AddModelRequiring { .. }
            | Self::DescribeGpus { .. }
            | Self::RecordHeat { .. } => FIRST_RELEASE,
            Self::AddVersion { .. }
            | Self::SetTraffic { .. }
            | Self::SetScheduling { .. }
            | Self::AddStreamKey { .. }
            | Self::SetRegionStatus { .. }
            | Self::AddAuthority { .. }
            | Self::RemoveAuthority { .. }
            | Self::RevokeCertificates { .. }
            | Self::AddJoinToken { .. }
            | Self::RemoveJoinToken { .. }
            | Self::UseJoinToken { .. }
            | Self::CloseCluster
            | Self::RestrictTenant { .. }
            | Self::AddSigningKey { .. }
            | Self::RevokeAccessToken { .. }
            | Self::SetQuotas { .. }
            | Self::RecordUsage { .. } => OPERATOR_SETTINGS,
        }
    }
}

impl ClusterState {
    /// Whether every coordinator understands all commands of this build.
    pub(crate) fn is_updated(&self) -> bool {
        !self.coordinators.is_empty() && self.coordinators.values().all(|known| known.level >= FEATURE_LEVEL)
    }

    /// The feature level of a coordinator; the lowest one until it is registered.
    pub fn level_of(&self, id: CoordinatorId) -> FeatureLevel {
        self.coordinators.get(&id).map_or(BASE, |coordinator| coordinator.level)
    }
}
