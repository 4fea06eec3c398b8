//! The positional layout of commands and their outcomes.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{
    ArchitectureName, Bytes, ClusterId, CoordinatorId, Epoch, Fence, GpuTraits, Identity, Incarnation, KeyId,
    ModelId, ModelSource, ModelSpec, NodeId, Region, RegionStatus, Role, SchedulingState, Sequence,
    SessionId, TenantId, UnixMillis,
};
use serde::Deserialize;

use super::frozen::{Frozen, OldOf, Unused, copy_of_struct, freeze_enums};
use crate::state::{
    Capacity, Command, CommandOutcome, CommandRefusal, Consumer, Coordinator, Field, Heat, JoinToken, Key,
    KeyDigest, ModelKey, Month, Move, MoveReason, NodeHealth, NodeUuid, PrivateKey, Resource, Shard,
    StreamSecret, TenantQuotas, TenantSettings, Traffic, VersionSettings, Voting,
};

/// A command as releases 0.1.0 to 0.1.2 wrote it.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct LegacyCommand(OldOf<Command>);

impl From<LegacyCommand> for Command {
    fn from(legacy: LegacyCommand) -> Self {
        Self::from_old(legacy.0)
    }
}

copy_of_struct! {
    /// The spec in `AddModel`, which is older than requirements.
    pub(crate) UnconstrainedSpec = ModelSpec {
        id: ModelId, version: String, architecture: ArchitectureName, layers: u32, context: u32, memory: Bytes,
        sha256: String, size: Bytes, sources: Vec<ModelSource>, replicas: u32,
    }
    newer { requires, profile, files, quantization, aliases, gpus, launch, sizing, parallelism, recipe }
}

freeze_enums! {
    Command {
        Bootstrap { cluster: ClusterId, incarnation: Incarnation },
        RegisterCoordinator { id: CoordinatorId, coordinator: Coordinator },
        JoinNode { uuid: NodeUuid, region: Region, advertise: String, capacity: Capacity },
        SetNodeHealth { node: NodeId, health: NodeHealth, expected: Epoch }
        [AddModel(UnconstrainedSpec)],
        ScaleModel { model: ModelId, version: String, replicas: u32 },
        RemoveModel { model: ModelId, version: String },
        ApplyPlan { based_on: Epoch, moves: Vec<Move> },
        PutTenant { tenant: TenantId, display_name: String, expected: Option<Epoch> },
        RemoveTenant { tenant: TenantId },
        PutKey { id: KeyId, key: Key },
        RemoveKey { id: KeyId }
        [Reserved(Unused)],
        AdmitCoordinator { id: CoordinatorId, coordinator: Coordinator, voting: Voting },
        RemoveCoordinator { id: CoordinatorId },
        SetLeaderRegions { regions: Vec<Region> },
        OpenSession
        [AddModelRequiring(OldOf<ModelSpec>)],
        DescribeGpus { node: NodeId, gpus: BTreeSet<GpuTraits> },
        RecordHeat { changes: BTreeMap<NodeId, Heat> }
        [AddVersion(OldOf<ModelSpec>, OldOf<VersionSettings>)],
        SetTraffic { model: ModelId, version: String, traffic: Traffic },
        SetScheduling { node: NodeId, scheduling: SchedulingState },
        AddStreamKey { secret: StreamSecret, after: Epoch },
        SetRegionStatus { region: Region, status: RegionStatus, expected: Option<Epoch> },
        AddAuthority { certificate: String, key: PrivateKey, certificate_life_ms: u64, after: u64 },
        RemoveAuthority { added: u64 },
        RevokeCertificates { identity: Identity },
        AddJoinToken { digest: KeyDigest, token: JoinToken },
        RemoveJoinToken { digest: KeyDigest },
        UseJoinToken { digest: KeyDigest, region: Option<Region> },
        CloseCluster,
        RestrictTenant { tenant: TenantId, settings: TenantSettings },
        AddSigningKey { key: PrivateKey, after: Epoch },
        RevokeAccessToken { id: String, ends: UnixMillis },
        SetQuotas { tenant: TenantId, quotas: TenantQuotas },
        RecordUsage { month: Month, tokens: Vec<(Consumer, u64)> },
    }
    from_old {
        Old::AddModel(spec) => Self::AddVersion { spec: spec.into(), settings: None },
        Old::AddModelRequiring(spec) => Self::AddVersion { spec: spec.into(), settings: None },
        Old::AddVersion(spec, settings) => {
            Self::AddVersion { spec: spec.into(), settings: Some(Box::new(settings.into())) }
        },
    };
    #[expect(clippy::enum_variant_names, reason = "the copy has the names of the original")]
    Move {
        PlaceReplica { model: ModelId, version: String, shards: Vec<Shard>, reason: MoveReason },
        RemoveReplica { fence: Fence, reason: MoveReason },
        MoveReplica { fence: Fence, shards: Vec<Shard>, reason: MoveReason },
    };
}

freeze_enums! {
    CommandOutcome {
        Applied,
        Unchanged,
        Joined { node: NodeId },
        Refused { reason: CommandRefusal },
        Put { revision: Epoch },
        Opened { session: SessionId },
        Admitted { role: Role, coordinator: CoordinatorId },
    };
    CommandRefusal {
        NotBootstrapped,
        AlreadyBootstrapped { cluster: ClusterId },
        IndexNotNewer { index: u64, applied: Epoch },
        TooMany { resource: Resource, limit: u64 },
        InvalidField { field: Field },
        UnknownNode { node: NodeId },
        UnknownModel { model: ModelKey },
        ModelDiffers { model: ModelKey },
        HealthChanged { node: NodeId, since: Epoch },
        PlanStale { based_on: Epoch, changed: Epoch },
        ReplicaChanged { fence: Fence },
        NodeLost { node: NodeId },
        DuplicateNode { node: NodeId },
        LayersNotCovered { layers: u32, expected: u32 },
        NotEnoughMemory { node: NodeId, free: Bytes, needed: Bytes },
        RevisionDiffers { tenant: TenantId, expected: Epoch, found: Epoch },
        UnknownTenant { tenant: TenantId },
        DuplicateSecret { key: KeyId }
        [Reserved1(Unused), Reserved2(Unused)],
        IdUsed { id: CoordinatorId, next: CoordinatorId },
        SessionExpired { session: SessionId },
        SequenceTooLow { write: Sequence, newest: Sequence },
        UnsupportedGpus { node: NodeId },
        OutsideRegions { node: NodeId },
        UnknownRegion { region: Region },
        InvalidJoinToken,
        NoAuthority,
        JoinTokenOfRegion { region: Region },
    };
    Resource {
        Coordinators, Nodes, Models, Replicas, Shards, Moves, Generations, Tenants, Keys [Reserved(Unused)],
        Sessions, HeatChanges, Authorities, RevokedCertificates, JoinTokens, RevokedTokens, Usages,
    };
    Field {
        Address, Version, Layers, Context, Sha256, Sources, ReplicaCount, DisplayName, LeaderRegions, Gpus,
        Requirements, ModelRegions, Traffic, Scheduling, Chunks, Authority, JoinToken, SigningKey, AccessToken, Usage,
    };
}
