//! Feature levels: which build can apply which command.
//!
//! A member that cannot decode a log entry stops. During a rolling upgrade the leader therefore refuses every command above
//! the level of the oldest member.

use helixflow_model::{
    CoordinatorId, FeatureLevel, LaunchOptions, ModelSource, ModelSpec, NodeInventory, Recipe,
};

use super::{
    ClusterState, Command, DeploymentChange, Finding, Move, MoveReason, TargetVersion, legacy::Frozen,
};

/// The level of this build. A new command, or a new field or variant inside a command, needs a level that no release has.
/// Release 0.1.6 has level 13, so the next such change adds level 14.
pub const FEATURE_LEVEL: FeatureLevel = RELEASE_0_1_6;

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

/// The level of release 0.1.4: groups, sleep, adapters, prefill pools, fallbacks, sizing, power budgets and batches.
const RELEASE_0_1_4: FeatureLevel = FeatureLevel(11);
/// Rollouts follow scaling, deployments record their starts, and replicas move to make room.
pub(super) const SCALED_ROLLOUTS: FeatureLevel = RELEASE_0_1_4;
/// The level of release 0.1.5: requests that crash engines, uploads and the details of batches, recipes, the health of adapters,
/// features on any shape, cache tiers, secret cache salts, the events of handovers, the people of the console, and the regressions of rollouts.
const RELEASE_0_1_5: FeatureLevel = FeatureLevel(12);
/// Further pools are stored apart from the versions.
pub(super) const POOLS: FeatureLevel = RELEASE_0_1_5;
/// The level of release 0.1.6: recipes have chat settings and reserves, the state has a log of problems, stops name their evidence,
/// decisions name their term, the clock can be set back, a restored cluster adopts engines, blocks cover conversations and can be lifted,
/// admins restart replicas, the leader checks each replica, versions have images and engine checks, crashes halt rollouts,
/// people have accounts, and credentials name the admin who has created them.
const RELEASE_0_1_6: FeatureLevel = FeatureLevel(13);

impl Command {
    /// The level that every coordinator needs before the command may be proposed.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::ApplyDeployments { changes, .. } => {
                changes.values().map(level_of_change).fold(DEPLOYMENTS, Ord::max)
            }
            Self::AddVersion { spec, settings } => settings
                .iter()
                .map(|settings| level_of_settings(settings))
                .fold(level_of_spec(spec), Ord::max),
            Self::SetRecipe { recipe: Some(recipe), .. } => level_of_recipe(recipe),
            Self::BlockRequest { request: Some(request), .. } if request.conversation.is_some() => {
                RELEASE_0_1_6
            }
            Self::RecordProblems { .. } | Self::ChangeRecovery { .. } | Self::LiftBlocks { .. } => {
                RELEASE_0_1_6
            }
            Self::SetRestarts { .. } | Self::RecordVerdict { .. } => RELEASE_0_1_6,
            Self::RecordFinding { finding: Finding::Crash { .. } | Finding::Measurement(_), .. } => {
                RELEASE_0_1_6
            }
            Self::ChangePeople { change } if change.has_accounts() => RELEASE_0_1_6,
            Self::PutKey { key, .. } if key.creator.is_some() => RELEASE_0_1_6,
            Self::AddJoinToken { token, .. } if token.creator.is_some() => RELEASE_0_1_6,
            Self::Decision { command, .. } => command.level().max(RELEASE_0_1_6),
            Self::SetRecipe { .. }
            | Self::BlockRequest { .. }
            | Self::RecordAdapter { .. }
            | Self::RecordHandover { .. }
            | Self::RecordFinding { .. }
            | Self::ChangePeople { .. }
            | Self::SetCacheSecret { .. } => RELEASE_0_1_5,
            Self::SetQuotas { quotas, .. } if quotas.cached_token_percent.is_some() => RELEASE_0_1_5,
            Self::ApplyPlan { moves, .. } => level_of_plan(moves),
            Self::ChangeBatches { change, .. } if change.has_details() => RELEASE_0_1_5,
            Self::EraseTenant { .. }
            | Self::RecordStart { .. }
            | Self::ChangeBatches { .. }
            | Self::SetPowerBudgets { .. }
            | Self::SetPowerShares { .. } => RELEASE_0_1_4,
            Self::RegisterInventory { inventory, .. } => level_of_inventory(inventory),
            Self::Autoscale { .. } => AUTOSCALING,
            Self::ForceDrain { .. } | Self::RemoveNode { .. } => FLEET_OPERATIONS,
            Self::PutKey { key, .. } if key.owner.is_some() => RELEASE_0_1_5,
            Self::PutKey { key, .. } if key.read_only => ACCESS_LIMITS,
            Self::AddJoinToken { token, .. } if token.name.is_some() => ACCESS_LIMITS,
            Self::RestrictTenant { settings, .. } if !settings.max_priority.is_normal() => ACCESS_LIMITS,
            Self::StepRollout { .. } | Self::RollBack { .. } => DEPLOYMENTS,
            Self::Bootstrap { .. }
            | Self::RegisterCoordinator { .. }
            | Self::JoinNode { .. }
            | Self::SetNodeHealth { .. }
            | Self::ScaleModel { .. }
            | Self::RemoveModel { .. } => BASE,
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

