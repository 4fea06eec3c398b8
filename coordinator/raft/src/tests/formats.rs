//! Golden tests of the on-disk formats: a log with every kind of entry and every command of the first release, its vote, its snapshot
//! and its backup. `released` has the data of whole clusters.
//!
//! A difference here makes the data of existing clusters unreadable. A new layout needs a new version of its record, and
//! code that still reads the old one.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_env::Env;
use helixflow_model::{
    Band, Bytes, ClusterId, CoordinatorId, DeviceFeature, DeviceKind, Epoch, FeatureLevel, Fence, Generation,
    GpuTraits, Incarnation, KeyId, LayerRange, ModelId, ModelSource, ModelSpec, NodeId, Region, ReplicaId,
    Requirements, SchedulingState, Sequence, SessionId, TenantId, UnixMillis,
};
use helixflow_policy::check::check;
use helixflow_policy::state::{
    Capacity, ClusterState, Command, CommandOutcome, CommandRefusal, Coordinator, Heat, Key, KeyDigest,
    MAX_HEAT_CHANGES, Move, MoveReason, NodeHealth, NodeUuid, Proposal, Shard, Voting, WriteId,
};
use openraft::EntryPayload;
use openraft::vote::RaftLeaderId;
use tokio::runtime::Handle as Runtime;

use crate::backup::Backup;
use crate::codec::{Record, decode, encode};
use crate::record::{EntryRecord, LogIdRecord, StateRecord, VoteRecord};
use crate::snapshot::Snapshots;
use crate::types::{DiskId, Entry, LeaderId, LogId, Member, Membership, Payload, Vote};

const GOLDEN: &str = include_str!("formats.txt");

/// The golden bytes of each record of one kind, in the order of the file.
pub(super) fn golden(kind: &str) -> Vec<Vec<u8>> {
    let lines = GOLDEN.lines().filter_map(|line| line.split_once(' ')).filter(|(found, _)| *found == kind);
    let byte = |pair: &[u8]| {
        let digits = str::from_utf8(pair).expect("ASCII");
        u8::from_str_radix(digits, 16).expect("hexadecimal digits")
    };
    lines.map(|(_, digits)| digits.as_bytes().chunks_exact(2).map(byte).collect()).collect()
}

fn region(name: &str) -> Region {
    Region::new(name).expect("a valid name")
}

fn tenant(name: &str) -> TenantId {
    TenantId::new(name).expect("a valid name")
}

fn fp8() -> DeviceFeature {
    DeviceFeature::new("fp8").expect("a valid name")
}

fn coordinator(name: &str, port: u16) -> Coordinator {
    let address = |port| format!("127.0.0.1:{port}");
    Coordinator { region: region(name), grpc: address(port), raft: address(port + 1), level: FeatureLevel(3) }
}

fn admit(id: u64, name: &str, voting: Voting) -> Command {
    let coordinator = coordinator(name, 7000 + 100 * id as u16);
    Command::AdmitCoordinator { id: CoordinatorId(id), coordinator, voting }
}

fn join(uuid: u128, name: &str) -> Command {
    let capacity = Capacity { gpus: 1, memory: Bytes(1000) };
    let advertise = "10.0.0.1:7000".to_owned();
    Command::JoinNode { uuid: NodeUuid(uuid), region: region(name), advertise, capacity }
}

fn describe(node: u64, kind: DeviceKind) -> Command {
    let gpus = [GpuTraits { kind, features: [fp8()].into() }].into();
    Command::DescribeGpus { node: NodeId(node), gpus }
}

fn put(name: &str, expected: Option<Epoch>) -> Command {
    Command::PutTenant { tenant: tenant(name), display_name: name.to_uppercase(), expected }
}

fn put_key(id: &str, secret: u8, expires: Option<UnixMillis>) -> Command {
    let key = Key {
        tenant: tenant("t"),
        digest: KeyDigest([secret; 32]),
        expires,
        read_only: false,
        owner: None,
        creator: None,
    };
    Command::PutKey { id: KeyId::new(id).expect("a valid name"), key }
}

fn spec(name: &str, requires: Requirements) -> ModelSpec {
    ModelSpec {
        context: 2048,
        sha256: "0123456789abcdef".repeat(4),
        size: Bytes(70_000),
        sources: vec![
            ModelSource::Path("/m.gguf".to_owned()),
            ModelSource::Hf { repo: "o/n".to_owned(), revision: "abc".to_owned(), file: "m.gguf".to_owned() },
            ModelSource::Pypi { package: "p".to_owned(), version: "2".to_owned(), member: "x".to_owned() },
        ],
        replicas: 2,
        requires,
        ..ModelSpec::fixture(ModelId::new(name).expect("a valid name"), Bytes(300))
    }
}

