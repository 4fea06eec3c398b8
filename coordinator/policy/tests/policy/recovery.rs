//! Tests of restored and recovered clusters: their ids, the adoption of running engines, and who stops when two incarnations meet.

use std::collections::BTreeSet;

use helixflow_model::{
    CoordinatorId, DeploymentSpec, Incarnation, ModelSpec, NodeId, ReplicaId, SchedulingState, UnixMillis,
};
use helixflow_policy::check::check;
use helixflow_policy::deployment_setup::name_version;
use helixflow_policy::failover::{Lineage, NodeAdmission, NodeAllegiance, NodeRefusal, admit_node};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, Fork, ModelKey, Move, MoveReason, NodeHealth,
    NodeUuid, Proposal, RecoveryChange, RecoveryKind, RecoveryStart, UnknownReplica,
};
use proptest::prelude::*;

use crate::deploy::{deploy, settings};
use crate::gpu_fleet::{fence, fleet, rank_server, settle};
use crate::groups::add_group;
use crate::support::{
    any_command, any_log, apply, apply_move, join, model, register, round_trip, set_health,
    with_current_epochs,
};

const NOTHING: [&str; 0] = [];
/// An incarnation of January 2027.
const TODAY: u64 = 1_799_000_000_000_000;
const MINUTE: u64 = 60_000_000;

fn machines(count: usize) -> ClusterState {
    let mut state = fleet(&vec![rank_server(8); count]);
    register(&mut state, 1, "a");
    state
}

/// Deploys a model that fills a machine, and places it.
fn serve(state: &mut ClusterState, name: &str, version: &str, replicas: u32) {
    assert_eq!(deploy(state, name, settings(version, replicas, 8)), CommandOutcome::Applied);
    settle(state);
}

fn begin(state: &ClusterState, kind: RecoveryKind, incarnation: u64) -> ClusterState {
    let coordinator = machines(0).coordinators()[&CoordinatorId(1)].clone();
    state.clone().recover(RecoveryStart {
        kind,
        incarnation: Incarnation(incarnation),
        coordinator: (state.next_coordinator(), coordinator),
        fork: Fork { index: state.epoch().0, term: 1 },
        now: UnixMillis(incarnation / 1000),
    })
}

pub(crate) fn restore(backup: &ClusterState) -> ClusterState {
    begin(backup, RecoveryKind::Restore, TODAY)
}

fn change(state: &mut ClusterState, change: RecoveryChange) -> CommandOutcome {
    let outcome = apply(state, Command::ChangeRecovery { change: Box::new(change) });
    assert_eq!(check(state), []);
    outcome
}

/// Lets a node join with the shards that the lost incarnation has given it.
pub(crate) fn take_over(state: &mut ClusterState, lost: &ClusterState, node: u64) -> CommandOutcome {
    let node = NodeId(node);
    let running = lost.assignments(node).into_iter().map(|shard| {
        let key = ModelKey { id: shard.model.clone(), version: shard.version.clone() };
        UnknownReplica::of(node, shard, lost.pool(&key).unwrap().spec.clone())
    });

    change(state, RecoveryChange::TakeOverNode { node, running: Some(running.collect()) })
}

fn restore_and_take_over(backup: &ClusterState, lost: &ClusterState) -> ClusterState {
    let mut state = restore(backup);
    for node in lost.nodes().keys() {
        take_over(&mut state, lost, node.0);
    }
    state
}

/// Describes each replica as its node knows it.
fn placements(state: &ClusterState) -> Vec<String> {
    let describe = |(id, replica): (&ReplicaId, &helixflow_policy::state::Replica)| {
        format!("{id} {} of {} on {:?}", replica.generation, replica.model.id, replica.shards)
    };
    state.replicas().iter().map(describe).collect()
}

fn unknown(state: &ClusterState) -> Vec<u64> {
    state.unknown_replicas().iter().map(|replica| replica.fence.replica.0).collect()
}

fn drain(state: &mut ClusterState, node: u64) {
    apply(state, Command::SetScheduling { node: NodeId(node), scheduling: SchedulingState::Draining });
    settle(state);
    settle(state);
}

/// Returns the ids that a cluster hands out next.
fn next_ids(mut state: ClusterState) -> [u64; 4] {
    let CommandOutcome::Joined { node } = apply(&mut state, join(99, "a", 1 << 50)) else {
        panic!("no node")
    };
    let CommandOutcome::Opened { session } = apply(&mut state, Command::OpenSession) else {
        panic!("no session")
    };
    crate::gpu_fleet::register(&mut state, node.0, rank_server(8));
    serve(&mut state, "next", "1", 1);

    let replica = state.replicas().keys().next_back().unwrap();
    [node.0, session.0, replica.0, *state.events().last().unwrap().0]
}

