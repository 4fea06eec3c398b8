//! Tests of rollouts in a simulated fleet under load.

use helixflow_model::{Autoscaling, CoordinatorId, DeploymentSpec, NodeId, RolloutStrategy};
use helixflow_policy::state::{
    Command, CommandOutcome, Coordinator, Deployment, ModelKey, RolloutPhase, StartStatus,
};
use proptest::prelude::*;

use crate::deploy::settings;
use crate::serving_fleet::Fleet;
use crate::support::{apply, model, tenant};

/// A fleet in which version 1 of `m` serves.
fn serving(gpus: &[u32], replicas: u32) -> Fleet {
    let mut fleet = Fleet::new(gpus);
    fleet.deploy("m", settings("1", replicas, 1));
    fleet.load("m", 12);
    fleet.run(5);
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
        prop_assert!(interrupted.is_some() || fleet.cut_off == 0);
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
    assert!(fleet.fewest_ready >= 3 && fleet.cut_off == 0);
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
        ("hangs", "answered none of its requests, and clients gave up on"),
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
    assert_eq!((fleet.settle().as_str(), fleet.fewest_ready, fleet.cut_off), ("4 m@1", 3, 0));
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

fn paused_at(percent: u32, spec: DeploymentSpec) -> DeploymentSpec {
    with(RolloutStrategy { canary_percent: Some(percent), ..Default::default() }, spec)
}

fn scale(fleet: &mut Fleet, replicas: u32) -> String {
    let command = Command::ScaleModel { model: model("m"), version: fleet.deployment().version, replicas };
    assert_eq!(apply(&mut fleet.state, command), CommandOutcome::Applied);
    fleet.settle()
}

fn sleepy(version: &str, max: u32) -> DeploymentSpec {
    let limits = Autoscaling { min: 0, max, scale_down_delay_s: Some(5), ..Default::default() };
    DeploymentSpec { autoscaling: Some(limits), ..settings(version, 1, 1) }
}

#[test]
fn removing_the_canary_leaves_the_old_version() {
    let mut fleet = serving(&[4], 4);
    fleet.deploy("m", paused_at(50, settings("2", 4, 1)));
    assert_eq!(fleet.settle(), "2 m@1, 2 m@2");
    apply(&mut fleet.state, Command::RemoveModel { model: model("m"), version: "2".to_owned() });
    assert_eq!((fleet.settle().as_str(), fleet.deployment().rollout), ("4 m@1", None));
}

#[test]
fn scaling_keeps_a_canary_paused_and_a_rollback_keeps_the_scaling() {
    let mut fleet = serving(&[8], 2);
    fleet.deploy("m", paused_at(10, settings("2", 2, 1)));
    assert_eq!(fleet.settle(), "2 m@1, 1 m@2");
    assert_eq!([5, 0, 3].map(|size| scale(&mut fleet, size)), ["5 m@1, 1 m@2", "", "3 m@1, 1 m@2"]);

    fleet.deploy("m", settings("2", 3, 1));
    assert_eq!([fleet.settle(), scale(&mut fleet, 4)], ["3 m@2", "4 m@2"]);

    let rollback = Command::RollBack { name: model("m"), expected: fleet.deployment().changed, reason: None };
    apply(&mut fleet.state, rollback);
    assert_eq!(fleet.settle(), "4 m@1");
}

#[test]
fn scaling_is_converted_for_an_old_version_with_smaller_replicas() {
    let mut fleet = serving(&[8, 8], 4);
    fleet.deploy("m", paused_at(10, settings("2", 2, 2)));
    assert_eq!([fleet.settle(), scale(&mut fleet, 3)], ["4 m@1, 1 m@2", "5 m@1, 1 m@2"]);
}

#[test]
fn autoscaling_goes_on_beside_a_paused_canary() {
    let mut fleet = Fleet::new(&[8]);
    fleet.deploy("m", sleepy("1", 4));
    assert_eq!(fleet.settle(), "");

    fleet.deploy("m", paused_at(10, sleepy("2", 4)));
    assert_eq!((fleet.settle().as_str(), fleet.deployment().is_settled(0, 0)), ("", true));

    fleet.load("m", 100);
    assert_eq!(fleet.settle(), "4 m@1, 1 m@2");

    fleet.load("m", 0);
    assert_eq!(
        (fleet.settle().as_str(), fleet.deployment().paused_at(), fleet.interrupted),
        ("", Some(10), 0)
    );
}

#[test]
fn the_new_version_of_a_stopped_model_is_proven_alone_and_rolled_back_if_it_is_broken() {
    for (version, expected) in [("2", "1 m@2"), ("crashes", "1 m@1"), ("hangs", "1 m@1")] {
        let mut fleet = serving(&[1], 1);
        scale(&mut fleet, 0);
        fleet.deploy("m", settings(version, 0, 1));
        assert_eq!((fleet.settle().as_str(), fleet.deployment().is_settled(0, 0)), ("", true));
        assert_eq!(
            (scale(&mut fleet, 1).as_str(), fleet.deployment().rollout),
            (expected, None),
            "{version}"
        );
    }
}

#[test]
fn an_idle_model_without_a_spare_gpu_changes_its_version_and_gives_the_gpu_up() {
    let mut fleet = Fleet::new(&[1]);
    fleet.deploy("m", sleepy("1", 1));
    fleet.load("m", 1);
    fleet.run(10);
    fleet.deploy("m", sleepy("2", 1));
    assert_eq!(fleet.settle(), "1 m@1");

    fleet.load("m", 0);
    assert_eq!(
        (fleet.settle().as_str(), fleet.deployment().version.as_str(), fleet.deployment().rollout),
        ("", "2", None)
    );
}

#[test]
fn the_error_of_a_version_that_never_started_outlives_its_replicas() {
    let mut fleet = Fleet::new(&[1]);
    fleet.deploy("m", sleepy("crashes", 1));
    assert_eq!((fleet.settle().as_str(), fleet.deployment().is_settled(0, 0)), ("", false));
    assert_eq!(fleet.deployment().start, StartStatus::Failed("on node-1: out of memory".to_owned()));
}

#[test]
fn starts_of_half_an_hour_and_answers_of_ten_minutes_neither_pass_nor_fail_a_canary_early() {
    let mut fleet = serving(&[3], 2);
    fleet.start_ticks = 3600;
    fleet.request_ticks = 1200;
    fleet.deploy("m", settings("2", 2, 1));
    fleet.run(1800 + 590);
    assert_eq!(fleet.deployment().rollout.map(|rollout| rollout.phase), Some(RolloutPhase::Canary));

    fleet.run(4500);
    assert_eq!((fleet.versions().as_str(), fleet.deployment().rollout), ("2 m@2", None));
}

#[test]
fn in_a_log_of_0_1_3_scaling_to_zero_ends_a_rollout() {
    let mut fleet = Fleet::new(&[4]);
    let coordinator = Coordinator {
        level: helixflow_model::FeatureLevel(10),
        ..fleet.state.coordinators()[&CoordinatorId(1)].clone()
    };
    apply(&mut fleet.state, Command::RegisterCoordinator { id: CoordinatorId(2), coordinator });

    fleet.deploy("m", settings("2", 2, 1));
    fleet.settle();

    fleet.deploy("m", paused_at(10, settings("3", 2, 1)));
    let before = fleet.deployment().previous;
    assert_eq!(scale(&mut fleet, 0), "");

    let Deployment { rollout, previous, start, .. } = fleet.deployment();
    assert_eq!((rollout, previous, start), (None, before, StartStatus::Ready));
}