/// Adds a model as the first release did.
fn add_model(spec: ModelSpec) -> Command {
    Command::AddVersion { spec, settings: None }
}

fn demanding() -> ModelSpec {
    let vendors = [DeviceKind::Nvidia, DeviceKind::Amd].into();
    spec("demanding", Requirements { vendors, features: [fp8()].into() })
}

fn place(name: &str, shards: &[(u64, u32, u32)], reason: MoveReason) -> Move {
    let shard = |&(node, first, end): &(u64, u32, u32)| Shard {
        node: NodeId(node),
        layers: LayerRange { first, end },
        gpus: Default::default(),
    };

    let model = ModelId::new(name).expect("a valid name");
    let shards = shards.iter().map(shard).collect();
    Move::PlaceReplica { model, version: "1".to_owned(), shards, reason }
}

fn fence(replica: u64) -> Fence {
    Fence { replica: ReplicaId(replica), generation: Generation(1) }
}

fn apply_plan(based_on: u64, moves: Vec<Move>) -> Command {
    Command::ApplyPlan { based_on: Epoch(based_on), moves }
}

fn coordinators_and_nodes() -> Vec<Command> {
    let cluster = ClusterId::new("alpha").expect("a valid name");
    vec![
        Command::Bootstrap { cluster, incarnation: Incarnation(1) },
        Command::RegisterCoordinator { id: CoordinatorId(1), coordinator: coordinator("eu-1", 7100) },
        admit(2, "us-1", Voting::Voter),
        admit(3, "ap-1", Voting::Observer),
        admit(4, "ap-1", Voting::Voter),
        Command::RemoveCoordinator { id: CoordinatorId(4) },
        Command::SetLeaderRegions { regions: vec![region("us-1"), region("eu-1")] },
        join(0x1234_5678, "eu-1"),
        join(2, "us-1"),
        join(3, "us-1"),
        describe(1, DeviceKind::Nvidia),
        describe(2, DeviceKind::Amd),
    ]
}

fn tenants_and_keys() -> Vec<Command> {
    vec![
        put("t", Some(Epoch(0))),
        put("gone", None),
        Command::RemoveTenant { tenant: tenant("gone") },
        put_key("k", 7, Some(UnixMillis(99_000))),
        put_key("gone", 8, None),
        Command::RemoveKey { id: KeyId::new("gone").expect("a valid name") },
    ]
}

/// Models and their replicas; the first command is applied at `index`.
fn models_and_replicas(index: u64) -> Vec<Command> {
    let model = |name: &str| ModelId::new(name).expect("a valid name");
    let heat = |scheduling, band| Heat { scheduling, band };
    let lost = MoveReason::NodeLost { node: NodeId(3) };
    let drained = MoveReason::GpusDrain { node: NodeId(1) };
    vec![
        add_model(spec("plain", Requirements::default())),
        add_model(demanding()),
        add_model(spec("gone", Requirements::default())),
        Command::RemoveModel { model: model("gone"), version: "1".to_owned() },
        Command::ScaleModel { model: model("plain"), version: "1".to_owned(), replicas: 3 },
        apply_plan(
            index + 4,
            vec![
                place("plain", &[(1, 0, 2), (3, 2, 4)], MoveReason::BelowTarget { target: 3 }),
                place("demanding", &[(1, 0, 4)], MoveReason::BelowTarget { target: 2 }),
                place("plain", &[(2, 0, 4)], MoveReason::ReplicaFailed { node: NodeId(3) }),
            ],
        ),
        Command::SetNodeHealth { node: NodeId(3), health: NodeHealth::Lost, expected: Epoch(12) },
        Command::RecordHeat {
            changes: [
                (NodeId(1), heat(SchedulingState::Draining, Band::Critical)),
                (NodeId(2), heat(SchedulingState::Active, Band::Warm)),
            ]
            .into(),
        },
        apply_plan(
            index + 7,
            vec![
                Move::RemoveReplica { fence: fence(3), reason: MoveReason::AboveTarget { target: 1 } },
                place("demanding", &[(2, 0, 4)], drained),
                Move::MoveReplica {
                    fence: fence(1),
                    shards: vec![Shard {
                        node: NodeId(2),
                        layers: LayerRange { first: 0, end: 4 },
                        gpus: Default::default(),
                    }],
                    reason: lost,
                },
            ],
        ),
    ]
}

/// Writes of sessions, whose last outcomes the state keeps: the last of the reasons and of the bounded numbers among them.
fn refused() -> Vec<Command> {
    let everywhere = (1..=MAX_HEAT_CHANGES as u64 + 1).map(|node| (NodeId(node), Heat::default()));
    vec![
        Command::RecordHeat { changes: everywhere.collect() },
        add_model(ModelSpec { context: 0, ..demanding() }),
    ]
}

fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new(3, CoordinatorId(1)), index)
}

