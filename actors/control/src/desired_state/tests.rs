//! Tests of desired states: stale states are ignored, new generations replace old ones, and unlisted shards stop.

use helixflow_model::{Bytes, Generation, LayerRange, ModelId};
use proptest::prelude::*;

use super::*;

fn shard(replica: u64, generation: u64) -> DesiredShard {
    let model = ModelId::new("m").expect("a valid name");
    DesiredShard {
        replica: ShardAssignment {
            fence: Fence { replica: ReplicaId(replica), generation: Generation(generation) },
            epoch: Epoch(1),
            model: model.clone(),
            version: "1".to_owned(),
            layers: LayerRange { first: 0, end: 2 },
            peers: Vec::new(),
            peer_uuids: Vec::new(),
            group: None,
            chunks: Vec::new(),
            holders: Vec::new(),
            regions: Vec::new(),
            gpus: Vec::new(),
            gpu_share: Default::default(),
        },
        spec: ModelSpec { layers: 2, context: 64, ..ModelSpec::fixture(model, Bytes(1)) },
    }
}

fn desired(incarnation: u64, epoch: u64, shards: &[(u64, u64)]) -> DesiredState {
    DesiredState {
        incarnation: Incarnation(incarnation),
        epoch: Epoch(epoch),
        shards: shards.iter().map(|(replica, generation)| shard(*replica, *generation)).collect(),
        unknown: Vec::new(),
    }
}

fn accept(accepted: &AcceptedState, desired: DesiredState) -> (AcceptedState, Vec<ShardChange>) {
    accepted.accept(desired).expect("a state that is not stale")
}

#[test]
fn a_state_is_older_than_another_exactly_where_a_node_that_accepted_the_other_refuses_it() {
    let all = [desired(1, 8, &[]), desired(1, 9, &[]), desired(2, 3, &[])];
    for (first, second) in all.iter().flat_map(|first| all.iter().map(move |other| (first, other))) {
        let (accepted, _) = accept(&AcceptedState::default(), second.clone());
        assert_eq!(
            accepted.accept(first.clone()).is_err(),
            first.is_older_than(second),
            "{first:?} after {second:?}"
        );
    }
}

#[test]
fn a_lower_epoch_is_ignored_and_a_higher_incarnation_is_not() {
    let (accepted, _) = accept(&AcceptedState::default(), desired(1, 9, &[(1, 1)]));
    let stale = accepted.accept(desired(1, 8, &[])).map_err(|error| error.to_string());
    let message = "the desired state (i1, e8) is older than the accepted one (i1, e9)";
    assert_eq!(stale, Err(message.to_owned()));
    let (next, changes) = accept(&accepted, desired(2, 3, &[(1, 1)]));
    assert_eq!((next.epoch, changes), (Epoch(3), Vec::new()));
}

#[test]
fn a_higher_generation_replaces_and_a_missing_replica_stops() {
    let (accepted, _) = accept(&AcceptedState::default(), desired(1, 1, &[(1, 1), (2, 1)]));
    let (next, changes) = accept(&accepted, desired(1, 2, &[(1, 2)]));
    assert_eq!(changes, [ShardChange::Run(shard(1, 2)), ShardChange::Stop(shard(2, 1).fence())]);
    assert_eq!(next.shards.len(), 1);
}

#[test]
fn a_shard_whose_peers_have_moved_goes_on_with_their_new_addresses() {
    let (accepted, _) = accept(&AcceptedState::default(), desired(1, 1, &[(1, 1)]));
    let mut moved = shard(1, 1);
    moved.replica.peers.push("node-2:7400".to_owned());

    let (next, changes) =
        accept(&accepted, DesiredState { shards: vec![moved.clone()], ..desired(1, 2, &[]) });
    assert_eq!(changes, [ShardChange::Update(moved.clone())]);
    assert_eq!(next.shards[&ReplicaId(1)], moved);
}

#[test]
fn a_lower_generation_counts_only_in_a_new_incarnation_of_the_cluster() {
    let (accepted, _) = accept(&AcceptedState::default(), desired(1, 1, &[(1, 5)]));
    let (next, changes) = accept(&accepted, desired(1, 2, &[(1, 4)]));
    assert_eq!((next.shards.get(&ReplicaId(1)), changes), (Some(&shard(1, 5)), Vec::new()));
    let (_, changes) = accept(&accepted, desired(2, 1, &[(1, 4)]));
    assert_eq!(changes, [ShardChange::Run(shard(1, 4))]);
}

proptest! {
    /// Applying the changes one by one always leads to the accepted state, and the epoch never falls.
    #[test]
    fn the_changes_lead_to_the_accepted_state(
        series in prop::collection::vec(
            (0u64..3, 0u64..20, prop::collection::btree_map(0u64..4, 1u64..4, 0..4)), 1..20,
        ),
    ) {
        let mut accepted = AcceptedState::default();
        let mut running: BTreeMap<ReplicaId, Fence> = BTreeMap::new();
        for (incarnation, epoch, shards) in series {
            let shards: Vec<(u64, u64)> = shards.into_iter().collect();
            let Ok((next, changes)) = accepted.accept(desired(incarnation, epoch, &shards)) else {
                prop_assert!((incarnation, epoch) < (accepted.incarnation.0, accepted.epoch.0));
                continue;
            };

            prop_assert!((next.incarnation, next.epoch) >= (accepted.incarnation, accepted.epoch));

            for change in changes {
                match change {
                    ShardChange::Run(shard) => {
                        running.insert(shard.fence().replica, shard.fence());
                    }
                    ShardChange::Stop(fence) => prop_assert_eq!(running.remove(&fence.replica), Some(fence)),
                    ShardChange::Update(shard) => prop_assert!(false, "{:?} has the same peers", shard),
                }
            }

            let expected: Vec<Fence> = next.shards.values().map(DesiredShard::fence).collect();
            prop_assert_eq!(running.values().copied().collect::<Vec<_>>(), expected);

            accepted = next;
        }
    }
}

#[test]
fn a_shard_with_the_same_fence_and_other_weights_is_replaced() {
    let (accepted, _) = accept(&AcceptedState::default(), desired(1, 5, &[(1, 1)]));
    let mut restored = desired(2, 1, &[(1, 1)]);
    restored.shards[0].spec.sha256 = "f".repeat(64);

    let (_, changes) = accept(&accepted, restored.clone());
    assert_eq!(changes, [ShardChange::Run(restored.shards.remove(0))]);
}

#[test]
fn an_unknown_shard_runs_until_it_is_no_longer_listed() {
    let (accepted, _) = accept(&AcceptedState::default(), desired(1, 5, &[(1, 1)]));
    let fence = shard(1, 1).fence();

    let (accepted, changes) = accept(&accepted, DesiredState { unknown: vec![fence], ..desired(2, 1, &[]) });
    assert_eq!(changes, []);

    let (_, changes) = accept(&accepted, desired(2, 2, &[]));
    assert_eq!(changes, [ShardChange::Stop(fence)]);
}
