//! The replicated state: the same on every coordinator that has applied the same log.
//!
//! [`ClusterState::apply`] is the only way to change it. It is total: no command makes it panic, and it reads no
//! clock and draws no random number. An invalid command changes nothing but the epoch, and is answered with a typed
//! [`CommandRefusal`]. Temperatures, load and lease renewals are soft state and are not part of it.

mod access_tokens;
mod adapters;
mod admin_changes;
mod batches;
mod blocked_requests;
mod clock;
mod command;
mod coordinators;
mod crashes;
mod deployment;
mod deployments;
mod engine_checks;
mod engine_peers;
mod events;
mod evidence;
mod findings;
mod gpus;
mod heat;
mod kv_cache;
mod legacy;
mod level;
mod limits;
mod members;
mod model_memory;
mod models;
mod moves;
mod outcome;
mod people;
mod pools;
mod power;
mod problem_log;
mod proposal;
mod quotas;
mod recipes;
mod records;
mod recovery;
mod regions;
mod restarts;
mod scaling;
mod sessions;
mod settings;
mod standby;
mod stream_keys;
mod tenants;
mod trust;
mod unknown_replicas;
mod verdicts;
mod version_checks;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use helixflow_model::{
    Bytes, CoordinatorId, Epoch, Fence, GroupAssignment, KeyId, ModelId, ModelSpec, NodeId, RankNode, Region,
    ReplicaId, SessionId, ShardAssignment, TenantId, UnixMillis,
};
use serde::{Deserialize, Serialize};

pub use access_tokens::{AccessTokens, MAX_ACCESS_TOKEN_LIFE, SigningKey};
pub use adapters::{Adapter, AdapterHealth};
pub use batches::{
    BATCH_RETENTION_MS, BatchBacklog, BatchChange, BatchEnd, BatchFile, BatchRecord, BatchResults, BatchStep,
    BatchTable, BatchUsage, FileKind, FileParts, LineProblem, ResultDetails, StoreClaim, StoredContent,
    Upload,
};
pub use blocked_requests::BlockedRequest;
pub use command::{Command, Move, MoveReason};
pub use crashes::{CrashId, RolloutCrashes};
pub use deployment::{
    ChangeOptions, Deployment, DeploymentChange, Revision, Rollout, RolloutPhase, RolloutStep, StartStatus,
    TargetVersion,
};
pub use events::{ClusterEvent, HandoverRecord, MAX_EVENTS};
pub use findings::{Finding, Measurement, RolloutFindings};
pub use gpus::{GpuClaim, GpuSet};
pub use heat::{Heat, HeatRecord};
pub use helixflow_model::FEATURE_LEVEL;
use kv_cache::KvCacheRecords;
pub(crate) use kv_cache::{automatic_host_tier, reserved_host_memory};
pub use legacy::{LegacyCommand, LegacyStateV3, LegacyStateV4};
use limits::MAX_HOLDERS;
pub use limits::{
    MAX_ADDRESS_BYTES, MAX_CONSUMERS, MAX_COORDINATORS, MAX_DISPLAY_NAME_BYTES, MAX_ENGINES, MAX_FEATURES,
    MAX_GPU_KINDS, MAX_HEAT_CHANGES, MAX_KEYS, MAX_LAYERS, MAX_LEADER_REGIONS, MAX_MODEL_FILES,
    MAX_MODEL_REGIONS, MAX_MODELS, MAX_MOVES, MAX_NODES, MAX_REASON_BYTES, MAX_REPLICAS, MAX_SESSIONS,
    MAX_SHARDS, MAX_SOURCE_BYTES, MAX_SOURCES, MAX_TENANTS, MAX_USAGES, MAX_VERSION_BYTES,
};
pub use model_memory::ModelMemory;
pub(crate) use models::is_same_model;
pub use outcome::{CommandOutcome, CommandRefusal, Field, Resource};
pub use people::{AccountId, ConsoleRole, Inviter, KeyOwner, PeopleChange, Person, Revocation, SignIn};
use pools::FurtherPool;
pub use pools::ReplicaPool;
pub use power::{PowerBudgets, PowerShare, ShareChanges};
pub use problem_log::{Incident, IncidentEnd, ProblemLog};
pub use proposal::{Proposal, WriteId};
use quotas::Quotas;
pub use quotas::{Consumer, Month, Quota, TenantQuotas};
pub use records::{
    Capacity, ClusterIdentity, Coordinator, InvalidNodeUuid, ModelKey, Node, NodeHealth, NodeUuid, Replica,
    Shard, Voting,
};
pub use recovery::{Fork, RecoveryChange, RecoveryKind, RecoveryRecord, RecoveryStart, Succession};
pub use regions::RegionRecord;
use restarts::RestartOrder;
pub use restarts::{RestartOptions, RestartRefusal};
pub use scaling::{ScalingRecord, ScalingStep, replicas_after_change};
pub use sessions::{CompletedWrite, SESSION_TTL, WriterSession};
pub use settings::{OperatorSettings, TenantSettings, Traffic, VersionSettings};
pub use stream_keys::{StreamKey, StreamSecret};
use tenants::KeyTable;
pub use tenants::{Key, KeyDigest, NOBODY, Tenant};
pub use trust::{Authority, ClusterTrust, JoinToken, PrivateKey};
pub use unknown_replicas::{UnknownReplica, UnknownShard};
use verdicts::Verdicts;
pub use verdicts::{CheckFailure, Conviction, Remedy, ReplicaVerdict, RestartObstacle, Symptom};
pub use version_checks::{CHECK_ATTEMPTS, QuickCheck, Rejection};

