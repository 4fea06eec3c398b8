//! Feature levels: which build can apply which command.
//!
//! A member that cannot decode a log entry stops. During a rolling upgrade the leader therefore refuses every command above
//! the level of the oldest member.

use helixflow_model::{CoordinatorId, FeatureLevel, ModelSource, ModelSpec, NodeInventory};

use super::{ClusterState, Command, DeploymentChange, Move, MoveReason, TargetVersion, legacy::Frozen};

/// The level of this build. A new command, or a new field or variant inside a command, needs a level that no release has.
pub const FEATURE_LEVEL: FeatureLevel = RELEASE_0_1_5;

/// The level of 0.1.3, the oldest release with a rolling upgrade. A coordinator does not start beside one below it.
pub const PREVIOUS_LEVEL: FeatureLevel = AUTOSCALING;

/// The level of the commands that form a cluster. They are proposed before every coordinator has registered its level.
const BASE: FeatureLevel = FeatureLevel(1);
/// The level of the first release.
const FIRST_RELEASE: FeatureLevel = FeatureLevel(3);
/// The state records which version of a model is the newest, what operators set, keys for streams, the status of regions, and who may
/// connect. Models have other architectures than `llama`, and object stores as sources.
const OPERATOR_SETTINGS: FeatureLevel = FeatureLevel(4);
/// Commands and the state are stored with the names of their fields. Models have any architecture, a profile, files, a quantization
/// and aliases.
pub const NAMED_FIELDS: FeatureLevel = FeatureLevel(5);
/// Nodes register their GPUs, shards claim them, and models request them.
const GPU_OWNERSHIP: FeatureLevel = FeatureLevel(6);
/// The state has deployments, versions have launch options, and nodes have labels.
const DEPLOYMENTS: FeatureLevel = FeatureLevel(7);
/// Tenants have a highest priority, join tokens can name an admin, and API keys can be read-only.
const ACCESS_LIMITS: FeatureLevel = FeatureLevel(8);
/// The state records events, nodes can be removed, and drains can be forced.
pub(super) const FLEET_OPERATIONS: FeatureLevel = FeatureLevel(9);
/// Deployments can scale with the demand.
const AUTOSCALING: FeatureLevel = FeatureLevel(10);

/// The level of release 0.1.4, which has all of the following features.
const RELEASE_0_1_4: FeatureLevel = FeatureLevel(11);
/// Deployments can choose how their streams fail over, and an erasure takes a tenant out of them.
const STREAM_FAILOVER: FeatureLevel = RELEASE_0_1_4;
/// Rollouts follow scaling, deployments record their starts, and replicas move to make room.
pub(super) const SCALED_ROLLOUTS: FeatureLevel = RELEASE_0_1_4;
/// Versions have their memory on each GPU.
const GPU_SIZING: FeatureLevel = RELEASE_0_1_4;
/// Versions have parallel sizes, and replicas can be groups.
const GROUPS: FeatureLevel = RELEASE_0_1_4;
/// Profiles have inactive weights, and can require a CPU.
const EXPERTS: FeatureLevel = RELEASE_0_1_4;
/// Deployments can name the parser of Python calls.
const PYTHON_CALLS: FeatureLevel = RELEASE_0_1_4;
/// Deployments can let their engines sleep, and name a fallback.
const STANDBY: FeatureLevel = RELEASE_0_1_4;
/// The state has LoRA adapters.
const ADAPTERS: FeatureLevel = RELEASE_0_1_4;
/// Versions have prefill pools.
const PREFILL: FeatureLevel = RELEASE_0_1_4;
/// The state has power budgets.
const POWER: FeatureLevel = RELEASE_0_1_4;
/// The state has files and batches.
const BATCHES: FeatureLevel = RELEASE_0_1_4;

/// The level of release 0.1.5, which has all of the following features.
const RELEASE_0_1_5: FeatureLevel = FeatureLevel(12);
/// The state has the requests that crash engines.
const BLOCKED_REQUESTS: FeatureLevel = RELEASE_0_1_5;
/// The state has uploads and the owner of the object store, and batches have their model, their usage and what they wait for.
const BATCH_DETAILS: FeatureLevel = RELEASE_0_1_5;
/// The state has recipes, and versions have a recipe, a trusted commit and a context that their engine fits.
const RECIPES: FeatureLevel = RELEASE_0_1_5;

