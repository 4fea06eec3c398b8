//! Tests of `ClusterState::apply`: accepted commands, refused commands, and invariants.

use crate::support::{
    add_version, any_log, apply, apply_move, bootstrap, cluster, join, model, place, round_trip, set_health,
    spec, whole, with_current_epochs,
};
use helixflow_model::{Bytes, Epoch, Fence, Generation, LayerRange, NodeId, ReplicaId};
use helixflow_policy::{
    check::check,
    state::{
        ClusterState, Command, CommandOutcome, CommandRefusal, Field, MAX_NODES, ModelKey, Move, MoveReason,
        NodeHealth, NodeUuid, Shard,
    },
};
use proptest::prelude::*;

fn refused(outcome: CommandOutcome) -> CommandRefusal {
    match outcome {
        CommandOutcome::Refused { reason } => reason,
        other => panic!("{other:?} was not refused"),
    }
}

proptest! {
    #[test]
    fn every_log_gives_only_valid_states(log in any_log(80)) {
        let mut state = ClusterState::default();
        for command in log {
            let before = state.clone();
            let outcome = apply(&mut state, with_current_epochs(&before, command.clone()));
            let violations = check(&state);
            prop_assert!(violations.is_empty(), "{command:?} gave {outcome:?} and {violations:?}");

            if matches!(outcome, CommandOutcome::Refused { .. } | CommandOutcome::Unchanged) {
                prop_assert_eq!(state.changed(), before.changed());
                prop_assert_eq!(state.replicas(), before.replicas());
                prop_assert_eq!(state.nodes(), before.nodes());
                prop_assert_eq!(state.models(), before.models());
            }
        }
    }

    #[test]
    fn the_same_log_gives_the_same_state_and_outcomes_after_encoding_and_decoding(log in any_log(60)) {
        let mut one = ClusterState::default();
        let mut other = ClusterState::default();
        for command in log {
            let decoded: Command = round_trip(&command);
            prop_assert_eq!(&decoded, &command);
            let outcome = apply(&mut one, command);
            other = round_trip(&other);
            prop_assert_eq!(&round_trip(&outcome), &outcome);
            prop_assert_eq!(apply(&mut other, decoded), outcome);
        }

        prop_assert_eq!(one, other);
    }

    #[test]
    fn an_id_is_never_reused(log in any_log(80)) {
        let mut state = ClusterState::default();
        let mut newest = ReplicaId(0);
        for command in log {
            let before: Vec<ReplicaId> = state.replicas().keys().copied().collect();
            let command = with_current_epochs(&state, command);
            apply(&mut state, command);
            for id in state.replicas().keys().filter(|id| !before.contains(id)) {
                prop_assert!(*id > newest, "{} came after {}", id, newest);
                newest = *id;
            }
        }
    }
}

#[test]
fn nothing_is_accepted_before_the_bootstrap() {
    let mut state = ClusterState::default();
    assert_eq!(refused(apply(&mut state, join(1, "a", 10))), CommandRefusal::NotBootstrapped);
    assert_eq!(apply(&mut state, bootstrap()), CommandOutcome::Applied);
    assert_eq!(apply(&mut state, bootstrap()), CommandOutcome::Unchanged);
}

#[test]
fn a_cluster_is_bootstrapped_once() {
    let mut state = cluster(&[]);
    let other = Command::Bootstrap {
        cluster: helixflow_model::ClusterId::new("other").unwrap(),
        incarnation: helixflow_model::Incarnation(1),
    };
    assert!(matches!(refused(apply(&mut state, other)), CommandRefusal::AlreadyBootstrapped { .. }));
}

#[test]
fn an_index_that_was_applied_before_changes_nothing() {
    let mut state = cluster(&[("a", 10)]);
    let before = state.clone();
    let outcome = state.apply(before.epoch().0, join(9, "a", 10));
    assert!(matches!(refused(outcome), CommandRefusal::IndexNotNewer { .. }));
    assert_eq!(state, before);
}

#[test]
fn a_node_that_joins_again_keeps_its_id_and_updates_its_address() {
    let mut state = cluster(&[("a", 10), ("b", 10)]);
    assert_eq!(apply(&mut state, join(1, "a", 10)), CommandOutcome::Joined { node: NodeId(1) });

    let Command::JoinNode { uuid, region, capacity, .. } = join(1, "a", 10) else { unreachable!() };
    let moved = Command::JoinNode { uuid, region, advertise: "elsewhere:7".to_owned(), capacity };
    assert_eq!(apply(&mut state, moved), CommandOutcome::Joined { node: NodeId(1) });
    assert_eq!(state.nodes()[&NodeId(1)].advertise, "elsewhere:7");
    assert_eq!(state.nodes().len(), 2);
}

#[test]
fn a_join_that_changes_nothing_makes_no_plan_stale() {
    let mut state = cluster(&[("a", 10)]);
    let changed = state.changed();
    apply(&mut state, join(1, "a", 10));
    assert_eq!(state.changed(), changed);
}

