//! Tests of how rollouts judge what agents get: quick checks, tool calls and speed.

use helixflow_model::{DeploymentSpec, NodeId, RolloutStrategy};
use helixflow_policy::state::{CHECK_ATTEMPTS, CommandOutcome};

use crate::deploy::settings;
use crate::serving_fleet::Fleet;
use crate::support::{apply, model};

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

const REGRESSIONS: [(&str, &str); 4] = [
    ("toolless", "failed the tool call check 3 times, which the version before it passed: it wrote text"),
    ("babbles", "failed the chat check 3 times"),
    ("garbles", "broke the tool calls of"),
    ("slow", "beyond the max_slowdown_percent of 20"),
];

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
fn a_canary_gets_no_request_before_it_has_passed_and_an_election_loses_no_attempt() {
    let mut fleet = rolling(["1", "toolless"], RolloutStrategy { canary_percent: Some(50), ..STRICT });
    for _ in 0..40 {
        fleet.elect();
        fleet.tick();
        assert!(fleet.engines.values().all(|engine| engine.key.version == "1" || engine.requests.is_empty()));
    }

    assert!(fleet.deployment().rollback_reason.is_some());
}

#[test]
fn only_three_failures_in_a_row_of_a_check_that_the_old_version_passed_block() {
    for (versions, expected) in [
        (["1", "shaky"], "3 m@shaky"),
        (["toolless", "toolless2"], "3 m@toolless2"),
        (["shaky", "toolless"], "3 m@shaky"),
        (["toolless", "babbles"], "3 m@toolless"),
    ] {
        assert_eq!(rolling(versions, STRICT).settle(), expected);
    }
}

#[test]
fn a_second_attempt_at_a_version_is_checked_anew_and_a_repeated_result_counts_once() {
    let mut fleet = rolling(["1", "toolless"], RolloutStrategy::default());
    for version in ["1", "toolless"] {
        fleet.settle();
        fleet.deploy("m", DeploymentSpec { rollout: STRICT, ..settings(version, 3, 1) });
    }

    assert_eq!(fleet.state.due_checks().filter(|due| due.attempt == 0).count(), 2);

    let mut fleet = rolling(["1", "2"], STRICT);
    for attempt in 0..CHECK_ATTEMPTS {
        let due = fleet.state.due_checks().next().unwrap();
        assert_eq!(due.attempt, attempt);
        let command = due.outcome(Some("é".repeat(5000)));
        assert_eq!(apply(&mut fleet.state, command.clone()), CommandOutcome::Applied);
        assert!(matches!(apply(&mut fleet.state, command), CommandOutcome::Refused { .. }));
    }
}

#[test]
fn the_only_old_replica_is_checked_before_it_stops_and_then_a_failure_only_warns() {
    let mut fleet = Fleet::new(&[1]);
    fleet.deploy("m", settings("1", 1, 1));
    fleet.run(10);

    let rollout = RolloutStrategy { max_unavailable: Some(1), ..STRICT };
    fleet.deploy("m", DeploymentSpec { rollout, ..settings("toolless", 1, 1) });
    assert_eq!(fleet.settle(), "1 m@toolless");
    assert!(fleet.deployment().findings.regression.is_some_and(|text| text.contains("tool call check")));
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