#[test]
fn no_incarnation_hands_out_the_ids_of_another() {
    let backup = machines(0);
    let first = restore(&backup);
    let second = begin(&backup, RecoveryKind::Restore, TODAY + MINUTE);

    let [lost, first, second] = [backup, first, second].map(next_ids);
    for kind in 0..lost.len() {
        assert!(
            lost[kind] + 1000 < first[kind] && first[kind] + 1000 < second[kind],
            "{lost:?} {first:?} {second:?}"
        );
    }
}

#[test]
fn a_replica_that_moves_after_a_restore_gets_a_new_id() {
    let mut backup = machines(2);
    serve(&mut backup, "coder", "1", 1);
    let mut state = restore_and_take_over(&backup, &backup);

    let mut shards = state.replicas()[&ReplicaId(1)].shards.clone();
    shards[0].node = NodeId(2);
    let step = Move::MoveReplica {
        fence: fence(&state, 1),
        shards,
        reason: MoveReason::ReplicaFailed { node: NodeId(1) },
    };
    apply_move(&mut state, step);

    assert_eq!(Vec::from_iter(state.replicas().keys()), [&ReplicaId(state.first_epoch().0 + 1)]);
}

#[test]
fn a_version_has_its_earlier_name_only_if_its_engine_still_runs() {
    let backup = machines(1);
    let mut lost = backup.clone();
    serve(&mut lost, "coder", "1", 1);
    let state = restore_and_take_over(&backup, &lost);

    let same = lost.models().values().next().unwrap().clone();
    let other = ModelSpec { context: 512, ..same.clone() };
    let name = |spec| name_version(&state, spec, &settings("1", 1, 8).template).version;

    assert_eq!(name(&same), "1");
    assert_eq!(name(&other), format!("1-r{}", state.first_epoch().0));
}

#[test]
fn engines_that_have_changed_places_since_the_backup_stay() {
    let mut backup = machines(3);
    serve(&mut backup, "coder", "1", 2);
    let mut lost = backup.clone();
    drain(&mut lost, 1);
    assert_ne!(placements(&lost), placements(&backup));

    for order in [[1, 2, 3], [3, 2, 1]] {
        let mut state = restore(&backup);
        for node in order {
            take_over(&mut state, &lost, node);
        }

        assert_eq!(placements(&state), placements(&lost), "{order:?}");
        assert_eq!(settle(&mut state), NOTHING);
    }
}

#[test]
fn nothing_is_placed_on_a_node_that_has_not_said_what_it_runs() {
    let mut state = restore(&machines(1));
    deploy(&mut state, "coder", settings("1", 1, 8));

    assert_eq!(settle(&mut state), NOTHING);
    assert!(state.awaits_live_node());
}

#[test]
fn not_even_an_important_model_displaces_an_unknown_engine() {
    let backup = machines(1);
    let mut lost = backup.clone();
    serve(&mut lost, "chat", "1", 1);
    let mut state = restore_and_take_over(&backup, &lost);

    deploy(&mut state, "coder", DeploymentSpec { priority: 9, ..settings("1", 1, 8) });
    assert_eq!(settle(&mut state), NOTHING);
    assert_eq!(unknown(&state), [1]);

    change(&mut state, RecoveryChange::StopUnknown { replicas: [ReplicaId(1)].into() });
    assert_eq!(settle(&mut state).len(), 1, "coder gets the GPUs");
}

#[test]
fn a_deployment_adopts_its_engine_under_any_version_name() {
    let backup = machines(2);
    let mut lost = backup.clone();
    serve(&mut lost, "coder", "1", 1);
    let mut state = restore_and_take_over(&backup, &lost);

    deploy(&mut state, "coder", settings("1-r7", 1, 8));
    assert_eq!(placements(&state), placements(&lost));
    assert_eq!(settle(&mut state), NOTHING);
}

#[test]
fn a_deployment_with_other_arguments_adopts_nothing() {
    let backup = machines(1);
    let mut lost = backup.clone();
    serve(&mut lost, "coder", "1", 1);
    let mut state = restore_and_take_over(&backup, &lost);

    let mut other = settings("1", 1, 8);
    other.template.launch.engine_args.push("--enforce-eager".to_owned());
    deploy(&mut state, "coder", other);

    assert_eq!(unknown(&state), [1]);
}