fn level_of_recipe(recipe: &Recipe) -> FeatureLevel {
    let has_reserve = recipe.settings.iter().any(|section| section.reserve_gib.is_some());
    if has_reserve || !recipe.chat.is_empty() { RELEASE_0_1_6 } else { RELEASE_0_1_5 }
}

fn level_of_plan(moves: &[Move]) -> FeatureLevel {
    let level_of_move = |step: &Move| match step {
        Move::RemoveReplica { reason: MoveReason::Replaced { .. }, .. }
        | Move::MoveReplica { reason: MoveReason::Restarted { .. } | MoveReason::FailedChecks, .. } => {
            RELEASE_0_1_6
        }
        _ if yields_to_prefill(step) => RELEASE_0_1_5,
        _ if restarts_group_or_makes_room(step) => RELEASE_0_1_4,
        _ if is_yield(step) => AUTOSCALING,
        _ if is_eviction(step) => FLEET_OPERATIONS,
        _ if is_preemption(step) => DEPLOYMENTS,
        _ if step.to_old().is_none() => GPU_OWNERSHIP,
        _ => BASE,
    };
    moves.iter().map(level_of_move).fold(BASE, Ord::max)
}

fn level_of_settings(settings: &super::VersionSettings) -> FeatureLevel {
    if settings.engine_check.is_some() {
        RELEASE_0_1_6
    } else if settings.node_selector.is_empty() {
        OPERATOR_SETTINGS
    } else {
        DEPLOYMENTS
    }
}

fn level_of_change(DeploymentChange { spec, version, options, .. }: &DeploymentChange) -> FeatureLevel {
    let has_new_keys = spec.any_numerics.is_some() || spec.fallback.is_some() || spec.base.is_some();
    let judges_regressions =
        spec.rollout.rollback_on_regression || spec.rollout.max_slowdown_percent.is_some();
    let own = match spec.autoscaling {
        _ if !options.is_empty() => RELEASE_0_1_6,
        _ if judges_regressions => RELEASE_0_1_5,
        _ if has_new_keys || !spec.template.parallelism.is_empty() => RELEASE_0_1_4,
        Some(_) => AUTOSCALING,
        None => DEPLOYMENTS,
    };

    let of_version =
        if let TargetVersion::Described { spec, .. } = version { level_of_spec(spec) } else { BASE };
    own.max(of_version).max(level_of_launch(&spec.template.launch))
}

fn level_of_launch(launch: &LaunchOptions) -> FeatureLevel {
    let has_features = launch.sleep || launch.lora.is_some() || launch.prefill.is_some() || launch.is_prefill;
    let has_new_pool = launch
        .prefill
        .as_ref()
        .is_some_and(|pool| launch.sleep || launch.lora.is_some() || !pool.parallelism.is_empty());

    match launch.tool_call_parser.as_deref() {
        _ if launch.image.is_some() => RELEASE_0_1_6,
        _ if has_new_pool || launch.trust_remote_code.is_some() || launch.kv_cache.is_some() => RELEASE_0_1_5,
        parser if has_features || parser == Some("python") => RELEASE_0_1_4,
        _ if launch.is_empty() => BASE,
        _ => DEPLOYMENTS,
    }
}

