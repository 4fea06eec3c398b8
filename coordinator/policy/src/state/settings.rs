//! Admin settings for nodes, model versions and tenants, and the commands that change them.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{
    NodeId, NodeLabels, Priority, Region, ReplicaTemplate, SchedulingState, TenantId, VersionCheck,
    WeightChunk, check_labels,
};
use serde::{Deserialize, Serialize};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, Heat, MAX_MODEL_REGIONS, ModelKey, Node, SharedMap,
    models::is_sha256, outcome::Field,
};

/// The settings of operators. Nodes and versions without any are absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorSettings {
    /// The nodes that are cordoned or drained.
    pub(crate) nodes: BTreeMap<NodeId, SchedulingState>,
    /// Where versions of models may run, and which requests they get.
    pub(crate) versions: SharedMap<ModelKey, VersionSettings>,
    /// Where, and by which coordinators, the requests of tenants are served.
    pub(crate) tenants: SharedMap<TenantId, TenantSettings>,
    /// The draining nodes whose replicas are evicted even without a replacement.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) forced_drains: BTreeSet<NodeId>,
}

/// The settings of a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantSettings {
    /// The regions in which its requests are served; every region if empty.
    pub regions: BTreeSet<Region>,
    /// For how many seconds a coordinator that is cut off from the majority serves them; without end by default.
    pub max_staleness_s: Option<u32>,
    /// The highest priority of its requests.
    #[serde(default, skip_serializing_if = "Priority::is_normal")]
    pub max_priority: Priority,
}

impl TenantSettings {
    /// Whether its requests may be served in a region.
    pub fn permits(&self, region: &Region) -> bool {
        self.regions.is_empty() || self.regions.contains(region)
    }
}

/// The settings of one version of a model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionSettings {
    /// The regions whose nodes may run it; every region if empty.
    pub regions: BTreeSet<Region>,
    /// Its part of the requests that name no version.
    pub traffic: Traffic,
    /// The chunks of its model file in their order; empty if nodes fetch it whole.
    pub chunks: Vec<WeightChunk>,
    /// For how many seconds a coordinator that is cut off from the majority serves the model; without end by default.
    pub max_staleness_s: Option<u32>,
    /// The labels that a node must have to get a replica.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: NodeLabels,
    /// The check that a node makes of its engine before it gets a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_check: Option<VersionCheck>,
}

/// The percentage of a model's requests that a version gets if it is newer than the others that answer. The older ones get the
/// remaining requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Traffic(pub u8);

impl Traffic {
    /// Every request.
    pub const ALL: Self = Self(100);
    /// No request, as long as another version answers.
    pub const NONE: Self = Self(0);
}

impl Default for Traffic {
    fn default() -> Self {
        Self::ALL
    }
}

static NOT_SET: VersionSettings = VersionSettings {
    regions: BTreeSet::new(),
    traffic: Traffic::ALL,
    chunks: Vec::new(),
    max_staleness_s: None,
    node_selector: BTreeMap::new(),
    engine_check: None,
};

impl VersionSettings {
    /// Whether nodes of a region may run the version.
    pub fn permits(&self, region: &Region) -> bool {
        self.regions.is_empty() || self.regions.contains(region)
    }

    /// Whether a node has the region and the labels that the version requires.
    pub fn selects(&self, node: &Node) -> bool {
        self.permits(&node.region) && node.inventory.matches(&self.node_selector)
    }

    /// Whether the version may run exactly where a template says.
    pub fn has_placement_of(&self, template: &ReplicaTemplate) -> bool {
        self.regions == template.regions && self.node_selector == template.node_selector
    }

    pub(super) fn check(&self) -> Result<(), CommandRefusal> {
        let invalid = |field| Err(CommandRefusal::InvalidField { field });
        if self.regions.len() > MAX_MODEL_REGIONS {
            return invalid(Field::ModelRegions);
        }
        if check_labels(&self.node_selector).is_err() {
            return invalid(Field::Deployment);
        }

        if self.chunks.len() > WeightChunk::MAX_COUNT
            || !self.chunks.iter().all(|chunk| is_sha256(&chunk.sha256))
        {
            return invalid(Field::Chunks);
        }

        if self.traffic > Traffic::ALL { invalid(Field::Traffic) } else { Ok(()) }
    }
}