/// An ordered map whose copies share their common entries, serialized like a `BTreeMap`.
///
/// The state is copied for every applied batch while the previous one is still being read. Maps that may hold thousands of
/// entries and change with most writes are of this type: copying one is free, and a change copies only its path in
/// the tree.
pub type SharedMap<K, V> = rpds::RedBlackTreeMapSync<K, V>;

/// Removes every entry whose value `keep` refuses.
fn retain<K: Ord + Clone, V: Clone>(map: &mut SharedMap<K, V>, keep: impl Fn(&V) -> bool) {
    let removed: Vec<K> = map.iter().filter(|(_, value)| !keep(value)).map(|(key, _)| key.clone()).collect();
    for key in &removed {
        map.remove_mut(key);
    }
}

/// Serializes an `Arc` as its value.
mod shared {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<T: Serialize, S: Serializer>(value: &Arc<T>, to: S) -> Result<S::Ok, S::Error> {
        T::serialize(value, to)
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Arc<T>, D::Error> {
        T::deserialize(from).map(Arc::new)
    }
}

/// Serializes an optional `Arc` as its value.
mod shared_option {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(super) fn serialize<T: Serialize, S: Serializer>(
        value: &Option<Arc<T>>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_deref().serialize(to)
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Arc<T>>, D::Error> {
        Ok(Option::deserialize(from)?.map(Arc::new))
    }
}

/// The state of the cluster after the applied log; the default is a cluster before its bootstrap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
// `legacy::pools` implements the traits with the derived functions.
#[serde(remote = "Self")]
pub struct ClusterState {
    pub(crate) identity: Option<ClusterIdentity>,
    pub(crate) coordinators: BTreeMap<CoordinatorId, Coordinator>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// Shared between copies of the state: a spec may list a thousand files.
    #[serde(with = "shared")]
    pub(crate) models: Arc<BTreeMap<ModelKey, ModelSpec>>,
    pub(crate) replicas: BTreeMap<ReplicaId, Replica>,
    /// The number of the last node that joined: ids are never reused.
    pub(crate) last_node: u64,
    /// The number of the last replica that was placed.
    pub(crate) last_replica: u64,
    pub(crate) epoch: Epoch,
    pub(crate) changed: Epoch,
    pub(crate) tenants: SharedMap<TenantId, Tenant>,
    pub(crate) keys: KeyTable,
    /// The log index that last added each version of a model. Earlier releases wrote an always empty map here, and did not
    /// record it.
    pub(crate) added: BTreeMap<ModelKey, Epoch>,
    /// The highest id that a coordinator ever had.
    pub(crate) last_coordinator: u64,
    /// The coordinators that never vote.
    pub(crate) observers: BTreeSet<CoordinatorId>,
    /// The preferred regions of the leader, the most preferred one first.
    pub(crate) leader_regions: Vec<Region>,
    pub(crate) sessions: SharedMap<SessionId, WriterSession>,
    /// The time by the leader's clock, as of the last entry.
    pub(crate) clock: UnixMillis,
    pub(crate) settings: OperatorSettings,
    /// The newest first.
    pub(crate) stream_keys: Vec<StreamKey>,
    /// The regions that are not healthy.
    pub(crate) regions: BTreeMap<Region, RegionRecord>,
    pub(crate) trust: ClusterTrust,
    pub(crate) access_tokens: AccessTokens,
    pub(crate) quotas: Quotas,
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(crate) deployments: SharedMap<ModelId, Deployment>,
    /// The most recent events, by serial number.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(crate) events: SharedMap<u64, ClusterEvent>,
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(crate) adapters: SharedMap<ModelId, Adapter>,
    #[serde(default, skip_serializing_if = "PowerBudgets::was_never_used")]
    pub(crate) power: PowerBudgets,
    #[serde(default, skip_serializing_if = "BatchTable::is_empty")]
    pub(crate) batches: BatchTable,
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(crate) blocked_requests: SharedMap<String, BlockedRequest>,
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(crate) recipes: SharedMap<String, helixflow_model::Recipe>,
    #[serde(default, with = "shared", skip_serializing_if = "BTreeMap::is_empty")]
    pools: Arc<BTreeMap<ModelKey, FurtherPool>>,
    #[serde(default, skip_serializing_if = "KvCacheRecords::is_empty")]
    kv_cache: KvCacheRecords,
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    sign_ins: SharedMap<KeyDigest, SignIn>,
    #[serde(default, with = "shared", skip_serializing_if = "ProblemLog::is_unused")]
    problem_log: Arc<ProblemLog>,
    #[serde(default, with = "shared_option", skip_serializing_if = "Option::is_none")]
    recovery: Option<Arc<RecoveryRecord>>,
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    restarts: SharedMap<ReplicaId, RestartOrder>,
    #[serde(default, skip_serializing_if = "Verdicts::is_empty")]
    verdicts: Verdicts,
}

impl ClusterState {
    /// Applies an entry of the Raft log like [`Self::apply`], but refuses a decision that was made in another term than the entry's.
    pub fn apply_in_term(&mut self, index: u64, term: u64, proposal: Proposal) -> CommandOutcome {
        match proposal.command {
            Command::Decision { term: decided, .. } if decided != term => {
                self.epoch = self.epoch.max(Epoch(index));
                CommandOutcome::Refused { reason: CommandRefusal::OtherTerm { decided, term } }
            }
            _ => self.apply(index, proposal),
        }
    }