fn level_of_inventory(inventory: &NodeInventory) -> FeatureLevel {
    if inventory.host_memory.is_some() {
        RELEASE_0_1_5
    } else if inventory.engines.iter().filter_map(|engine| engine.gpus).any(|gpus| gpus.runs_ranks) {
        RELEASE_0_1_4
    } else if inventory.labels.is_empty() {
        GPU_OWNERSHIP
    } else {
        DEPLOYMENTS
    }
}

const fn restarts_group_or_makes_room(step: &Move) -> bool {
    matches!(
        step,
        Move::PlaceReplica { reason: MoveReason::MakesRoom { .. }, .. }
            | Move::MoveReplica { reason: MoveReason::MakesRoom { .. } | MoveReason::GroupRestarted, .. }
            | Move::RemoveReplica { reason: MoveReason::MakesRoom { .. }, .. }
    )
}

const fn yields_to_prefill(step: &Move) -> bool {
    matches!(step, Move::RemoveReplica { reason: MoveReason::NoPrefill, .. })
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
    let has_experts = spec.profile.is_some_and(|profile| profile.needs_cpu || profile.inactive_weights.0 > 0);
    let has_shaped_pool = spec.launch.prefill.is_some() && spec.parallelism.is_some();
    let own = if has_shaped_pool
        || spec.recipe.is_some()
        || spec.sizing.as_ref().is_some_and(|sizing| sizing.fits_context)
    {
        RELEASE_0_1_5
    } else if spec.sizing.is_some() || spec.parallelism.is_some() || has_experts {
        RELEASE_0_1_4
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
    };
    own.max(level_of_launch(&spec.launch))
}

impl ClusterState {
    /// The level that every registered coordinator has; the lowest one until one is registered.
    pub fn feature_level(&self) -> FeatureLevel {
        self.coordinators.values().map(|coordinator| coordinator.level).min().unwrap_or(BASE)
    }

    /// Whether every coordinator knows keys for streams and the status of regions.
    pub(crate) fn knows_operator_settings(&self) -> bool {
        self.feature_level() >= OPERATOR_SETTINGS
    }

    /// Whether every coordinator can store a version's memory on each GPU.
    pub(crate) fn stores_gpu_sizing(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_4
    }

    /// Whether every coordinator can store the recipe of a version.
    pub fn stores_recipes(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_5
    }

    /// Whether every coordinator can store the log of problems.
    pub fn stores_problems(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator refuses decisions of earlier terms.
    pub fn fences_decisions(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator can store the conversation of a blocked request.
    pub fn blocks_conversations(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator can store the engine check of a version, and the crashes of its rollout.
    pub fn checks_engines(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator knows people by their accounts, and can store who has created a link, a key or a join token.
    pub fn knows_accounts(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator keeps a reserve of the monthly counts for each tenant.
    pub(super) fn reserves_monthly_counts(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator can store verdicts on replicas.
    pub(crate) fn stores_verdicts(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator sets the state's clock back.
    pub(super) fn corrects_clock(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator knows the evidence for stopping a replica.
    pub(crate) fn names_evidence(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether every coordinator knows the health of adapters, and decode replicas that yield to prefill replicas.
    pub(crate) fn judges_whole_models(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_5
    }

    /// Whether every coordinator can store the findings about a deployment.
    pub(crate) fn judges_regressions(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_5
    }

    /// Whether every coordinator can store uploads and the details of batches.
    pub fn stores_batch_details(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_5
    }

    /// Whether every coordinator knows cache tiers and secret cache salts.
    pub(super) fn knows_cache_tiers(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_5
    }

    /// Returns the part of a node's inventory that every coordinator can store, so that an upgraded node keeps getting GPUs.
    pub fn storable_inventory(&self, mut inventory: NodeInventory) -> NodeInventory {
        inventory.host_memory.take_if(|_| !self.knows_cache_tiers());
        for gpus in inventory.engines.iter_mut().filter_map(|engine| engine.gpus.as_mut()) {
            gpus.runs_ranks &= self.feature_level() >= RELEASE_0_1_4;
        }
        inventory
    }

    /// The feature level of a coordinator; the lowest one until it is registered.
    pub fn level_of(&self, id: CoordinatorId) -> FeatureLevel {
        self.coordinators.get(&id).map_or(BASE, |coordinator| coordinator.level)
    }
}
