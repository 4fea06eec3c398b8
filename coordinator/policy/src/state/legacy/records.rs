//! The positional layout of the state and of its records.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use helixflow_model::{
    ArchitectureName, Band, Bytes, ClusterId, CoordinatorId, DeviceFeature, DeviceKind, Epoch, FeatureLevel,
    Fence, Generation, GpuTraits, Identity, Incarnation, KeyId, LayerRange, ModelId, ModelSource, ModelSpec,
    NodeId, Region, RegionStatus, ReplicaId, Requirements, Role, SchedulingState, Sequence, SessionId,
    TenantId, UnixMillis, WeightChunk,
};
use serde::Deserialize;

use super::frozen::{Frozen, OldOf, copy_of_struct, freeze_enums, freeze_structs};
use crate::state::{
    AccessTokens, Authority, Capacity, ClusterIdentity, ClusterState, ClusterTrust, CommandOutcome,
    CompletedWrite, Consumer, Coordinator, Heat, HeatRecord, JoinToken, Key, KeyDigest, KeyTable, ModelKey,
    Month, MoveReason, Node, NodeHealth, NodeUuid, OperatorSettings, PrivateKey, Quota, Quotas, RegionRecord,
    Replica, Shard, SharedMap, SigningKey, StreamKey, StreamSecret, Tenant, TenantQuotas, TenantSettings,
    Traffic, VersionSettings, Voting, WriterSession,
};

copy_of_struct! {
    /// The state in snapshot format 3, of release 0.1.0.
    pub LegacyStateV3 = ClusterState {
        identity: Option<ClusterIdentity>, coordinators: BTreeMap<CoordinatorId, Coordinator>,
        nodes: BTreeMap<NodeId, Node>, models: Arc<BTreeMap<ModelKey, ModelSpec>>,
        replicas: BTreeMap<ReplicaId, Replica>, last_node: u64, last_replica: u64, epoch: Epoch, changed: Epoch,
        tenants: SharedMap<TenantId, Tenant>, keys: KeyTable, added: BTreeMap<ModelKey, Epoch>,
        last_coordinator: u64, observers: BTreeSet<CoordinatorId>, leader_regions: Vec<Region>,
        sessions: SharedMap<SessionId, WriterSession>, clock: UnixMillis,
    }
    newer { settings, stream_keys, regions, trust, access_tokens, quotas, deployments, events, adapters, power, batches, blocked_requests, recipes, pools, kv_cache, sign_ins, problem_log, recovery, restarts, verdicts }
}

copy_of_struct! {
    /// The state in snapshot format 4, of releases 0.1.1 and 0.1.2.
    pub LegacyStateV4 = ClusterState {
        identity: Option<ClusterIdentity>, coordinators: BTreeMap<CoordinatorId, Coordinator>,
        nodes: BTreeMap<NodeId, Node>, models: Arc<BTreeMap<ModelKey, ModelSpec>>,
        replicas: BTreeMap<ReplicaId, Replica>, last_node: u64, last_replica: u64, epoch: Epoch, changed: Epoch,
        tenants: SharedMap<TenantId, Tenant>, keys: KeyTable, added: BTreeMap<ModelKey, Epoch>,
        last_coordinator: u64, observers: BTreeSet<CoordinatorId>, leader_regions: Vec<Region>,
        sessions: SharedMap<SessionId, WriterSession>, clock: UnixMillis,
        settings: OperatorSettings, stream_keys: Vec<StreamKey>, regions: BTreeMap<Region, RegionRecord>,
        trust: ClusterTrust, access_tokens: AccessTokens, quotas: Quotas,
    }
    newer { deployments, events, adapters, power, batches, blocked_requests, recipes, pools, kv_cache, sign_ins, problem_log, recovery, restarts, verdicts }
}

// Members.
freeze_structs! {
    ClusterIdentity { cluster: ClusterId, incarnation: Incarnation };
    Coordinator { region: Region, grpc: String, raft: String, level: FeatureLevel };
    Node {
        uuid: NodeUuid, region: Region, advertise: String, capacity: Capacity, joined: Epoch, health: NodeHealth,
        health_since: Epoch, gpus: BTreeSet<GpuTraits>, heat: HeatRecord,
    } newer { inventory };
    Capacity { gpus: u32, memory: Bytes };
    GpuTraits { kind: DeviceKind, features: BTreeSet<DeviceFeature> };
    HeatRecord { heat: Heat, since: Epoch };
    Heat { scheduling: SchedulingState, band: Band };
    RegionRecord { status: RegionStatus, since: Epoch, by_operator: bool };
}

