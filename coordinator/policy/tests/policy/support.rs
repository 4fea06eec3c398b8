//! Shared builders: a small cluster, models, and random commands over few ids, so that they affect the same records.

use std::collections::BTreeSet;

use helixflow_model::{
    Band, Bytes, ClusterId, CoordinatorId, DeviceFeature, DeviceKind, Epoch, Fence, Generation, GpuTraits,
    Identity, Incarnation, KeyId, LayerRange, ModelId, ModelProfile, ModelSpec, NodeId, Region, RegionStatus,
    ReplicaId, Requirements, Role, SchedulingState, TenantId, UnixMillis, WeightChunk,
};
use helixflow_policy::attempts::ConversationHash;
use helixflow_policy::state::{
    BatchChange, BlockedRequest, Capacity, ClusterState, Command, CommandOutcome, Consumer, Coordinator,
    FEATURE_LEVEL, HandoverRecord, Heat, JoinToken, Key, KeyDigest, ModelKey, Month, Move, MoveReason,
    NodeHealth, NodeUuid, PrivateKey, Quota, RecoveryChange, RestartOptions, Shard, StreamSecret,
    TenantQuotas, TenantSettings, Traffic, Upload, VersionSettings, Voting,
};
use proptest::prelude::*;

/// Few of everything, so that random commands affect the same nodes, models and replicas.
const FEW: u64 = 4;

pub(crate) fn region(name: &str) -> Region {
    Region::new(name).unwrap()
}

pub(crate) fn model(name: &str) -> ModelId {
    ModelId::new(name).unwrap()
}

pub(crate) fn tenant(name: &str) -> TenantId {
    TenantId::new(name).unwrap()
}

pub(crate) fn spec(name: &str, memory: u64, replicas: u32) -> ModelSpec {
    ModelSpec {
        context: 2048,
        sha256: "0123456789abcdef".repeat(4),
        replicas,
        ..ModelSpec::fixture(model(name), Bytes(memory))
    }
}

/// Adds a version without settings.
pub(crate) fn add_version(spec: ModelSpec) -> Command {
    Command::AddVersion { spec, settings: Some(Box::default()) }
}

pub(crate) fn join(uuid: u128, in_region: &str, memory: u64) -> Command {
    Command::JoinNode {
        uuid: NodeUuid(uuid),
        region: region(in_region),
        advertise: format!("127.0.0.1:{}", 9000 + uuid),
        capacity: Capacity { gpus: 1, memory: Bytes(memory) },
    }
}

pub(crate) fn bootstrap() -> Command {
    Command::Bootstrap { cluster: ClusterId::new("c1").unwrap(), incarnation: Incarnation(1) }
}

/// Encodes and decodes a value with the names of its fields, as the log and snapshots do.
pub(crate) fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(value: &T) -> T {
    read_as(value)
}

pub(crate) fn read_as<T: serde::de::DeserializeOwned>(value: &impl serde::Serialize) -> T {
    rmp_serde::from_slice(&rmp_serde::to_vec_named(value).unwrap()).unwrap()
}

/// Applies at the next index.
pub(crate) fn apply(state: &mut ClusterState, command: Command) -> CommandOutcome {
    state.apply(state.epoch().0 + 1, command)
}

/// A bootstrapped cluster with nodes in these regions and with this memory; their ids start at 1.
pub(crate) fn cluster(nodes: &[(&str, u64)]) -> ClusterState {
    let mut state = ClusterState::default();
    apply(&mut state, bootstrap());
    for (uuid, (in_region, memory)) in (1..).zip(nodes) {
        apply(&mut state, join(uuid, in_region, *memory));
    }
    state
}

pub(crate) fn whole(node: u64) -> Vec<Shard> {
    vec![Shard { node: NodeId(node), layers: LayerRange { first: 0, end: 4 }, gpus: Default::default() }]
}

pub(crate) fn place(name: &str, shards: Vec<Shard>) -> Move {
    Move::PlaceReplica {
        model: model(name),
        version: "1".to_owned(),
        shards,
        reason: MoveReason::BelowTarget { target: 1 },
    }
}

/// Applies one move to the current state.
pub(crate) fn apply_move(state: &mut ClusterState, step: Move) -> CommandOutcome {
    let based_on = state.epoch();
    apply(state, Command::ApplyPlan { based_on, moves: vec![step] })
}

