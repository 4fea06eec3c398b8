//! Tests of how rollouts judge what agents get: quick checks, tool calls and speed.

use std::time::Duration;

use helixflow_model::{DeploymentSpec, NodeId, RolloutStrategy};
use helixflow_policy::replica_checks::CheckMonitor;
use helixflow_policy::routing::RoutingTable;
use helixflow_policy::state::{ChangeOptions, ModelKey};

use crate::deploy::{settings, steer};
use crate::serving_fleet::{Fleet, just_received};
use crate::support::model;

const STRICT: RolloutStrategy = RolloutStrategy {
    max_unavailable: None,
    canary_percent: None,
    canary_replicas: None,
    rollback_on_regression: true,
    max_slowdown_percent: Some(20),
};

/// A fleet in which three replicas serve, and the second version has just been applied.
fn rolling(versions: [&str; 2], rollout: RolloutStrategy) -> Fleet {
    let mut fleet = Fleet::new(&[4]);
    fleet.deploy("m", settings(versions[0], 3, 1));
    fleet.load("m", 12);
    fleet.run(20);
    fleet.deploy("m", DeploymentSpec { rollout, ..settings(versions[1], 3, 1) });
    fleet
}

const FAILED_CHECKS: [(&str, &str); 2] = [
    ("toolless", "failed the tool call check, which the version before it passed: it wrote text"),
    ("babbles", "failed the chat check"),
];

const REGRESSIONS: [(&str, &str); 2] =
    [("garbles", "broke the tool calls of"), ("slow", "beyond the max_slowdown_percent of 20")];

#[test]
fn by_default_a_version_that_fails_a_check_gets_no_request_and_is_rolled_back() {
    for (version, reason) in FAILED_CHECKS {
        let mut fleet = rolling(["1", version], RolloutStrategy::default());
        for _ in 0..100 {
            fleet.tick();
            assert!(
                fleet.engines.values().all(|engine| engine.key.version == "1" || engine.requests.is_empty())
            );
        }

        assert_eq!(fleet.settle(), "3 m@1");
        let deployment = fleet.deployment();
        assert!(
            deployment.rollback_reason.as_ref().is_some_and(|given| given.contains(reason)),
            "{deployment:?}"
        );
    }
}

#[test]
fn a_long_interval_between_the_regular_checks_holds_no_rollout_up() {
    let mut fleet = rolling(["1", "toolless"], RolloutStrategy::default());
    fleet.rollout_checks = Some(CheckMonitor::new(Duration::from_hours(1)));

    fleet.run(30);
    assert!(fleet.deployment().rollback_reason.is_some(), "{:#?}", fleet.events());
}

#[test]
fn an_admin_can_force_a_version_that_fails_a_check() {
    let mut fleet = rolling(["1", "toolless"], RolloutStrategy::default());
    steer(&mut fleet.state, "m", ChangeOptions { skips_checks: true, ..ChangeOptions::default() });

    assert_eq!(fleet.settle(), "3 m@toolless");
    assert_eq!(fleet.deployment().rollback_reason, None);
}

#[test]
fn a_version_that_is_worse_for_agents_is_rolled_back_with_the_reason() {
    for (version, reason) in REGRESSIONS {
        let mut fleet = rolling(["1", version], STRICT);
        assert_eq!(fleet.settle(), "3 m@1");

        let deployment = fleet.deployment();
        assert!(
            deployment.rollback_reason.as_ref().is_some_and(|given| given.contains(reason)),
            "{deployment:?}"
        );
        assert_eq!(deployment.findings.regression, None);
    }
}

#[test]
fn without_the_opt_in_it_is_a_warning_until_the_next_apply() {
    for (version, reason) in REGRESSIONS {
        let rollout = RolloutStrategy { rollback_on_regression: false, ..STRICT };
        let mut fleet = rolling(["1", version], rollout);
        assert_eq!(fleet.settle(), format!("3 m@{version}"));
        assert_eq!(
            fleet.events().iter().filter(|event| event.contains(reason)).count(),
            1,
            "{:?}",
            fleet.events()
        );
        assert!(fleet.deployment().findings.regression.is_some_and(|given| given.contains(reason)));

        fleet.deploy("m", DeploymentSpec { rollout, ..settings(version, 3, 1) });
        fleet.run(10);
        assert_eq!(fleet.deployment().findings.regression, None);
    }
}

