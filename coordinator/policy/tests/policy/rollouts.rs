//! Tests of rollouts in a simulated fleet under load.

use helixflow_model::{DeploymentSpec, NodeId, RolloutStrategy};
use helixflow_policy::state::{Command, CommandOutcome, ModelKey, RolloutPhase};
use proptest::prelude::*;

use crate::rollout_fleet::{Fleet, settings};
use crate::support::{apply, model, tenant};

/// A fleet in which version 1 of `m` serves.
fn serving(gpus: &[u32], replicas: u32) -> Fleet {
    let mut fleet = Fleet::new(gpus);
    fleet.deploy("m", settings("1", replicas, 1));
    (0..10).for_each(|_| fleet.tick());
    fleet.fewest_ready = replicas;
    fleet
}

fn with(rollout: RolloutStrategy, spec: DeploymentSpec) -> DeploymentSpec {
    DeploymentSpec { rollout, ..spec }
}

fn unavailable(count: u32) -> RolloutStrategy {
    RolloutStrategy { max_unavailable: Some(count), ..Default::default() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn a_rollout_ends_within_max_unavailable_and_cuts_no_stream_off_whenever_the_leader_changes(
        replicas in 2_u32..9,
        spare in 0_u32..4,
        max_unavailable in 1_u32..4,
        elections in prop::collection::btree_set(0..80, 0..6),
        interrupted in prop::option::of(0..40),
    ) {
        let max_unavailable = max_unavailable.min(replicas - 1);
        let mut fleet = serving(&[replicas / 2, replicas.div_ceil(2) + spare], replicas);
        // It waits for GPUs, and must not get those that the rollout frees.
        if spare == 0 {
            fleet.deploy("waiting", settings("1", 1, 1));
        }
        fleet.deploy("m", with(unavailable(max_unavailable), settings("2", replicas, 1)));
        for tick in 0..80 {
            if elections.contains(&tick) {
                fleet.elect();
            }
            if interrupted == Some(tick) {
                fleet.deploy("m", with(unavailable(max_unavailable), settings("3", replicas, 1)));
            }
            fleet.tick();
        }
        prop_assert_eq!(fleet.settle(), format!("{replicas} m@{}", if interrupted.is_some() { 3 } else { 2 }));
        prop_assert_eq!((fleet.deployment().rollout, fleet.state.versions(&model("m")).len()), (None, 2));
        prop_assert!(fleet.fewest_ready >= replicas - max_unavailable, "{} were ready", fleet.fewest_ready);
        prop_assert!(interrupted.is_some() || fleet.cut_off.is_empty(), "{:?}", fleet.cut_off);
    }
}

#[test]
fn a_waiting_model_gets_no_gpu_of_a_rollout_at_whichever_moment_that_is_interrupted() {
    for interrupted in 0..45 {
        let mut fleet = serving(&[4, 4], 8);
        fleet.deploy("waiting", settings("1", 1, 1));
        fleet.deploy("m", with(unavailable(2), settings("2", 8, 1)));
        (0..interrupted).for_each(|_| fleet.tick());
        fleet.deploy("m", with(unavailable(2), settings("3", 8, 1)));
        assert_eq!(fleet.settle(), "8 m@3", "interrupted after {interrupted} ticks");
    }
}

#[test]
fn spare_gpus_keep_every_replica_available_if_none_may_be_missing() {
    let mut fleet = serving(&[5], 4);
    fleet.deploy("m", with(unavailable(0), settings("2", 4, 1)));
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("4 m@2", 4));
}

#[test]
fn the_only_replica_is_stopped_only_if_the_admin_accepts_that() {
    let mut fleet = serving(&[1], 1);
    fleet.deploy("m", settings("2", 1, 1));
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("1 m@1", 1));
    fleet.deploy("m", with(unavailable(1), settings("2", 1, 1)));
    assert_eq!((fleet.settle().as_str(), fleet.deployment().rollout), ("1 m@2", None));
}