/// Registers a coordinator.
pub(crate) fn register(state: &mut ClusterState, id: u64, in_region: &str) {
    let grpc = format!("{in_region}:{}", 100 + id);
    let raft = format!("{in_region}:{}", 200 + id);
    let coordinator = Coordinator { region: region(in_region), grpc, raft, level: FEATURE_LEVEL };
    let command = Command::RegisterCoordinator { id: CoordinatorId(id), coordinator };
    assert_eq!(apply(state, command), CommandOutcome::Applied);
}

/// Records the heat of one node.
pub(crate) fn set_heat(
    state: &mut ClusterState,
    node: u64,
    scheduling: SchedulingState,
    band: Band,
) -> CommandOutcome {
    apply(state, Command::RecordHeat { changes: [(NodeId(node), Heat { scheduling, band })].into() })
}

pub(crate) fn set_health(state: &mut ClusterState, node: u64, health: NodeHealth) -> CommandOutcome {
    let expected = state.nodes()[&NodeId(node)].health_since;
    apply(state, Command::SetNodeHealth { node: NodeId(node), health, expected })
}

pub(crate) fn any_model_name() -> impl Strategy<Value = String> {
    (0..3_u8).prop_map(|n| format!("model-{n}"))
}

fn any_region() -> impl Strategy<Value = Region> {
    (0..3_u8).prop_map(|n| region(&format!("region-{n}")))
}

fn any_region_status() -> impl Strategy<Value = RegionStatus> {
    prop_oneof![
        3 => Just(RegionStatus::Healthy),
        1 => Just(RegionStatus::Suspect),
        1 => Just(RegionStatus::Evacuating),
        1 => Just(RegionStatus::Failed),
        1 => Just(RegionStatus::Returning),
    ]
}

fn any_address() -> impl Strategy<Value = String> {
    prop_oneof![9 => (1..60_000_u16).prop_map(|port| format!("host:{port}")), 1 => Just("nowhere".to_owned())]
}

fn any_health() -> impl Strategy<Value = NodeHealth> {
    prop_oneof![Just(NodeHealth::Live), Just(NodeHealth::Lost)]
}

fn any_shards() -> impl Strategy<Value = Vec<Shard>> {
    let gap = prop_oneof![4 => Just(0), 1 => Just(1)];
    let split = (1..=FEW, 1..=FEW, 0..6_u32, gap).prop_map(|(first, second, at, gap)| {
        vec![
            Shard { node: NodeId(first), layers: LayerRange { first: 0, end: at }, gpus: Default::default() },
            Shard {
                node: NodeId(second),
                layers: LayerRange { first: at + gap, end: 4 },
                gpus: Default::default(),
            },
        ]
    });
    prop_oneof![2 => (0..=FEW).prop_map(whole), 1 => split]
}

fn any_fence() -> impl Strategy<Value = Fence> {
    (1..2 * FEW, 1..4_u64).prop_map(|(replica, generation)| Fence {
        replica: ReplicaId(replica),
        generation: Generation(generation),
    })
}

fn any_move() -> impl Strategy<Value = Move> {
    let reason = || {
        prop::sample::select(vec![
            MoveReason::BelowTarget { target: 1 },
            MoveReason::AboveTarget { target: 1 },
        ])
    };

    prop_oneof![
        3 => (any_model_name(), any_shards()).prop_map(|(name, shards)| place(&name, shards)),
        1 => (any_fence(), reason()).prop_map(|(fence, reason)| Move::RemoveReplica { fence, reason }),
        2 => (any_fence(), any_shards(), reason()).prop_map(|(fence, shards, reason)| Move::MoveReplica { fence, shards, reason }),
    ]
}

fn any_tenant() -> impl Strategy<Value = TenantId> {
    (0..3_u8).prop_map(|n| tenant(&format!("tenant-{n}")))
}

fn any_key_id() -> impl Strategy<Value = KeyId> {
    (0..4_u8).prop_map(|n| KeyId::new(format!("key-{n}")).unwrap())
}

fn any_features() -> impl Strategy<Value = BTreeSet<DeviceFeature>> {
    prop::collection::btree_set(
        prop_oneof!["bf16", "fp8"].prop_map(|name| DeviceFeature::new(name).unwrap()),
        0..3,
    )
}

pub(crate) fn any_heat() -> impl Strategy<Value = Heat> {
    let states = vec![
        SchedulingState::Active,
        SchedulingState::Probation,
        SchedulingState::Cordoned,
        SchedulingState::Draining,
        SchedulingState::Quarantined,
    ];

    let bands = vec![Band::Cool, Band::Warm, Band::Hot, Band::Critical];
    (prop::sample::select(states), prop::sample::select(bands))
        .prop_map(|(scheduling, band)| Heat { scheduling, band })
}