#[test]
fn replicas_that_were_added_after_the_backup_wait_for_the_same_scaling() {
    let mut backup = machines(2);
    serve(&mut backup, "coder", "1", 1);
    let mut lost = backup.clone();
    serve(&mut lost, "coder", "1", 2);

    let mut state = restore_and_take_over(&backup, &lost);
    assert_eq!(settle(&mut state), NOTHING);
    assert_eq!(unknown(&state), [2]);

    deploy(&mut state, "coder", settings("1", 2, 8));
    assert_eq!(placements(&state), placements(&lost));
}

#[test]
fn a_group_is_adopted_once_all_its_members_have_joined() {
    let mut backup = machines(2);
    add_group(&mut backup, "coder", 1);
    let mut lost = backup.clone();
    settle(&mut lost);

    let mut state = restore(&backup);
    take_over(&mut state, &lost, 2);
    assert_eq!(unknown(&state), [1]);

    take_over(&mut state, &lost, 1);
    assert_eq!(placements(&state), placements(&lost));
}

#[test]
fn the_engine_of_a_model_that_was_removed_after_the_restore_stops() {
    let mut backup = machines(1);
    serve(&mut backup, "coder", "1", 1);

    let mut state = restore(&backup);
    apply(&mut state, Command::ApplyDeployments { changes: [].into(), remove: [model("coder")].into() });
    take_over(&mut state, &backup, 1);

    assert_eq!(unknown(&state), [0; 0]);
}

#[test]
fn the_replacement_on_a_spare_machine_is_adopted_once_the_original_is_lost() {
    let mut backup = machines(2);
    serve(&mut backup, "coder", "1", 1);
    let mut lost = backup.clone();
    drain(&mut lost, 1);

    let mut state = restore(&backup);
    take_over(&mut state, &lost, 2);
    set_health(&mut state, 1, NodeHealth::Lost);

    assert!(state.replicas().contains_key(&ReplicaId(2)), "{:?}", placements(&state));
}

#[test]
fn a_node_that_joined_after_the_backup_keeps_its_id() {
    let mut state = restore(&machines(1));
    let Command::JoinNode { uuid, region, advertise, capacity } = join(5, "a", 1) else { panic!("no join") };

    let outcome =
        change(&mut state, RecoveryChange::AdmitNode { node: NodeId(5), uuid, region, advertise, capacity });
    assert_eq!(outcome, CommandOutcome::Joined { node: NodeId(5) });
    assert!(state.awaits(NodeId(5)));
}

fn rehearse(backup: &ClusterState) -> ClusterState {
    let mut state = restore(backup);
    change(&mut state, RecoveryChange::RecordRival { coordinator: Some(CoordinatorId(1)) });
    state
}

#[test]
fn a_rehearsal_takes_no_node_even_after_the_original_has_stopped() {
    let backup = machines(1);
    let mut state = rehearse(&backup);
    change(&mut state, RecoveryChange::RecordRival { coordinator: None });

    let orphan = NodeAllegiance { incarnation: Incarnation(1), is_orphaned: true };
    assert_eq!(admit_node(&state, NodeUuid(1), orphan), Err(NodeRefusal::Rehearsal));
    assert_eq!(
        take_over(&mut state, &backup, 1),
        CommandOutcome::Refused { reason: CommandRefusal::Rehearsal }
    );

    let new = NodeAllegiance { incarnation: Incarnation(0), is_orphaned: false };
    assert_eq!(admit_node(&state, NodeUuid(2), new), Ok(NodeAdmission::Ordinary), "a node for the rehearsal");
}

#[test]
fn a_node_changes_only_to_a_later_incarnation_and_only_as_an_orphan() {
    let state = restore(&machines(1));
    let admit = |incarnation, is_orphaned| {
        admit_node(&state, NodeUuid(1), NodeAllegiance { incarnation: Incarnation(incarnation), is_orphaned })
    };

    assert_eq!(admit(1, false), Err(NodeRefusal::NotOrphaned));
    assert_eq!(admit(1, true), Ok(NodeAdmission::TakeOver));
    assert!(matches!(admit(TODAY + 1, true), Err(NodeRefusal::LaterIncarnation { .. })));
}

