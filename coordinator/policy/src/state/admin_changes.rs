//! Describes the commands that people cause, so that an admin can repeat those that a recovery has lost.

use helixflow_model::SchedulingState;

use super::{BatchChange, Command, PeopleChange};

impl Command {
    /// Describes a change that an admin or a user has made; `None` for the cluster's own work. It names no secret.
    pub fn describe_change(&self) -> Option<String> {
        Some(match self {
            Self::ApplyDeployments { changes, remove } => {
                let applied = changes.iter().map(|(name, change)| {
                    format!(
                        "applied {name} with version {} and {} replicas",
                        change.version.name(),
                        change.spec.replicas
                    )
                });
                let removed = remove.iter().map(|name| format!("removed the model {name}"));
                applied.chain(removed).collect::<Vec<_>>().join("; ")
            }
            Self::AddVersion { spec, .. } => format!("added version {} of {}", spec.version, spec.id),
            Self::ScaleModel { model, replicas, .. } => format!("scaled {model} to {replicas} replicas"),
            Self::RemoveModel { model, version } => format!("removed version {version} of {model}"),
            Self::RollBack { name, reason: None, .. } => format!("rolled {name} back"),
            Self::SetTraffic { model, version, traffic } => {
                format!("set the traffic of version {version} of {model} to {} %", traffic.0)
            }
            Self::SetRecipe { name, recipe: Some(_) } => format!("set the recipe {name}"),
            Self::SetRecipe { name, recipe: None } => format!("removed the recipe {name}"),

            Self::PutTenant { tenant, .. } => format!("created or changed the tenant {tenant}"),
            Self::RemoveTenant { tenant } => format!("removed the tenant {tenant}"),
            Self::EraseTenant { tenant } => format!("erased the tenant {tenant}"),
            Self::RestrictTenant { tenant, .. } => format!("changed the restrictions of {tenant}"),
            Self::SetQuotas { tenant, .. } => format!("changed the quotas of {tenant}"),
            Self::PutKey { id, key } => format!("created the key {id} of {}", key.tenant),
            Self::RemoveKey { id } => format!("revoked the key {id}"),
            Self::RevokeAccessToken { id, .. } => format!("revoked the access token {id}"),
            Self::ChangePeople { change } => describe_people_change(change)?,

            Self::RevokeCertificates { identity } => format!("revoked the certificates of {identity}"),
            Self::AddAuthority { .. } => "added a CA".to_owned(),
            Self::AddJoinToken { token, .. } => format!("created a join token for the role {}", token.role),
            Self::RemoveJoinToken { .. } => "revoked a join token".to_owned(),
            Self::CloseCluster => "required mTLS".to_owned(),

            Self::SetScheduling { node, scheduling: SchedulingState::Draining }
            | Self::ForceDrain { node } => {
                format!("drained {node}")
            }
            Self::SetScheduling { node, scheduling: SchedulingState::Cordoned } => format!("cordoned {node}"),
            Self::SetScheduling { node, .. } => format!("uncordoned {node}"),
            Self::RemoveNode { node } => format!("removed {node}"),
            Self::AdmitCoordinator { id, .. } => format!("added {id}"),
            Self::RemoveCoordinator { id } => format!("removed {id}"),
            Self::SetLeaderRegions { .. } => "changed the preferred regions of the leader".to_owned(),
            Self::SetRegionStatus { region, status, expected: None } => {
                format!("set region {region} to {status}")
            }
            Self::SetRestarts { .. } => "ordered or withdrew restarts of replicas".to_owned(),
            Self::LiftBlocks { .. } => "lifted the blocks of requests".to_owned(),
            Self::SetPowerBudgets { .. } => "changed the power budgets".to_owned(),

            Self::ChangeBatches { change, .. } => describe_batch_change(change)?,

            Self::Bootstrap { .. }
            | Self::RegisterCoordinator { .. }
            | Self::JoinNode { .. }
            | Self::SetNodeHealth { .. }
            | Self::StepRollout { .. }
            | Self::RollBack { .. }
            | Self::Autoscale { .. }
            | Self::RecordStart { .. }
            | Self::ApplyPlan { .. }
            | Self::OpenSession
            | Self::RegisterInventory { .. }
            | Self::DescribeGpus { .. }
            | Self::RecordHeat { .. }
            | Self::SetPowerShares { .. }
            | Self::BlockRequest { .. }
            | Self::RecordAdapter { .. }
            | Self::RecordFinding { .. }
            | Self::RecordVerdict { .. }
            | Self::RecordHandover { .. }
            | Self::RecordProblems { .. }
            | Self::SetCacheSecret { .. }
            | Self::AddStreamKey { .. }
            | Self::SetRegionStatus { .. }
            | Self::RemoveAuthority { .. }
            | Self::UseJoinToken { .. }
            | Self::AddSigningKey { .. }
            | Self::RecordUsage { .. }
            | Self::ChangeRecovery { .. }
            | Self::Decision { .. } => return None,
        })
    }
}

fn describe_people_change(change: &PeopleChange) -> Option<String> {
    match change {
        PeopleChange::AddKey { id, .. } => Some(format!("created the key {id} in the console")),
        PeopleChange::Revoke(name) => Some(format!("revoked the person {name}")),
        PeopleChange::RevokeAccount(_) | PeopleChange::LeaveGroups(..) => {
            Some("revoked the keys of a person who had left a group at the identity provider".to_owned())
        }
        PeopleChange::Add(..) | PeopleChange::UseLink { .. } | PeopleChange::SignOut(_) => None,
    }
}

fn describe_batch_change(change: &BatchChange) -> Option<String> {
    match change {
        BatchChange::AddFile(file, _) | BatchChange::FinishUpload(file, _) => {
            Some(format!("stored {} of {}", file.id, file.tenant))
        }
        BatchChange::RemoveFile(id) => Some(format!("deleted {id}")),
        BatchChange::AddBatch(batch) => Some(format!("created {} of {}", batch.id, batch.tenant)),
        _ => None,
    }
}