    /// Applies the write at log index `index`.
    ///
    /// A refused command changes only [`Self::epoch`], the clock and the last write of its session. An index at or
    /// below the epoch changes nothing at all.
    pub fn apply(&mut self, index: u64, proposal: impl Into<Proposal>) -> CommandOutcome {
        if index <= self.epoch.0 {
            return CommandOutcome::Refused {
                reason: CommandRefusal::IndexNotNewer { index, applied: self.epoch },
            };
        }

        let Proposal { stamp, write, command } = proposal.into();
        self.epoch = Epoch(index);
        self.advance_clock(stamp);
        match write {
            Some(write) => self.apply_once(write, command),
            None => self.apply_command(command),
        }
    }

    fn apply_command(&mut self, command: Command) -> CommandOutcome {
        let events = self.events_of(&command);
        let outcome = if self.identity.is_some() || matches!(command, Command::Bootstrap { .. }) {
            self.check_spares_pools(&command).and_then(|()| self.dispatch(command))
        } else {
            Err(CommandRefusal::NotBootstrapped)
        };
        let outcome = outcome.unwrap_or_else(|reason| CommandOutcome::Refused { reason });

        if self.changed == self.epoch {
            self.resize_pools();
            self.record_disk_tiers();
            self.forget_ended_restarts();
            self.forget_ended_verdicts();
        }

        if matches!(outcome, CommandOutcome::Applied | CommandOutcome::Joined { .. }) {
            self.record_events(events);
        }

        if self.changed == self.epoch {
            self.adopt_unknown_replicas();
        }

        outcome
    }