#[test]
fn only_a_recovery_by_a_member_stops_coordinators_that_have_a_quorum() {
    let original = machines(1);
    let recovered = begin(&original, RecoveryKind::Survivor, TODAY);
    let recovered_later = begin(&original, RecoveryKind::Survivor, TODAY + MINUTE);
    let restored = restore(&original);
    let successor = restore_and_take_over(&original, &original);
    let rehearsal = rehearse(&original);
    let recovered_rehearsal = begin(&rehearsal, RecoveryKind::Survivor, TODAY + MINUTE);
    let rehearsal_of_recovered = begin(&recovered, RecoveryKind::Restore, TODAY + MINUTE);

    // Whether the first stops with a quorum, and without one.
    for (case, ours, theirs, expected) in [
        ("a recovery", &original, &recovered, [true, true]),
        ("the old majority", &recovered, &original, [false, false]),
        ("a later recovery", &recovered, &recovered_later, [true, true]),
        ("an earlier recovery", &recovered_later, &recovered, [false, false]),
        ("a restore at a member's address", &original, &restored, [false, true]),
        ("a restore with nodes", &original, &successor, [false, true]),
        ("a rehearsal", &original, &rehearsal, [false, false]),
        ("a recovered rehearsal", &original, &recovered_rehearsal, [false, false]),
        ("a restore of the recovered cluster", &recovered, &rehearsal_of_recovered, [false, true]),
    ] {
        let stops = |has_quorum| Lineage::of(ours, has_quorum).yields_to(&Lineage::of(theirs, true), true);
        assert_eq!([true, false].map(stops), expected, "{case}");
    }
}

#[test]
fn a_decision_of_an_earlier_term_is_refused() {
    let mut state = machines(1);
    let expected = state.nodes()[&NodeId(1)].health_since;
    let loss = Command::SetNodeHealth { node: NodeId(1), health: NodeHealth::Lost, expected };
    let decision = Proposal::from(Command::Decision { term: 3, command: Box::new(loss) });

    let outcome = state.apply_in_term(state.epoch().0 + 1, 4, decision.clone());
    assert_eq!(
        outcome,
        CommandOutcome::Refused { reason: CommandRefusal::OtherTerm { decided: 3, term: 4 } }
    );
    assert!(!state.is_node_lost(NodeId(1)));

    state.apply_in_term(state.epoch().0 + 1, 3, decision);
    assert_eq!(state.events().last().unwrap().1.reason, "NodeLost");
}

#[test]
fn events_have_the_right_time_again_after_a_clock_was_ahead() {
    let mut state = machines(0);
    let now = TODAY / 1000;

    for (uuid, stamp) in [(1, now + 6 * 3_600_000), (2, now), (3, now - 1000)] {
        let proposal = Proposal { stamp: UnixMillis(stamp), write: None, command: join(uuid, "a", 1) };
        state.apply(state.epoch().0 + 1, proposal);
    }

    let times: Vec<u64> = state.events().values().map(|event| event.time.0).collect();
    assert_eq!(times[1..], [now, now], "a small step back keeps the order");
}

fn run(mut state: ClusterState, log: Vec<Command>) -> ClusterState {
    for command in log {
        let command = with_current_epochs(&state, command);
        apply(&mut state, command);
    }
    state
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_restore_keeps_every_engine_and_a_valid_state(
        before in any_log(60),
        after in prop::collection::vec(any_command(), 0..60),
        later in prop::collection::vec(any_command(), 0..30),
    ) {
        let mut backup = run(ClusterState::default(), before);
        settle(&mut backup);
        let mut lost = run(backup.clone(), after);
        settle(&mut lost);

        let mut state = restore(&backup);
        for node in lost.nodes().keys().filter(|node| backup.nodes().contains_key(node)) {
            take_over(&mut state, &lost, node.0);

            let assigned = state.assignments(*node).into_iter().map(|shard| shard.fence);
            let unknown = state.unknown_replicas().iter().filter(|replica| replica.runs_on(*node));
            let kept: BTreeSet<_> = assigned.chain(unknown.map(|replica| replica.fence)).collect();

            // A replica that the backup knows may have become a surplus.
            let running = lost.assignments(*node).into_iter().map(|shard| shard.fence);
            for fence in running.filter(|fence| !backup.replicas().contains_key(&fence.replica)) {
                prop_assert!(kept.contains(&fence), "{:?} stops", fence);
            }
        }

        let state = run(state, later);
        prop_assert_eq!(check(&state), []);
        prop_assert_eq!(round_trip(&state), state);
    }
}