#[test]
fn a_canary_gets_no_request_before_it_has_passed_however_often_the_leader_changes() {
    let rollout = RolloutStrategy { canary_percent: Some(50), ..RolloutStrategy::default() };
    let mut fleet = rolling(["1", "toolless"], rollout);
    for _ in 0..10 {
        fleet.elect();
        fleet.run(4);
        assert!(fleet.engines.values().all(|engine| engine.key.version == "1" || engine.counts.total() == 0));
    }

    assert_eq!(fleet.settle(), "3 m@1");
}

#[test]
fn only_a_check_that_the_old_version_passed_and_the_new_one_never_does_rejects_it() {
    for (versions, expected) in [
        (["1", "shaky"], "3 m@shaky"),
        (["toolless", "toolless2"], "3 m@toolless2"),
        (["shaky", "toolless"], "3 m@shaky"),
        (["toolless", "babbles"], "3 m@toolless"),
    ] {
        assert_eq!(rolling(versions, RolloutStrategy::default()).settle(), expected);
    }
}

#[test]
fn a_version_that_has_failed_before_is_checked_anew_in_its_next_rollout() {
    let mut fleet = rolling(["toolless", "2"], RolloutStrategy::default());
    assert_eq!(fleet.settle(), "3 m@2");

    fleet.deploy("m", settings("toolless", 3, 1));
    let key = ModelKey { id: model("m"), version: "toolless".to_owned() };
    assert_eq!(fleet.state.rejection(&key), None);
}

#[test]
fn a_failed_version_leaves_the_routing_even_if_the_only_old_replica_has_stopped() {
    let mut fleet = Fleet::new(&[1]);
    fleet.deploy("m", settings("1", 1, 1));
    fleet.run(10);

    let rollout = RolloutStrategy { max_unavailable: Some(1), ..RolloutStrategy::default() };
    fleet.deploy("m", DeploymentSpec { rollout, ..settings("babbles", 1, 1) });

    let key = ModelKey { id: model("m"), version: "babbles".to_owned() };
    let is_rejected = (0..200).any(|_| {
        fleet.tick();
        fleet.state.rejection(&key).is_some()
    });
    assert!(is_rejected, "{:#?}", fleet.events());

    let table = RoutingTable::build(&fleet.state, &just_received(fleet.reports()), |_, _| 0);
    assert_eq!(table.candidates().count(), 0);
    assert_eq!(fleet.settle(), "1 m@1");
}

#[test]
fn nothing_blocks_while_the_old_replicas_are_silent() {
    let mut fleet = Fleet::new(&[1, 1]);
    fleet.deploy("m", DeploymentSpec { rollout: STRICT, ..settings("1", 1, 1) });
    fleet.run(10);
    fleet.silent.insert(NodeId(1));
    fleet.deploy("m", DeploymentSpec { rollout: STRICT, ..settings("toolless", 1, 1) });
    fleet.run(20);
    assert_eq!(fleet.deployment().rollback_reason, None);
    assert!(fleet.shares(&model("m")).iter().any(|(key, share)| key.version == "toolless" && *share > 0.0));
}

/// The versions break up to a tenth of their calls alike, and the times of their answers differ by a factor of four.
#[test]
fn no_rollout_of_a_healthy_version_is_rolled_back() {
    for seed in 1..=200 {
        let mut fleet = Fleet::new(&[4]);
        fleet.noise = seed;
        fleet.broken_permille = [2, 10, 30, 100][seed as usize % 4];
        fleet.deploy("m", settings("1", 3, 1));
        fleet.load("m", [2, 6, 12][seed as usize % 3]);
        fleet.run([4, 60][seed as usize / 4 % 2]);
        let strict = RolloutStrategy { max_slowdown_percent: Some(5), ..STRICT };

        // A pause gives chance many more rounds.
        for canary_percent in [Some(30), None] {
            let rollout = RolloutStrategy { canary_percent, ..strict };
            fleet.deploy("m", DeploymentSpec { rollout, ..settings("2", 3, 1) });
            fleet.run(100);
        }

        while fleet.deployment().rollout.is_some() {
            fleet.run(10);
        }

        let deployment = fleet.deployment();
        assert_eq!((deployment.version.as_str(), deployment.findings.regression), ("2", None), "seed {seed}");
    }
}