#[test]
fn a_lost_node_that_joins_again_stays_lost_until_its_health_is_set() {
    let mut state = cluster(&[("a", 10)]);
    assert_eq!(set_health(&mut state, 1, NodeHealth::Lost), CommandOutcome::Applied);

    apply(&mut state, join(1, "a", 10));
    assert_eq!(state.nodes()[&NodeId(1)].health, NodeHealth::Lost);
    assert_eq!(set_health(&mut state, 1, NodeHealth::Live), CommandOutcome::Applied);
    assert_eq!(state.nodes()[&NodeId(1)].health_since, state.epoch());
    assert_eq!(set_health(&mut state, 1, NodeHealth::Live), CommandOutcome::Unchanged);
}

#[test]
fn a_node_that_rejoins_with_less_memory_loses_its_newest_replicas() {
    let mut state = cluster(&[("a", 10)]);
    for (name, memory) in [("first", 4), ("second", 3), ("third", 3)] {
        apply(&mut state, add_version(spec(name, memory, 1)));
        assert_eq!(apply_move(&mut state, place(name, whole(1))), CommandOutcome::Applied);
    }

    apply(&mut state, join(1, "a", 7));
    assert_eq!(state.replicas().keys().copied().collect::<Vec<_>>(), [ReplicaId(1), ReplicaId(2)]);
    assert_eq!(check(&state), []);
}

#[test]
fn a_health_change_based_on_an_old_epoch_is_refused() {
    let mut state = cluster(&[("a", 10)]);
    let expected = state.nodes()[&NodeId(1)].health_since;
    set_health(&mut state, 1, NodeHealth::Lost);
    let late = Command::SetNodeHealth { node: NodeId(1), health: NodeHealth::Lost, expected };
    assert!(matches!(refused(apply(&mut state, late)), CommandRefusal::HealthChanged { .. }));
}

#[test]
fn a_model_is_added_once_and_never_with_two_specifications() {
    let mut state = cluster(&[]);
    let added = |memory, replicas| add_version(spec("m", memory, replicas));
    assert_eq!(apply(&mut state, added(5, 1)), CommandOutcome::Applied);
    assert_eq!(apply(&mut state, added(5, 1)), CommandOutcome::Unchanged);
    assert!(matches!(refused(apply(&mut state, added(6, 1))), CommandRefusal::ModelDiffers { .. }));
    assert_eq!(state.models().len(), 1);
}

#[test]
fn an_invalid_specification_is_refused_with_the_name_of_the_field() {
    let mut state = cluster(&[]);
    let mut refuse = |change: fn(&mut helixflow_model::ModelSpec)| {
        let mut invalid = spec("m", 5, 1);
        change(&mut invalid);
        match refused(apply(&mut state, add_version(invalid))) {
            CommandRefusal::InvalidField { field } => field,
            other => panic!("{other}"),
        }
    };

    assert_eq!(refuse(|spec| spec.layers = 0), Field::Layers);
    assert_eq!(refuse(|spec| spec.layers = u32::MAX), Field::Layers);
    assert_eq!(refuse(|spec| spec.context = 0), Field::Context);
    assert_eq!(refuse(|spec| spec.version.clear()), Field::Version);
    assert_eq!(refuse(|spec| spec.sha256 = "ABC".to_owned()), Field::Sha256);
    assert_eq!(refuse(|spec| spec.replicas = u32::MAX), Field::ReplicaCount);
}

#[test]
fn a_removed_model_loses_its_replicas() {
    let mut state = cluster(&[("a", 10)]);
    apply(&mut state, add_version(spec("m", 5, 1)));
    apply_move(&mut state, place("m", whole(1)));

    let remove = Command::RemoveModel { model: model("m"), version: "1".to_owned() };
    assert_eq!(apply(&mut state, remove.clone()), CommandOutcome::Applied);
    assert!(state.replicas().is_empty());
    assert_eq!(apply(&mut state, remove), CommandOutcome::Unchanged);
}

#[test]
fn a_moved_replica_keeps_its_id_and_gets_the_next_generation() {
    let mut state = cluster(&[("a", 10), ("a", 10)]);
    apply(&mut state, add_version(spec("m", 5, 1)));
    apply_move(&mut state, place("m", whole(1)));

    let fence = Fence { replica: ReplicaId(1), generation: Generation(1) };
    let reason = MoveReason::NodeLost { node: NodeId(1) };
    let step = Move::MoveReplica { fence, shards: whole(2), reason };
    assert_eq!(apply_move(&mut state, step.clone()), CommandOutcome::Applied);
    assert_eq!(state.replicas()[&ReplicaId(1)].generation, Generation(2));
    assert_eq!(refused(apply_move(&mut state, step)), CommandRefusal::ReplicaChanged { fence });
    assert_eq!(state.assignments(NodeId(1)), []);
    assert_eq!(state.assignments(NodeId(2)).len(), 1);
}

