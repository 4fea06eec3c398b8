//! Restarts on an admin's order, in a simulated fleet under load.

use std::collections::BTreeSet;

use helixflow_model::{Fence, ReplicaId};
use helixflow_policy::state::{Command, RestartOptions, RestartRefusal};
use proptest::prelude::*;

use crate::deploy::settings;
use crate::serving_fleet::Fleet;
use crate::support::{apply, model, round_trip};

/// A fleet without a free GPU, in which `m` serves.
fn serving(replicas: u32) -> Fleet {
    let mut fleet = Fleet::new(&[replicas]);
    fleet.deploy("m", settings("1", replicas, 1));
    fleet.load("m", 12);
    fleet.run(5);
    fleet.fewest_ready = replicas;
    fleet
}

fn order(
    fleet: &mut Fleet,
    named: &[u64],
    max_unavailable: Option<u32>,
) -> Result<BTreeSet<Fence>, RestartRefusal> {
    let named = named.iter().copied().map(ReplicaId).collect();
    let options = RestartOptions { clears_cache: true, max_unavailable };

    let replicas = fleet.state.replicas_to_restart(&model("m"), &named, options, |_| true)?;
    apply(&mut fleet.state, Command::SetRestarts { replicas: replicas.clone(), options: Some(options) });
    Ok(replicas)
}

fn generations(fleet: &Fleet) -> Vec<u64> {
    fleet.state.replicas().values().map(|replica| replica.generation.0).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn each_replica_restarts_once_within_the_limit_whenever_the_leader_changes(
        replicas in 2_u32..9,
        limit in prop::option::of(1_u32..4),
        elections in prop::collection::btree_set(0..80, 0..6),
    ) {
        let mut fleet = serving(replicas);
        order(&mut fleet, &[], limit).unwrap();
        prop_assert_eq!(round_trip(&fleet.state), fleet.state.clone());

        for tick in 0..160 {
            if elections.contains(&tick) {
                fleet.elect();
            }
            fleet.tick();
        }

        prop_assert_eq!(generations(&fleet), vec![2; replicas as usize]);
        prop_assert_eq!(fleet.fewest_ready, replicas.saturating_sub(limit.unwrap_or((replicas / 4).max(1))));
    }
}

#[test]
fn only_the_named_replica_restarts() {
    let mut fleet = serving(3);
    assert_eq!(order(&mut fleet, &[9], None), Err(RestartRefusal::OtherReplica(ReplicaId(9), model("m"))));

    order(&mut fleet, &[2], None).unwrap();
    fleet.run(20);
    assert_eq!(generations(&fleet), [1, 2, 1]);
}

#[test]
fn the_only_replica_restarts_only_if_the_admin_allows_that() {
    let mut fleet = serving(1);
    assert_eq!(order(&mut fleet, &[], None), Err(RestartRefusal::NoSpareReplica(model("m"))));

    order(&mut fleet, &[], Some(1)).unwrap();
    fleet.run(20);
    assert_eq!(generations(&fleet), [2]);
}

#[test]
fn a_withdrawal_spares_the_replicas_that_have_not_had_their_turn() {
    let mut fleet = serving(3);
    let replicas = order(&mut fleet, &[], None).unwrap();
    fleet.tick();

    apply(&mut fleet.state, Command::SetRestarts { replicas, options: None });
    fleet.run(20);
    assert_eq!(generations(&fleet), [2, 1, 1]);
}

#[test]
fn no_block_is_pulled_from_an_engine_whose_cache_is_to_be_cleared() {
    let mut fleet = serving(3);
    order(&mut fleet, &[1, 2], None).unwrap();
    fleet.tick();

    let is_distrusted = |id, is_leaving| fleet.state.is_cache_distrusted(ReplicaId(id), || is_leaving);
    assert!(is_distrusted(1, true), "the engine that hands its conversations over");
    assert!(!is_distrusted(1, false), "its successor");
    assert!(is_distrusted(2, false), "the engine that waits for its turn");
    assert!(!is_distrusted(3, false));
}

#[test]
fn a_rollout_refuses_restarts() {
    let mut fleet = serving(3);
    fleet.deploy("m", settings("2", 3, 1));

    assert_eq!(order(&mut fleet, &[], None), Err(RestartRefusal::RollingOut(model("m"))));
}