fn any_traffic() -> impl Strategy<Value = Traffic> {
    prop::sample::select(vec![Traffic::NONE, Traffic(10), Traffic::ALL, Traffic(101)])
}

fn any_settings() -> impl Strategy<Value = VersionSettings> {
    let regions = prop::collection::btree_set(any_region(), 0..3);
    let chunks = prop::collection::vec((0_u64..4, prop::option::of(0_u32..2)), 0..3);
    let chunk = |(size, layer)| WeightChunk { size: Bytes(size), sha256: "0".repeat(64), layer };
    (regions, any_traffic(), chunks).prop_map(move |(regions, traffic, chunks)| VersionSettings {
        node_selector: Default::default(),
        engine_check: None,
        regions,
        traffic,
        chunks: chunks.into_iter().map(chunk).collect(),
        max_staleness_s: None,
    })
}

/// Any command that sets what operators decide about nodes and versions of models.
fn any_setting() -> impl Strategy<Value = Command> {
    prop_oneof![
        2 => (any_model_name(), 0..20_u64, 0..5_u32, any_settings()).prop_map(|(name, memory, replicas, settings)| {
            Command::AddVersion { spec: spec(&name, memory, replicas), settings: Some(settings.into()) }
        }),
        1 => (any_model_name(), any_traffic()).prop_map(|(name, traffic)| Command::SetTraffic {
            model: model(&name),
            version: "1".to_owned(),
            traffic,
        }),
        1 => (any_region(), 0..3_u32).prop_map(|(region, watts)| Command::SetPowerBudgets {
            watts: [(helixflow_model::PowerScope { region, zone: None }, watts)].into(),
        }),
        1 => (any_model_name(), prop::option::of(any_model_name())).prop_map(|(name, model_type)| Command::SetRecipe {
            name,
            recipe: model_type.map(|model_type| crate::recipes::recipe_with_efforts(&model_type, &["low", "max"])),
        }),
        1 => any_tenant().prop_map(|tenant| Command::EraseTenant { tenant }),
        1 => (any_model_name(), 0..=FEW, any::<bool>()).prop_map(|(name, id, has_ended)| Command::RecordHandover {
            record: HandoverRecord { replica: ReplicaId(id), model: model(&name), node: NodeId(id), progress: Default::default(), has_ended },
        }),
        1 => any_model_name().prop_map(|name| Command::RecordFinding {
            name: model(&name),
            version: "1".to_owned(),
            finding: helixflow_policy::state::Finding::Regression(name),
        }),
        1 => (0..=FEW, 0..=FEW).prop_map(|(revision, told)| {
            let mut log = helixflow_policy::state::ProblemLog::default();
            log.revision = revision;
            log.record_delivery("chat", told);
            Command::RecordProblems { log: Box::new(log) }
        }),
        1 => any::<[u8; 32]>().prop_map(|secret| Command::SetCacheSecret { secret: StreamSecret(secret) }),
        1 => (0..=FEW).prop_map(|node| Command::ForceDrain { node: NodeId(node) }),
        1 => (0..=FEW).prop_map(|node| Command::RemoveNode { node: NodeId(node) }),
        2 => (0..=FEW, any_heat())
            .prop_map(|(node, heat)| Command::SetScheduling { node: NodeId(node), scheduling: heat.scheduling }),
        1 => (any_region(), any_region_status(), prop::option::of((0_u64..20).prop_map(Epoch)))
            .prop_map(|(region, status, expected)| Command::SetRegionStatus { region, status, expected }),
        1 => (any::<[u8; 32]>(), 0_u64..20)
            .prop_map(|(secret, after)| Command::AddStreamKey { secret: StreamSecret(secret), after: Epoch(after) }),
    ]
}