impl Command {
    /// The level that every coordinator needs before the command may be proposed.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::ApplyDeployments { changes, .. } if changes.values().any(changes_recipe_fields) => RECIPES,
            Self::AddVersion { spec, .. } if has_recipe_fields(spec) => RECIPES,
            Self::ApplyDeployments { changes, .. }
                if changes.values().any(|change| change.spec.any_numerics.is_some()) =>
            {
                STREAM_FAILOVER
            }
            Self::ApplyDeployments { changes, .. } if changes.values().any(has_sizing) => GPU_SIZING,
            Self::AddVersion { spec, .. } if spec.sizing.is_some() => GPU_SIZING,
            Self::ApplyDeployments { changes, .. } if changes.values().any(has_parallelism) => GROUPS,
            Self::AddVersion { spec, .. } if spec.parallelism.is_some() => GROUPS,
            Self::ApplyDeployments { changes, .. } if changes.values().any(describes_experts) => EXPERTS,
            Self::AddVersion { spec, .. } if has_expert_fields(spec) => EXPERTS,
            Self::ApplyDeployments { changes, .. } if changes.values().any(has_python_calls) => PYTHON_CALLS,
            Self::ApplyDeployments { changes, .. } if changes.values().any(has_standby) => STANDBY,
            Self::AddVersion { spec, .. } if spec.launch.sleep => STANDBY,
            Self::ApplyDeployments { changes, .. } if changes.values().any(has_adapters) => ADAPTERS,
            Self::AddVersion { spec, .. } if spec.launch.lora.is_some() => ADAPTERS,
            Self::ApplyDeployments { changes, .. } if changes.values().any(has_prefill) => PREFILL,
            Self::AddVersion { spec, .. } if spec.launch.prefill.is_some() || spec.launch.is_prefill => {
                PREFILL
            }
            Self::RegisterInventory { inventory, .. } if runs_ranks(inventory) => GROUPS,
            Self::ApplyPlan { moves, .. } if moves.iter().any(restarts_group) => GROUPS,
            Self::ApplyPlan { moves, .. } if moves.iter().any(makes_room) => SCALED_ROLLOUTS,
            _ => self.level_without_new_fields(),
        }
    }

    fn level_without_new_fields(&self) -> FeatureLevel {
        match self {
            Self::EraseTenant { .. } => STREAM_FAILOVER,
            Self::RecordStart { .. } => SCALED_ROLLOUTS,
            Self::SetRecipe { .. } => RECIPES,
            Self::BlockRequest { .. } => BLOCKED_REQUESTS,
            Self::ChangeBatches { change, .. } if change.has_details() => BATCH_DETAILS,
            Self::ChangeBatches { .. } => BATCHES,
            Self::SetPowerBudgets { .. } | Self::SetPowerShares { .. } => POWER,
            Self::Autoscale { .. } => AUTOSCALING,
            Self::ApplyDeployments { changes, .. }
                if changes.values().any(|change| change.spec.autoscaling.is_some()) =>
            {
                AUTOSCALING
            }
            Self::ApplyPlan { moves, .. } if moves.iter().any(is_yield) => AUTOSCALING,
            Self::ForceDrain { .. } | Self::RemoveNode { .. } => FLEET_OPERATIONS,
            Self::ApplyPlan { moves, .. } if moves.iter().any(is_eviction) => FLEET_OPERATIONS,
            Self::PutKey { key, .. } if key.read_only => ACCESS_LIMITS,
            Self::AddJoinToken { token, .. } if token.name.is_some() => ACCESS_LIMITS,
            Self::RestrictTenant { settings, .. } if !settings.max_priority.is_normal() => ACCESS_LIMITS,
            Self::ApplyDeployments { .. } | Self::StepRollout { .. } | Self::RollBack { .. } => DEPLOYMENTS,
            Self::AddVersion { settings: Some(settings), .. } if !settings.node_selector.is_empty() => {
                DEPLOYMENTS
            }
            Self::ApplyPlan { moves, .. } if moves.iter().any(is_preemption) => DEPLOYMENTS,
            Self::AddVersion { spec, settings: None } => level_of_spec(spec),
            Self::AddVersion { spec, settings: Some(_) } => level_of_spec(spec).max(OPERATOR_SETTINGS),
            Self::RegisterInventory { inventory, .. } if !inventory.labels.is_empty() => DEPLOYMENTS,
            Self::RegisterInventory { .. } => GPU_OWNERSHIP,
            Self::ApplyPlan { moves, .. } if moves.to_old().is_none() => GPU_OWNERSHIP,
            Self::Bootstrap { .. }
            | Self::RegisterCoordinator { .. }
            | Self::JoinNode { .. }
            | Self::SetNodeHealth { .. }
            | Self::ScaleModel { .. }
            | Self::RemoveModel { .. }
            | Self::ApplyPlan { .. } => BASE,
            Self::PutTenant { .. }
            | Self::RemoveTenant { .. }
            | Self::PutKey { .. }
            | Self::RemoveKey { .. }
            | Self::AdmitCoordinator { .. }
            | Self::RemoveCoordinator { .. }
            | Self::SetLeaderRegions { .. }
            | Self::OpenSession
            | Self::DescribeGpus { .. }
            | Self::RecordHeat { .. } => FIRST_RELEASE,
            Self::SetTraffic { .. }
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

fn changes_recipe_fields(change: &DeploymentChange) -> bool {
    change.spec.template.launch.trust_remote_code.is_some()
        || matches!(&change.version, TargetVersion::Described { spec, .. } if has_recipe_fields(spec))
}

fn has_recipe_fields(spec: &ModelSpec) -> bool {
    spec.recipe.is_some()
        || spec.launch.trust_remote_code.is_some()
        || spec.sizing.as_ref().is_some_and(|sizing| sizing.fits_context)
}

fn has_sizing(change: &DeploymentChange) -> bool {
    matches!(&change.version, TargetVersion::Described { spec, .. } if spec.sizing.is_some())
}

fn has_parallelism(change: &DeploymentChange) -> bool {
    !change.spec.template.parallelism.is_empty()
        || matches!(&change.version, TargetVersion::Described { spec, .. } if spec.parallelism.is_some())
}

fn describes_experts(change: &DeploymentChange) -> bool {
    matches!(&change.version, TargetVersion::Described { spec, .. } if has_expert_fields(spec))
}

fn has_expert_fields(spec: &ModelSpec) -> bool {
    spec.profile.is_some_and(|profile| profile.needs_cpu || profile.inactive_weights.0 > 0)
}

fn has_python_calls(change: &DeploymentChange) -> bool {
    change.spec.template.launch.tool_call_parser.as_deref() == Some("python")
}

fn has_standby(change: &DeploymentChange) -> bool {
    change.spec.template.launch.sleep || change.spec.fallback.is_some()
}

fn has_prefill(change: &DeploymentChange) -> bool {
    change.spec.template.launch.prefill.is_some()
}

fn has_adapters(change: &DeploymentChange) -> bool {
    change.spec.template.launch.lora.is_some() || change.spec.base.is_some()
}

fn runs_ranks(inventory: &NodeInventory) -> bool {
    inventory.engines.iter().filter_map(|engine| engine.gpus).any(|gpus| gpus.runs_ranks)
}

const fn restarts_group(step: &Move) -> bool {
    matches!(step, Move::MoveReplica { reason: MoveReason::GroupRestarted, .. })
}

const fn makes_room(step: &Move) -> bool {
    matches!(
        step,
        Move::PlaceReplica { reason: MoveReason::MakesRoom { .. }, .. }
            | Move::MoveReplica { reason: MoveReason::MakesRoom { .. }, .. }
            | Move::RemoveReplica { reason: MoveReason::MakesRoom { .. }, .. }
    )
}

const fn is_yield(step: &Move) -> bool {
    matches!(step, Move::RemoveReplica { reason: MoveReason::Yielded { .. }, .. })
}

const fn is_eviction(step: &Move) -> bool {
    matches!(step, Move::RemoveReplica { reason: MoveReason::Evicted { .. }, .. })
}

const fn is_preemption(step: &Move) -> bool {
    matches!(step, Move::RemoveReplica { reason: MoveReason::Preempted | MoveReason::Superseded, .. })
}

fn level_of_spec(spec: &ModelSpec) -> FeatureLevel {
    let is_in_store = spec.sources.iter().any(|source| matches!(source, ModelSource::Store(_)));
    if !spec.launch.is_empty() {
        DEPLOYMENTS
    } else if spec.gpus.is_some() {
        GPU_OWNERSHIP
    } else if spec.to_old().is_none() {
        NAMED_FIELDS
    } else if is_in_store || spec.architecture.as_str() != "llama" {
        OPERATOR_SETTINGS
    } else if spec.requires.is_empty() {
        BASE
    } else {
        FIRST_RELEASE
    }
}

impl ClusterState {
    /// The level that every registered coordinator has; the lowest one until one is registered.
    pub fn feature_level(&self) -> FeatureLevel {
        self.coordinators.values().map(|known| known.level).min().unwrap_or(BASE)
    }

    /// Whether every coordinator knows keys for streams and the status of regions.
    pub(crate) fn knows_operator_settings(&self) -> bool {
        self.feature_level() >= OPERATOR_SETTINGS
    }

    /// Whether every coordinator can store a version's memory on each GPU.
    pub(crate) fn stores_gpu_sizing(&self) -> bool {
        self.feature_level() >= GPU_SIZING
    }

    /// Whether every coordinator can store the recipe of a version.
    pub fn stores_recipes(&self) -> bool {
        self.feature_level() >= RECIPES
    }

    /// Whether every coordinator can store uploads and the details of batches.
    pub fn stores_batch_details(&self) -> bool {
        self.feature_level() >= BATCH_DETAILS
    }

    /// Returns the part of a node's inventory that every coordinator can store, so that an upgraded node keeps getting GPUs.
    pub fn storable_inventory(&self, mut inventory: NodeInventory) -> NodeInventory {
        for gpus in inventory.engines.iter_mut().filter_map(|engine| engine.gpus.as_mut()) {
            gpus.runs_ranks &= self.feature_level() >= GROUPS;
        }
        inventory
    }

    /// The feature level of a coordinator; the lowest one until it is registered.
    pub fn level_of(&self, id: CoordinatorId) -> FeatureLevel {
        self.coordinators.get(&id).map_or(BASE, |coordinator| coordinator.level)
    }
}