    fn dispatch(&mut self, command: Command) -> Result<CommandOutcome, CommandRefusal> {
        match command {
            Command::Bootstrap { cluster, incarnation } => self.bootstrap(cluster, incarnation),
            Command::RegisterCoordinator { id, coordinator } => self.register_coordinator(id, coordinator),
            Command::JoinNode { uuid, region, advertise, capacity } => {
                self.join_node(uuid, region, advertise, capacity)
            }
            Command::SetNodeHealth { node, health, expected } => self.set_node_health(node, health, expected),
            Command::AddVersion { spec, settings: Some(settings) } => self.add_version(spec, *settings),
            Command::AddVersion { spec, settings: None } => self.add_model(spec),
            Command::ScaleModel { model, version, replicas } => {
                self.scale_model(ModelKey { id: model, version }, replicas)
            }
            Command::RemoveModel { model, version } => self.remove_model(&ModelKey { id: model, version }),
            Command::ApplyDeployments { changes, remove } => self.apply_deployments(&changes, &remove),
            Command::StepRollout { name, expected, step } => self.step_rollout(&name, expected, step),
            Command::RollBack { name, expected, reason } => self.roll_back(&name, expected, reason),
            Command::Autoscale { name, expected, step } => self.autoscale(&name, expected, &step),
            Command::RecordAdapter { name, expected, health } => self.record_adapter(name, expected, health),
            Command::RecordFinding { name, version, finding } => self.record_finding(name, &version, finding),
            Command::RecordHandover { .. } => Ok(CommandOutcome::Applied),
            Command::RecordProblems { log } => Ok(self.record_problems(*log)),
            Command::RecordStart { name, version, error } => self.record_start(&name, &version, error),
            Command::ApplyPlan { based_on, moves } => self.apply_plan(based_on, moves),
            Command::PutTenant { tenant, display_name, expected } => {
                self.put_tenant(tenant, display_name, expected)
            }
            Command::RemoveTenant { tenant } => Ok(self.remove_tenant(&tenant)),
            Command::EraseTenant { tenant } => Ok(self.erase_tenant(&tenant)),
            Command::PutKey { id, key } => self.put_key(id, key),
            Command::RemoveKey { id } => self.remove_key(&id),
            Command::AdmitCoordinator { id, coordinator: c, voting } => self.admit_coordinator(id, c, voting),
            Command::RemoveCoordinator { id } => self.remove_coordinator(id),
            Command::SetLeaderRegions { regions } => self.set_leader_regions(regions),
            Command::OpenSession => self.open_session(),
            Command::DescribeGpus { node, gpus } => self.describe_gpus(node, gpus),
            Command::RegisterInventory { node, inventory } => self.register_inventory(node, inventory),
            Command::RecordHeat { changes } => self.record_heat(&changes),
            Command::SetTraffic { model, version, traffic } => {
                self.set_traffic(ModelKey { id: model, version }, traffic)
            }
            Command::SetScheduling { node, scheduling } => self.set_scheduling(node, scheduling),
            Command::ForceDrain { node } => self.force_drain(node),
            Command::RemoveNode { node } => self.remove_node(node),
            Command::SetRegionStatus { region, status, expected } => {
                self.set_region_status(region, status, expected)
            }
            Command::SetCacheSecret { secret } => Ok(self.set_cache_secret(secret)),
            Command::AddStreamKey { secret, after } => Ok(self.add_stream_key(secret, after)),
            Command::AddAuthority { certificate, key, certificate_life_ms, after } => {
                self.add_authority(certificate, key, certificate_life_ms, after)
            }
            Command::RemoveAuthority { added } => Ok(self.remove_authority(added)),
            Command::RevokeCertificates { identity } => self.revoke_certificates(&identity),
            Command::AddJoinToken { digest, token } => self.add_join_token(digest, token),
            Command::RemoveJoinToken { digest } => Ok(self.remove_join_token(digest)),
            Command::SetPowerBudgets { watts } => self.set_power_budgets(watts),
            Command::SetPowerShares { shares, after } => Ok(self.set_power_shares(shares, after)),
            Command::ChangeBatches { change, now } => self.change_batches(*change, now),
            Command::SetRecipe { name, recipe } => self.set_recipe(name, recipe),
            Command::BlockRequest { request, now } => {
                Ok(self.block_request(request.map(|boxed| *boxed), now))
            }
            Command::SetRestarts { replicas, options } => Ok(self.set_restarts(&replicas, options)),
            Command::RecordVerdict { fence, verdict } => self.record_verdict(fence, verdict),
            Command::LiftBlocks { hashes } => Ok(self.lift_blocks(&hashes)),
            Command::ChangePeople { change } => self.change_people(*change),
            Command::ChangeRecovery { change } => self.change_recovery(*change),
            Command::Decision { command, .. } => Ok(self.apply_command(*command)),
            Command::CloseCluster => self.close_cluster(),
            Command::RestrictTenant { tenant, settings } => self.restrict_tenant(tenant, settings),
            Command::AddSigningKey { key, after } => self.add_signing_key(key, after),
            Command::RevokeAccessToken { id, ends } => self.revoke_access_token(id, ends),
            Command::SetQuotas { tenant, quotas } => self.set_quotas(tenant, quotas),
            Command::RecordUsage { month, tokens } => self.record_usage(month, tokens),
            Command::UseJoinToken { digest, region } => self.use_join_token(digest, region.as_ref()),
        }
    }