/// Any command that changes who may connect.
fn any_change_of_trust() -> impl Strategy<Value = Command> {
    let digest = |secret| KeyDigest([secret; 32]);
    let role = prop::sample::select(vec![Role::Coordinator, Role::Node, Role::Operator]);
    prop_oneof![
        (0..9_u8, 0..3_u64, 0_u64..20).prop_map(|(number, certificate_life_ms, after)| {
            Command::AddAuthority {
                certificate: number.to_string(),
                key: PrivateKey(number.to_string()),
                certificate_life_ms,
                after,
            }
        }),
        (0_u64..20).prop_map(|added| Command::RemoveAuthority { added }),
        (0..3_u8).prop_map(|name| Command::RevokeCertificates {
            identity: Identity { role: Role::Operator, region: None, name: name.to_string() },
        }),
        (0..3_u8, role, prop::option::of(any_region()), 0..3_u32).prop_map(
            move |(secret, role, region, uses)| {
                let token = JoinToken {
                    name: None,
                    creator: None,
                    role,
                    region,
                    uses,
                    expires: UnixMillis(u64::MAX),
                };
                Command::AddJoinToken { digest: digest(secret), token }
            }
        ),
        Just(Command::CloseCluster),
        (0..3_u8).prop_map(move |secret| Command::RemoveJoinToken { digest: digest(secret) }),
        (0..3_u8, prop::option::of(any_region()))
            .prop_map(move |(secret, region)| Command::UseJoinToken { digest: digest(secret), region }),
    ]
}

fn any_change_of_people() -> impl Strategy<Value = Command> {
    use helixflow_policy::state::{AccountId, Inviter, PeopleChange, Person, SignIn};

    let digest = || (0..3_u8).prop_map(|secret| KeyDigest([secret; 32]));
    (0..10_u8, digest(), digest(), any_tenant(), any_key_id(), "[abA]").prop_map(
        |(kind, first, second, tenant, id, name)| {
            let expires = UnixMillis(u64::MAX);
            let account = AccountId(second);
            let change = match kind {
                0..3 => PeopleChange::Add(
                    first,
                    SignIn {
                        groups: Vec::from_iter((kind == 2).then(|| name.clone())),
                        inviter: (kind == 0).then(|| Inviter { name: name.clone(), certificate: 1 }),
                        person: Person {
                            name,
                            tenant,
                            role: Default::default(),
                            account: (kind == 2).then_some(account),
                        },
                        expires,
                        is_link: kind == 0,
                    },
                ),
                8 => PeopleChange::RevokeAccount(account),
                9 => PeopleChange::LeaveGroups(account, [name].into()),
                3 => PeopleChange::UseLink { link: first, sign_in_digest: second, expires },
                4 => PeopleChange::SignOut(first),
                5 => PeopleChange::Revoke(name),
                _ => PeopleChange::AddKey { sign_in_digest: first, id, digest: second, label: name, expires },
            };
            Command::ChangePeople { change: Box::new(change) }
        },
    )
}

fn any_rule_for_tenants() -> impl Strategy<Value = Command> {
    let quota = prop::option::of(0..3_u64)
        .prop_map(|tokens_per_month| Quota { tokens_per_month, ..Quota::default() });
    let quotas = (any_tenant(), quota.clone(), quota).prop_map(|(tenant, whole, each_user)| {
        let quotas = TenantQuotas { tenant: whole, each_user, ..TenantQuotas::default() };
        Command::SetQuotas { tenant, quotas }
    });

    let used = prop::collection::vec((any_tenant().prop_map(Consumer::Tenant), 0..9_u64), 0..3);
    let usage =
        (0..3_u32, used).prop_map(|(month, tokens)| Command::RecordUsage { month: Month(month), tokens });
    let regions = prop::collection::btree_set(any_region(), 0..3);
    let places =
        (any_tenant(), regions, prop::option::of(0..3_u32)).prop_map(|(tenant, regions, max_staleness_s)| {
            Command::RestrictTenant {
                tenant,
                settings: TenantSettings { regions, max_staleness_s, ..Default::default() },
            }
        });

    let blocks = (prop::option::of(any_tenant()), 0..9_u64).prop_map(|(tenant, time)| {
        let model = ModelKey { id: model("m"), version: "1".to_owned() };
        let until = UnixMillis(time + 3);
        let hash = time.to_string();
        if tenant.is_none() && time % 2 == 1 {
            return Command::LiftBlocks { hashes: [hash].into() };
        }

        let conversation = (time % 3 == 0).then(|| ConversationHash { bytes: time, hash: hash.clone() });
        let request =
            tenant.map(|tenant| Box::new(BlockedRequest { tenant, hash, model, until, conversation }));
        Command::BlockRequest { request, now: UnixMillis(time) }
    });

    let uploads = (0..5_u8, any_tenant(), "[ab]", 0..12_u64).prop_map(|(kind, tenant, owner, size)| {
        let bytes = size << 31;
        let expires = UnixMillis(size);
        let change = match kind {
            0 => BatchChange::BeginUpload(
                Upload { owner, tenant, coordinator: CoordinatorId(1), bytes, expires },
                None,
            ),
            1 => BatchChange::GrowUpload(owner, bytes),
            2 => BatchChange::AbortUpload(owner),
            3 => BatchChange::AdoptStore,
            _ => BatchChange::Expire,
        };
        Command::ChangeBatches { change: Box::new(change), now: expires }
    });
    prop_oneof![3 => quotas, 3 => usage, 3 => places, 1 => blocks, 2 => uploads, 5 => any_change_of_people()]
}