// Models and replicas.
freeze_structs! {
    ModelKey { id: ModelId, version: String };
    ModelSpec {
        id: ModelId, version: String, architecture: ArchitectureName, layers: u32, context: u32, memory: Bytes,
        sha256: String, size: Bytes, sources: Vec<ModelSource>, replicas: u32, requires: Requirements,
    } newer { profile, files, quantization, aliases, gpus, launch, sizing, parallelism, recipe };
    Requirements { vendors: BTreeSet<DeviceKind>, features: BTreeSet<DeviceFeature> };
    VersionSettings {
        regions: BTreeSet<Region>, traffic: Traffic, chunks: Vec<WeightChunk>, max_staleness_s: Option<u32>,
    } newer { node_selector, engine_check };
    WeightChunk { size: Bytes, sha256: String, layer: Option<u32> };
    Replica { generation: Generation, model: ModelKey, shards: Vec<Shard>, placed: Epoch, reason: MoveReason };
    Shard { node: NodeId, layers: LayerRange } newer { gpus };
    LayerRange { first: u32, end: u32 };
    Fence { replica: ReplicaId, generation: Generation };
    OperatorSettings {
        nodes: BTreeMap<NodeId, SchedulingState>, versions: SharedMap<ModelKey, VersionSettings>,
        tenants: SharedMap<TenantId, TenantSettings>,
    }
    newer { forced_drains };
}

// Tenants and sessions.
freeze_structs! {
    Tenant { display_name: String, revision: Epoch };
    Key { tenant: TenantId, digest: KeyDigest, expires: Option<UnixMillis> } newer { read_only, owner, creator };
    TenantSettings { regions: BTreeSet<Region>, max_staleness_s: Option<u32> } newer { max_priority };
    Quotas { tenants: SharedMap<TenantId, TenantQuotas>, month: Month, used: SharedMap<Consumer, u64> };
    TenantQuotas { tenant: Quota, each_user: Quota, each_key: Quota } newer { cached_token_percent };
    Quota {
        requests_per_minute: Option<u32>, tokens_per_minute: Option<u64>, concurrent_requests: Option<u32>,
        tokens_per_month: Option<u64>,
    };
    WriterSession { last_used: UnixMillis, last_write: Option<CompletedWrite> };
    CompletedWrite { sequence: Sequence, outcome: CommandOutcome };
}

// Keys and certificates.
freeze_structs! {
    StreamKey { secret: StreamSecret, added: Epoch, since: UnixMillis };
    ClusterTrust {
        authorities: Vec<Authority>, revoked: BTreeMap<Identity, u64>, tokens: BTreeMap<KeyDigest, JoinToken>,
        joining: BTreeSet<CoordinatorId>, closed: bool,
    };
    Authority { certificate: String, key: PrivateKey, certificate_life_ms: u64, added: u64, since: UnixMillis };
    Identity { role: Role, region: Option<Region>, name: String };
    JoinToken { role: Role, region: Option<Region>, uses: u32, expires: UnixMillis } newer { name, creator };
    AccessTokens { keys: Vec<SigningKey>, revoked: BTreeMap<String, UnixMillis> };
    SigningKey { key: PrivateKey, added: Epoch, since: UnixMillis };
}

freeze_enums! {
    Voting { Voter, Observer };
    NodeHealth { Live, Lost };
    DeviceKind { Nvidia, Amd, Simulated };
    SchedulingState { Active, Probation, Cordoned, Draining, Quarantined };
    Band { Cool, Warm, Hot, Critical };
    RegionStatus { Healthy, Suspect, Evacuating, Failed, Returning };
    Role { Coordinator, Node, Operator };
    ModelSource {
        Path(path: String),
        Pypi { package: String, version: String, member: String },
        Hf { repo: String, revision: String, file: String },
        Store(address: String),
    };
    MoveReason {
        BelowTarget { target: u32 },
        AboveTarget { target: u32 },
        NodeLost { node: NodeId },
        ReplicaFailed { node: NodeId },
        GpusDrain { node: NodeId },
    };
    Consumer { Tenant(tenant: TenantId), User(tenant: TenantId, user: String), Key(tenant: TenantId, key: KeyId) };
}