    /// Records that this entry changed something that plans depend on, and returns its epoch.
    fn mark_changed(&mut self) -> Epoch {
        self.changed = self.epoch;
        self.epoch
    }

    /// The cluster's id and incarnation; `None` before the bootstrap.
    pub fn identity(&self) -> Option<&ClusterIdentity> {
        self.identity.as_ref()
    }

    /// Every registered coordinator.
    pub fn coordinators(&self) -> &BTreeMap<CoordinatorId, Coordinator> {
        &self.coordinators
    }

    /// The coordinators that never vote.
    pub fn observers(&self) -> &BTreeSet<CoordinatorId> {
        &self.observers
    }

    /// The lowest valid id of a new coordinator.
    pub fn next_coordinator(&self) -> CoordinatorId {
        CoordinatorId(self.last_coordinator.saturating_add(1))
    }

    /// The preferred regions of the leader, the most preferred one first.
    pub fn leader_regions(&self) -> &[Region] {
        &self.leader_regions
    }

    /// Every node that has not been removed, including lost ones.
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }

    /// The node with this uuid.
    pub fn node_by_uuid(&self, uuid: NodeUuid) -> Option<(NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.uuid == uuid).map(|(id, node)| (*id, node))
    }

    /// Every version of every model. [`Self::pools`] has their replicas' pools.
    pub fn models(&self) -> &BTreeMap<ModelKey, ModelSpec> {
        &self.models
    }

    /// The log index that last added a version of a model: the newest version has the highest one. 0 if an earlier release added
    /// it.
    pub fn added(&self, key: &ModelKey) -> Epoch {
        self.added.get(key).copied().unwrap_or(Epoch(0))
    }

    /// What operators set.
    pub fn settings(&self) -> &OperatorSettings {
        &self.settings
    }

    /// Every replica with its shards.
    pub fn replicas(&self) -> &BTreeMap<ReplicaId, Replica> {
        &self.replicas
    }