#[test]
fn a_full_fleet_changes_the_size_of_its_replicas_in_both_directions() {
    let mut fleet = serving(&[4, 4], 8);
    fleet.deploy("m", settings("2", 4, 2));
    assert_eq!(fleet.settle(), "4 m@2");
    fleet.deploy("m", settings("3", 8, 1));
    assert_eq!((fleet.settle().as_str(), fleet.deployment().rollout), ("8 m@3", None));
    assert!(fleet.fewest_ready >= 3 && fleet.cut_off.is_empty());
}

#[test]
fn no_old_replica_is_stopped_for_a_version_that_fits_nowhere() {
    let mut fleet = serving(&[2, 2], 4);
    fleet.deploy("m", settings("2", 4, 4));
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("4 m@1", 4));
}

#[test]
fn a_broken_version_is_rolled_back_with_the_reason_and_access_stays_restricted() {
    for (version, reason) in [
        ("crashes", "failed to start on node-1: out of memory"),
        ("errs", "requests, and the version before it 0 of"),
    ] {
        let mut fleet = serving(&[4], 4);
        // The second attempt must not be judged by the first.
        for _ in 0..2 {
            fleet.deploy("m", DeploymentSpec { tenants: [tenant("acme")].into(), ..settings(version, 3, 1) });
            assert_eq!(fleet.deployment().rollback_reason, None);
            assert_eq!(fleet.settle(), "4 m@1");
            let deployment = fleet.deployment();
            assert!(
                deployment.rollback_reason.as_ref().is_some_and(|given| given.contains(reason)),
                "{deployment:?}"
            );
            assert_eq!(
                deployment.spec,
                DeploymentSpec { tenants: [tenant("acme")].into(), ..settings("1", 4, 1) }
            );
            assert_eq!(
                (deployment.rollout, fleet.state.versions(&model("m")).len(), fleet.fewest_ready),
                (None, 1, 3)
            );
        }
    }
}

#[test]
fn a_paused_canary_keeps_its_share_until_it_is_promoted_and_a_rollback_returns() {
    let mut fleet = serving(&[4], 4);
    fleet.deploy(
        "m",
        with(RolloutStrategy { canary_percent: Some(10), ..Default::default() }, settings("2", 4, 1)),
    );
    assert_eq!(fleet.settle(), "3 m@1, 1 m@2");
    assert_eq!(
        fleet.state.version_settings(&ModelKey { id: model("m"), version: "2".to_owned() }).traffic.0,
        10
    );
    fleet.deploy("m", settings("2", 4, 1));
    assert_eq!(fleet.settle(), "4 m@2");
    let rollback = Command::RollBack { name: model("m"), expected: fleet.deployment().changed, reason: None };
    assert_eq!(apply(&mut fleet.state, rollback), CommandOutcome::Applied);
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready, fleet.cut_off.len()), ("4 m@1", 3, 0));
}

#[test]
fn a_new_leader_stops_nothing_before_it_has_heard_from_the_nodes() {
    let mut fleet = serving(&[2, 2], 4);
    fleet.deploy("m", settings("2", 4, 1));
    fleet.silent = [NodeId(1), NodeId(2)].into();
    assert_eq!(fleet.settle(), "4 m@1");
    assert_eq!(fleet.deployment().rollout.map(|rollout| rollout.phase), Some(RolloutPhase::Canary));
    fleet.silent.clear();
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready), ("4 m@2", 3));
}

#[test]
fn removing_the_canary_or_scaling_during_a_rollout_leaves_the_desired_replicas() {
    let paused = RolloutStrategy { canary_percent: Some(50), ..Default::default() };
    let (model, version) = (|| model("m"), || "2".to_owned());
    for (command, expected) in [
        (Command::RemoveModel { model: model(), version: version() }, "4 m@1"),
        (Command::ScaleModel { model: model(), version: version(), replicas: 0 }, ""),
    ] {
        let mut fleet = serving(&[4], 4);
        fleet.deploy("m", with(paused, settings("2", 4, 1)));
        assert_eq!(fleet.settle(), "2 m@1, 2 m@2");
        apply(&mut fleet.state, command);
        assert_eq!((fleet.settle().as_str(), fleet.deployment().rollout), (expected, None));
    }
}