/// Any command; most of them are almost valid.
fn any_recovery_change() -> impl Strategy<Value = RecoveryChange> {
    prop_oneof![
        (0..=FEW)
            .prop_map(|node| RecoveryChange::TakeOverNode { node: NodeId(node), running: Some(Vec::new()) }),
        (0..=FEW).prop_map(|id| RecoveryChange::RecordStop { coordinator: CoordinatorId(id) }),
        (0..=FEW).prop_map(|id| RecoveryChange::RecordRival { coordinator: Some(CoordinatorId(id)) }),
        (0..=FEW).prop_map(|id| RecoveryChange::StopUnknown { replicas: [ReplicaId(id)].into() }),
        (0..=FEW, 0..=FEW, any_region(), any_address()).prop_map(|(node, uuid, region, advertise)| {
            let capacity = Capacity { gpus: 1, memory: Bytes(20) };
            RecoveryChange::AdmitNode {
                node: NodeId(node),
                uuid: NodeUuid(uuid.into()),
                region,
                advertise,
                capacity,
            }
        }),
    ]
}

fn any_verdict() -> impl Strategy<Value = helixflow_policy::state::ReplicaVerdict> {
    use helixflow_policy::state::{
        CheckFailure, QuickCheck, Remedy, ReplicaVerdict, RestartObstacle, Symptom,
    };

    let failure = CheckFailure { check: QuickCheck::Chat, rank: None, symptom: Symptom::WrongAnswer };
    prop::sample::select(vec![
        ReplicaVerdict::Passes(QuickCheck::Chat),
        ReplicaVerdict::Fails(failure, Remedy::ClearCaches),
        ReplicaVerdict::Fails(failure, Remedy::Restart),
        ReplicaVerdict::Fails(failure, Remedy::Report(RestartObstacle::SeveralFail)),
        ReplicaVerdict::Recovered,
        ReplicaVerdict::Slow(5),
        ReplicaVerdict::KeepsPace,
        ReplicaVerdict::VersionFails(QuickCheck::ToolCall, "it wrote text".to_owned()),
        ReplicaVerdict::Unreliable(QuickCheck::Chat),
    ])
}