    /// Every tenant.
    pub fn tenants(&self) -> &SharedMap<TenantId, Tenant> {
        &self.tenants
    }

    /// Every API key.
    pub fn keys(&self) -> &SharedMap<KeyId, Key> {
        self.keys.by_id()
    }

    /// The log index applied last.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The log index of the last change that plans depend on; a plan based on an earlier epoch is stale. Changes of
    /// tenants, keys and sessions do not count, so that frequent writes of them do not block placement.
    pub fn changed(&self) -> Epoch {
        self.changed
    }

    /// The shards that a node should run, in the order of replica ids; [`Self::add_file`] completes each of them.
    pub fn assignments(&self, node: NodeId) -> Vec<ShardAssignment> {
        let member = |shard: &Shard| {
            let known = self.nodes.get(&shard.node)?;
            Some(RankNode {
                node: shard.node,
                address: known.advertise.clone(),
                uuid: known.uuid.to_string(),
            })
        };

        let Some(Node { inventory, .. }) = self.nodes.get(&node) else { return Vec::new() };
        let assignment = |(id, replica): (&ReplicaId, &Replica), &Shard { layers, gpus, .. }: &Shard| {
            let is_group = self.pool(&replica.model).is_some_and(|pool| pool.spec.shape().is_group());
            let group = is_group.then(|| GroupAssignment {
                rank: replica.shards.iter().take_while(|shard| shard.node != node).count() as u32,
                members: replica.shards.iter().filter_map(member).collect(),
            });

            let stages =
                replica.shards.iter().skip(1).filter(|_| group.is_none() && replica.head() == Some(node));
            let (peers, peer_uuids) = stages.filter_map(member).map(|peer| (peer.address, peer.uuid)).unzip();
            ShardAssignment {
                fence: Fence { replica: *id, generation: replica.generation },
                epoch: self.epoch,
                model: replica.model.id.clone(),
                version: replica.model.version.clone(),
                layers,
                peers,
                peer_uuids,
                chunks: Vec::new(),
                holders: Vec::new(),
                regions: self.version_settings(&replica.model).regions.iter().cloned().collect(),
                gpus: gpus.set.ids(inventory).cloned().collect(),
                gpu_share: gpus.share,
                group,
            }
        };

        self.replicas
            .iter()
            .flat_map(|entry| entry.1.shards.iter().map(move |shard| (entry, shard)))
            .filter(|(_, shard)| shard.node == node)
            .map(|(entry, shard)| assignment(entry, shard))
            .collect()
    }

    /// Adds what a node needs to fetch a shard's weights: the chunks of the file, and the other nodes with some of its layers, those of
    /// its own region first.
    pub fn add_file(&self, node: NodeId, shard: &mut ShardAssignment) {
        let key = ModelKey { id: shard.model.clone(), version: shard.version.clone() };
        let region = self.nodes.get(&node).map(|node| &node.region);
        let replicas = self.replicas.values().filter(|replica| replica.model == key);
        let shards = replicas.flat_map(|replica| &replica.shards);
        let shards = shards.filter(|other| other.node != node && other.layers.overlaps(shard.layers));

        let live = |shard: &Shard| self.nodes.get(&shard.node).filter(|node| !self.is_lost(node));
        let mut holders: Vec<&Node> = shards.filter_map(live).collect();
        holders.sort_by_key(|node| Some(&node.region) != region);
        shard.holders = holders.into_iter().map(|node| node.advertise.clone()).take(MAX_HOLDERS).collect();
        shard.chunks = self.version_settings(&key).chunks.clone();
    }

    /// The memory that replicas use on each node; a node without replicas is absent.
    pub fn committed(&self) -> BTreeMap<NodeId, Bytes> {
        let mut committed: BTreeMap<NodeId, Bytes> = BTreeMap::new();
        for replica in self.replicas.values() {
            for (node, memory) in replica.memory(self.model_memory(&replica.model)) {
                let total = committed.entry(node).or_default();
                total.0 = total.0.saturating_add(memory.0);
            }
        }

        committed
    }
}