#[test]
fn a_plan_is_applied_completely_or_not_at_all() {
    let mut state = cluster(&[("a", 10)]);
    apply(&mut state, add_version(spec("m", 6, 2)));

    let moves = vec![place("m", whole(1)), place("m", whole(1))];
    let based_on = state.epoch();
    let reason = refused(apply(&mut state, Command::ApplyPlan { based_on, moves }));
    assert_eq!(reason, CommandRefusal::NotEnoughMemory { node: NodeId(1), free: Bytes(4), needed: Bytes(6) });
    assert!(state.replicas().is_empty());
}

#[test]
fn a_plan_from_before_the_last_change_or_from_the_future_is_refused() {
    let mut state = cluster(&[("a", 10)]);
    let based_on = state.epoch();
    apply(&mut state, add_version(spec("m", 6, 2)));
    for wrong in [based_on, Epoch(99)] {
        let planned = Command::ApplyPlan { based_on: wrong, moves: vec![place("m", whole(1))] };
        assert!(matches!(refused(apply(&mut state, planned)), CommandRefusal::PlanStale { .. }));
    }
}

#[test]
fn shards_with_a_gap_an_overlap_or_a_shared_node_are_refused() {
    let mut state = cluster(&[("a", 10), ("a", 10)]);
    apply(&mut state, add_version(spec("m", 6, 2)));

    let mut refuse = |shards: &[(u64, u32, u32)]| {
        let shard = |&(node, first, end): &(u64, u32, u32)| Shard {
            node: NodeId(node),
            layers: LayerRange { first, end },
            gpus: Default::default(),
        };
        refused(apply_move(&mut state, place("m", shards.iter().map(shard).collect())))
    };

    let uncovered = |expected| CommandRefusal::LayersNotCovered { layers: 4, expected };
    assert_eq!(refuse(&[]), uncovered(0));
    assert_eq!(refuse(&[(1, 0, 3)]), uncovered(3));
    assert_eq!(refuse(&[(1, 0, 2), (2, 3, 4)]), uncovered(2));
    assert_eq!(refuse(&[(1, 0, 3), (2, 2, 4)]), uncovered(3));
    assert_eq!(refuse(&[(1, 0, 5)]), uncovered(0));
    assert_eq!(refuse(&[(1, 0, 2), (1, 2, 4)]), CommandRefusal::DuplicateNode { node: NodeId(1) });
    assert_eq!(refuse(&[(3, 0, 4)]), CommandRefusal::UnknownNode { node: NodeId(3) });
}

#[test]
fn a_replica_split_over_two_nodes_uses_its_share_of_memory_on_each() {
    let mut state = cluster(&[("a", 10), ("a", 10)]);
    apply(&mut state, add_version(spec("m", 10, 1)));

    let shards = vec![
        Shard { node: NodeId(1), layers: LayerRange { first: 0, end: 1 }, gpus: Default::default() },
        Shard { node: NodeId(2), layers: LayerRange { first: 1, end: 4 }, gpus: Default::default() },
    ];
    assert_eq!(apply_move(&mut state, place("m", shards)), CommandOutcome::Applied);

    let committed: Vec<_> = state.committed().into_iter().collect();
    assert_eq!(committed, [(NodeId(1), Bytes(3)), (NodeId(2), Bytes(8))]);
    assert_eq!(state.replicas()[&ReplicaId(1)].head(), Some(NodeId(1)));
}

#[test]
fn nothing_is_placed_on_a_lost_node() {
    let mut state = cluster(&[("a", 10)]);
    apply(&mut state, add_version(spec("m", 6, 1)));
    set_health(&mut state, 1, NodeHealth::Lost);
    let reason = refused(apply_move(&mut state, place("m", whole(1))));
    assert_eq!(reason, CommandRefusal::NodeLost { node: NodeId(1) });
}

#[test]
fn a_node_uuid_is_parsed_from_its_own_text() {
    let uuid = NodeUuid(0x0123_4567_89ab_cdef);
    assert_eq!(uuid.to_string().parse(), Ok(uuid));
    assert_eq!("00000000-0000-0000-0123-456789abcdef".parse(), Ok(uuid));

    for invalid in ["", "0123", "+0000000000000000000000000000000", "zz000000000000000000000000000000"] {
        assert!(invalid.parse::<NodeUuid>().is_err(), "{invalid:?} was accepted");
    }

    assert_eq!(ModelKey::of(&spec("m", 1, 1)).to_string(), "m version 1");
}

#[test]
fn a_model_may_have_as_many_replicas_as_there_may_be_nodes() {
    let mut state = cluster(&[]);
    let max = MAX_NODES as u32;
    let too_many = refused(apply(&mut state, add_version(spec("m", 6, max + 1))));
    assert_eq!(too_many, CommandRefusal::InvalidField { field: Field::ReplicaCount });
    assert_eq!(apply(&mut state, add_version(spec("m", 6, max))), CommandOutcome::Applied);
}