pub(crate) fn any_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        2 => any_change_of_trust(),
        1 => Just(bootstrap()),
        1 => (0..4_u64, 1..3_u64, prop::option::of(any::<bool>())).prop_map(|(replica, generation, clears_cache)| Command::SetRestarts {
            replicas: [Fence { replica: ReplicaId(replica), generation: Generation(generation) }].into(),
            options: clears_cache.map(|clears_cache| RestartOptions { clears_cache, max_unavailable: Some(1) }),
        }),
        3 => (0..4_u64, 1..3_u64, any_verdict()).prop_map(|(replica, generation, verdict)| Command::RecordVerdict {
            fence: Fence { replica: ReplicaId(replica), generation: Generation(generation) },
            verdict,
        }),
        1 => any_recovery_change().prop_map(|change| Command::ChangeRecovery { change: Box::new(change) }),
        1 => (0..3_u64, any_setting()).prop_map(|(term, command)| Command::Decision { term, command: Box::new(command) }),
        1 => (0..3_u64, any_region(), any_address()).prop_map(|(id, region, grpc)| Command::RegisterCoordinator {
            id: CoordinatorId(id),
            coordinator: Coordinator { region, raft: grpc.clone(), grpc, level: FEATURE_LEVEL },
        }),
        4 => (0..FEW, any_region(), any_address(), 0..40_u64).prop_map(|(uuid, region, advertise, memory)| {
            Command::JoinNode {
                uuid: NodeUuid(u128::from(uuid)),
                region,
                advertise,
                capacity: Capacity { gpus: 1, memory: Bytes(memory) },
            }
        }),
        2 => (0..=FEW, any_health(), 0..60_u64).prop_map(|(node, health, expected)| Command::SetNodeHealth {
            node: NodeId(node),
            health,
            expected: Epoch(expected),
        }),
        3 => (any_model_name(), 0..20_u64, 0..5_u32)
            .prop_map(|(name, memory, replicas)| Command::AddVersion { spec: spec(&name, memory, replicas), settings: None }),
        5 => any_setting(),
        1 => (any_model_name(), 0..6_u32).prop_map(|(name, replicas)| Command::ScaleModel {
            model: model(&name),
            version: "1".to_owned(),
            replicas,
        }),
        1 => any_model_name()
            .prop_map(|name| Command::RemoveModel { model: model(&name), version: "1".to_owned() }),
        3 => (any_tenant(), prop::option::of(0..60_u64), "[a-z]{0,3}").prop_map(|(tenant, expected, display_name)| {
            Command::PutTenant { tenant, display_name, expected: expected.map(Epoch) }
        }),
        1 => any_tenant().prop_map(|tenant| Command::RemoveTenant { tenant }),
        3 => any_rule_for_tenants(),
        2 => (any_key_id(), any_tenant(), 0..3_u8).prop_map(|(id, tenant, secret)| Command::PutKey {
            id,
            key: Key { tenant, digest: KeyDigest([secret; 32]), expires: None, read_only: false, owner: None, creator: None },
        }),
        1 => any_key_id().prop_map(|id| Command::RemoveKey { id }),
        1 => Just(Command::OpenSession),
        1 => (any_model_name(), 0..20_u64, 0..5_u32, any_features()).prop_map(|(name, memory, replicas, features)| {
            let requires = Requirements { features, ..Requirements::default() };
            Command::AddVersion { spec: ModelSpec { requires, ..spec(&name, memory, replicas) }, settings: None }
        }),
        1 => (any_model_name(), 0..20_u64, any_model_name()).prop_map(|(name, memory, alias)| {
            let profile = Some(ModelProfile { outside_layers: Bytes(2), ..ModelProfile::default() });
            add_version(ModelSpec { profile, aliases: [alias].into(), ..spec(&name, memory, 1) })
        }),
        1 => (1..=FEW, any_features()).prop_map(|(node, features)| Command::DescribeGpus {
            node: NodeId(node),
            gpus: [GpuTraits { kind: DeviceKind::Simulated, features }].into(),
        }),
        3 => (1..=FEW, any_heat()).prop_map(|(node, heat)| Command::RecordHeat {
            changes: [(NodeId(node), heat)].into(),
        }),
        1 => (0..4_u64, any_region(), any_address(), any::<bool>()).prop_map(|(id, region, grpc, observes)| {
            Command::AdmitCoordinator {
                id: CoordinatorId(id),
                coordinator: Coordinator { region, raft: grpc.clone(), grpc, level: FEATURE_LEVEL },
                voting: if observes { Voting::Observer } else { Voting::Voter },
            }
        }),
        1 => (0..4_u64).prop_map(|id| Command::RemoveCoordinator { id: CoordinatorId(id) }),
        1 => prop::collection::vec(any_region(), 0..4).prop_map(|regions| Command::SetLeaderRegions { regions }),
        6 => (0..200_u64, prop::collection::vec(any_move(), 0..3))
            .prop_map(|(based_on, moves)| Command::ApplyPlan { based_on: Epoch(based_on), moves }),
    ]
}

/// A log of commands that begins with the bootstrap.
pub(crate) fn any_log(longest: usize) -> impl Strategy<Value = Vec<Command>> {
    prop::collection::vec(any_command(), 0..longest).prop_map(|mut log| {
        log.insert(0, bootstrap());
        log
    })
}

/// The command with the current epochs, as a proposer with current knowledge would send it. Some stale ones remain.
pub(crate) fn with_current_epochs(state: &ClusterState, command: Command) -> Command {
    match command {
        Command::ApplyPlan { based_on, moves } if based_on.0 % 4 > 0 => {
            Command::ApplyPlan { based_on: state.epoch(), moves }
        }
        Command::SetNodeHealth { node, health, expected } => {
            let since = state.nodes().get(&node).map_or(expected, |node| node.health_since);
            Command::SetNodeHealth { node, health, expected: since }
        }
        Command::PutTenant { tenant, display_name, expected: Some(expected) } if expected.0 % 4 > 0 => {
            let found = state.tenants().get(&tenant).map_or(Epoch(0), |tenant| tenant.revision);
            Command::PutTenant { tenant, display_name, expected: Some(found) }
        }
        other => other,
    }
}