impl ClusterState {
    /// The settings of a version, which also apply to its further pools.
    pub fn version_settings(&self, key: &ModelKey) -> &VersionSettings {
        let version = self.pools.get(key).map_or(key, |pool| &pool.version);
        self.settings.versions.get(version).unwrap_or(&NOT_SET)
    }

    /// The scheduling state that an operator has set for a node.
    pub fn set_by_operator(&self, id: NodeId) -> SchedulingState {
        self.settings.nodes.get(&id).copied().unwrap_or_default()
    }

    /// The scheduling state that an operator has set for a node, or the status of its region if that restricts it more.
    pub fn node_setting(&self, id: NodeId) -> SchedulingState {
        let region = self.nodes.get(&id).map(|node| self.region(&node.region).status.scheduling());
        self.set_by_operator(id).max(region.unwrap_or_default())
    }

    /// The heat of a node's GPUs, with the scheduling state that an operator has set if that one restricts it more.
    pub fn effective_heat(&self, id: NodeId, node: &Node) -> Heat {
        node.heat.heat.worst(Heat { scheduling: self.node_setting(id), ..Heat::default() })
    }

    pub(super) fn set_traffic(
        &mut self,
        key: ModelKey,
        traffic: Traffic,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if !self.models.contains_key(&key) {
            return Err(CommandRefusal::UnknownModel { model: key });
        }

        let settings = VersionSettings { traffic, ..self.version_settings(&key).clone() };
        settings.check()?;
        if settings == *self.version_settings(&key) {
            return Ok(CommandOutcome::Unchanged);
        }

        self.put_version_settings(key, settings);
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn put_version_settings(&mut self, key: ModelKey, settings: VersionSettings) {
        if settings == NOT_SET {
            self.settings.versions.remove_mut(&key);
        } else {
            self.settings.versions.insert_mut(key, settings);
        }
    }

    /// The settings of tenants; those without any are absent.
    pub fn tenant_settings(&self) -> &SharedMap<TenantId, TenantSettings> {
        &self.settings.tenants
    }

    /// The highest priority of a tenant's requests.
    pub fn max_priority(&self, tenant: &TenantId) -> Priority {
        self.settings.tenants.get(tenant).map(|settings| settings.max_priority).unwrap_or_default()
    }

    pub(super) fn restrict_tenant(
        &mut self,
        tenant: TenantId,
        settings: TenantSettings,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if !self.tenants.contains_key(&tenant) {
            return Err(CommandRefusal::UnknownTenant { tenant });
        }
        if settings.regions.len() > MAX_MODEL_REGIONS {
            return Err(CommandRefusal::InvalidField { field: Field::ModelRegions });
        }

        let known = &mut self.settings.tenants;
        if known.get(&tenant).unwrap_or(&TenantSettings::default()) == &settings {
            return Ok(CommandOutcome::Unchanged);
        }

        if settings == TenantSettings::default() {
            known.remove_mut(&tenant);
        } else {
            known.insert_mut(tenant, settings);
        }

        Ok(CommandOutcome::Applied)
    }

    pub(super) fn set_scheduling(
        &mut self,
        id: NodeId,
        scheduling: SchedulingState,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if !self.nodes.contains_key(&id) {
            return Err(CommandRefusal::UnknownNode { node: id });
        }

        let before = match scheduling {
            SchedulingState::Active => self.settings.nodes.remove(&id),
            SchedulingState::Cordoned | SchedulingState::Draining => {
                self.settings.nodes.insert(id, scheduling)
            }
            SchedulingState::Probation | SchedulingState::Quarantined => {
                return Err(CommandRefusal::InvalidField { field: Field::Scheduling });
            }
        };

        let was_forced = self.settings.forced_drains.remove(&id);
        if before.unwrap_or_default() == scheduling && !was_forced {
            return Ok(CommandOutcome::Unchanged);
        }

        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    /// Whether an admin has forced the drain of a node.
    pub fn is_drain_forced(&self, id: NodeId) -> bool {
        self.settings.forced_drains.contains(&id)
    }

    pub(super) fn force_drain(&mut self, id: NodeId) -> Result<CommandOutcome, CommandRefusal> {
        if self.is_drain_forced(id) {
            return Ok(CommandOutcome::Unchanged);
        }

        self.set_scheduling(id, SchedulingState::Draining)?;
        self.settings.forced_drains.insert(id);
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }
}