fn membership() -> Membership {
    let member =
        |id: u64| Member { raft: format!("127.0.0.1:7{id}01"), disk: DiskId(60_000 + u128::from(id)) };
    let members: BTreeMap<_, _> = (1..=3).map(|id| (CoordinatorId(id), member(id))).collect();
    let voters =
        [&[1][..], &[1, 2]].map(|ids| ids.iter().copied().map(CoordinatorId).collect::<BTreeSet<_>>());
    Membership::new(voters.to_vec(), members).expect("a membership")
}

/// A log with every kind of entry and every command that coordinators write.
fn log() -> Vec<Entry> {
    let mut payloads = vec![Payload::Membership(membership()), Payload::Blank];
    let next = |payloads: &Vec<Payload>| payloads.len() as u64 + 1;
    let write = |index, session: Option<u64>, command| {
        let write = session.map(|id| WriteId { session: SessionId(id), sequence: Sequence(index) });
        let proposal = Proposal { stamp: UnixMillis(1000 + index), write, command };
        Payload::Normal(proposal)
    };

    for command in coordinators_and_nodes() {
        payloads.push(write(next(&payloads), None, command));
    }

    let first_session = next(&payloads);
    for _ in 0..3 {
        payloads.push(write(next(&payloads), None, Command::OpenSession));
    }

    for command in tenants_and_keys() {
        payloads.push(write(next(&payloads), Some(first_session), command));
    }
    for command in models_and_replicas(next(&payloads)) {
        payloads.push(write(next(&payloads), None, command));
    }

    for (session, command) in (first_session + 1..).zip(refused()) {
        payloads.push(write(next(&payloads), Some(session), command));
    }

    (1..).map(log_id).zip(payloads).map(|(log_id, payload)| Entry { log_id, payload }).collect()
}

fn is_refused(outcome: &CommandOutcome) -> bool {
    matches!(
        outcome,
        CommandOutcome::Refused {
            reason: CommandRefusal::TooMany { .. } | CommandRefusal::InvalidField { .. }
        }
    )
}

fn state_after(log: Vec<Entry>) -> ClusterState {
    let mut state = ClusterState::default();
    let first_refused = log.len() as u64 - refused().len() as u64 + 1;
    for Entry { log_id, payload } in log {
        let EntryPayload::Normal(proposal) = payload else { continue };
        let outcome = state.apply(log_id.index, proposal);
        let is_accepted = !matches!(outcome, CommandOutcome::Refused { .. } | CommandOutcome::Unchanged);
        let is_as_planned = if log_id.index < first_refused { is_accepted } else { is_refused(&outcome) };
        assert!(is_as_planned, "{log_id}: {outcome:?}");
    }

    assert_eq!(check(&state), []);

    state
}

fn backup() -> Backup {
    Backup { taken_unix_ms: 1_700_000_000_000, state: state_after(log()) }
}

pub(super) fn bytes_of<T: Record>(record: &T) -> Vec<u8> {
    encode(record).expect("a small record")
}

fn open_snapshots(env: &Env) -> Snapshots {
    Snapshots::open(env.disk.clone(), "/snapshot".into(), Runtime::current()).expect("a readable snapshot")
}

#[test]
fn votes_and_log_ids_are_written_as_the_first_release_wrote_them() {
    let vote = Vote { leader_id: LeaderId::new(3, CoordinatorId(1)), committed: true };

    assert_eq!(golden("vote"), [bytes_of(&VoteRecord::from(vote))]);
    assert_eq!(golden("log-id"), [bytes_of(&LogIdRecord::from(log_id(300)))]);
}

/// A leader sends the entries of its old log to a follower in today's format.
#[test]
fn an_entry_of_the_first_release_is_the_same_after_it_is_written_again() {
    for entry in log() {
        let record = EntryRecord::from(entry);
        assert_eq!(decode::<EntryRecord>(&bytes_of(&record)).unwrap(), record);
    }
}

#[tokio::test]
async fn every_record_of_the_first_release_is_read() {
    let entry = |bytes: &Vec<u8>| {
        Entry::try_from(decode::<EntryRecord>(bytes).expect("an entry")).expect("a valid membership")
    };
    let entries: Vec<Entry> = golden("entry").iter().map(entry).collect();
    assert_eq!(entries, log());

    let env = Env::simulated(1);
    env.disk.write_durably("/snapshot".as_ref(), &golden("snapshot")[0]).expect("a write");
    let snapshot = open_snapshots(&env).current().expect("the one that was written");
    let StateRecord(state) = decode(&snapshot.data).expect("a state");
    assert_eq!(state, state_after(log()));
    assert_eq!(snapshot.meta.last_log_id, log().last().map(|entry| entry.log_id));
    assert_eq!(Backup::from_bytes(&golden("backup")[0]).ok(), Some(backup()));
}
