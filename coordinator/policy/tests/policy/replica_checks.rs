//! The leader's checks of each replica, in a simulated fleet under load and with the default interval.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{DecodeSample, Fence, Generation, ReplicaId};
use helixflow_policy::check::check;
use helixflow_policy::replica_checks::{CheckAttempt, CheckMonitor, CheckOutcome, DEFAULT_CHECK_INTERVAL_S};
use helixflow_policy::routing::{Candidate, PriorityTier, RoutingTable, TimedReport};
use helixflow_policy::state::{Command, CommandOutcome, QuickCheck, Remedy, RestartObstacle, Symptom};
use proptest::prelude::*;

use crate::deploy::settings;
use crate::gpu_fleet::{rank_server, register};
use crate::serving_fleet::{Fleet, draw};
use crate::support::{apply, round_trip};

const INTERVAL: Duration = Duration::from_secs(DEFAULT_CHECK_INTERVAL_S as u64);

/// A simulated fault that makes a replica fail its checks.
#[derive(Clone, Debug, PartialEq)]
enum Fault {
    /// A damaged cache, which clearing repairs.
    Cache,
    /// A damaged engine in this generation, which a restart repairs.
    Engine(Generation),
    /// A damaged GPU, which no restart repairs.
    Gpu,
    /// A damaged engine in this generation that writes random text.
    RandomText(Generation),
    /// A model that answers this share of the tool call checks with fluent text, in thousandths.
    MissesCalls(u64),
    /// The outcomes of the next attempts at each check, after which they pass.
    Script(BTreeMap<QuickCheck, Vec<CheckOutcome>>),
}

const FAILED: CheckOutcome = CheckOutcome::Failed(Symptom::Repetition, String::new());
const MISSED: CheckOutcome = CheckOutcome::Failed(Symptom::WrongAnswer, String::new());

struct CheckedFleet {
    fleet: Fleet,
    monitor: CheckMonitor,
    faults: BTreeMap<u64, Fault>,
    /// The batch size and the milliseconds for a token that replicas report.
    paces: BTreeMap<u64, (u32, u64)>,
    knows_tools: bool,
    /// The state of the random numbers of answers.
    noise: u64,
    attempts: Vec<CheckAttempt>,
}

impl CheckedFleet {
    /// Returns a fleet without a free GPU, in which `m` is deployed.
    fn deployed(replicas: u32) -> Self {
        Self::deployed_on(Fleet::new(&[replicas]), replicas)
    }

    fn deployed_on(mut fleet: Fleet, replicas: u32) -> Self {
        fleet.rollout_checks = None;
        fleet.deploy("m", settings("1", replicas, 1));
        fleet.load("m", 2 * replicas as usize);

        Self {
            fleet,
            monitor: CheckMonitor::new(INTERVAL),
            faults: BTreeMap::new(),
            paces: BTreeMap::new(),
            knows_tools: true,
            noise: 0,
            attempts: Vec::new(),
        }
    }

    /// Returns a fleet whose version has passed its checks. Each further start takes a minute.
    fn serving(replicas: u32) -> Self {
        let mut checked = Self::deployed(replicas);
        checked.run(15);
        checked.fleet.start_ticks = 120;
        checked
    }

    fn table(&self) -> RoutingTable {
        let mut reports = BTreeMap::new();
        for (node, mut report) in self.fleet.reports() {
            for shard in &mut report.replicas {
                shard.decode =
                    self.paces.get(&shard.fence.replica.0).map(|&(sequences, millis)| DecodeSample {
                        sequences,
                        context_tokens: u64::from(sequences) * 100_000 + self.fleet.now.as_secs(),
                        token_micros: millis * 1000,
                    });
            }
            reports.insert(node, TimedReport { report: Arc::new(report), age: Duration::ZERO });
        }

        RoutingTable::build(&self.fleet.state, &reports, |_, _| 0)
    }

    fn answer(&mut self, attempt: CheckAttempt) -> CheckOutcome {
        let id = attempt.fence.replica.0;
        if attempt.convicted_at.is_some() && self.faults.get(&id) == Some(&Fault::Cache) {
            self.faults.remove(&id);
        }

        match self.faults.get_mut(&id) {
            _ if attempt.check == QuickCheck::ToolCall && !self.knows_tools => FAILED,
            Some(Fault::Script(outcomes)) => {
                outcomes.get_mut(&attempt.check).and_then(Vec::pop).unwrap_or(CheckOutcome::Passed)
            }
            Some(Fault::MissesCalls(permille)) => {
                let misses = attempt.check == QuickCheck::ToolCall && draw(&mut self.noise) < *permille;
                if misses { MISSED } else { CheckOutcome::Passed }
            }
            Some(Fault::RandomText(generation)) if *generation == attempt.fence.generation => MISSED,
            Some(Fault::Engine(generation) | Fault::RandomText(generation))
                if *generation != attempt.fence.generation =>
            {
                CheckOutcome::Passed
            }
            Some(_) => FAILED,
            None => CheckOutcome::Passed,
        }
    }

    fn tick(&mut self) {
        self.fleet.tick();

        let table = self.table();
        self.monitor.observe(
            &self.fleet.state,
            table.checkable().filter_map(Candidate::shard),
            self.fleet.now,
        );
        self.run_checks();
    }

    fn run_checks(&mut self) {
        let now = self.fleet.now;

        for attempt in self.monitor.start_due(&self.fleet.state, 32, now) {
            let outcome = self.answer(attempt);
            self.monitor.record(attempt, outcome, now);
            self.attempts.push(attempt);
        }

        for (fence, verdict) in self.monitor.verdicts(&self.fleet.state, now) {
            let outcome = apply(&mut self.fleet.state, Command::RecordVerdict { fence, verdict });
            assert!(matches!(outcome, CommandOutcome::Applied | CommandOutcome::Unchanged), "{outcome:?}");
            assert_eq!(check(&self.fleet.state), []);
        }
    }

    fn run(&mut self, seconds: u32) {
        (0..seconds * 2).for_each(|_| self.tick());
    }

    fn break_engine(&mut self, id: u64) {
        let generation = self.fleet.state.replicas()[&ReplicaId(id)].generation;
        self.faults.insert(id, Fault::Engine(generation));
    }

    /// Returns the replicas that get new conversations.
    fn routed(&self) -> Vec<u64> {
        let table = self.table();
        let open = table.candidates().filter(|candidate| candidate.tier == PriorityTier::Open);
        open.map(|candidate| candidate.fence.replica.0).collect()
    }

    fn restarts(&self) -> Vec<u64> {
        self.fleet.state.replicas().values().map(|replica| replica.generation.0 - 1).collect()
    }

    fn remedy(&self, id: u64) -> Option<Remedy> {
        self.fleet.state.conviction(ReplicaId(id)).map(|conviction| conviction.remedy)
    }

    fn warnings(&self) -> Vec<&str> {
        let events = self.fleet.state.events().values();
        events.filter(|event| event.is_warning).map(|event| event.message.as_str()).collect()
    }
}

#[test]
fn a_broken_replica_leaves_the_routing_and_serves_again_after_one_restart() {
    let mut checked = CheckedFleet::serving(3);
    checked.break_engine(2);

    checked.run(23);
    assert_eq!(checked.routed(), [1, 3]);
    assert_eq!(round_trip(&checked.fleet.state), checked.fleet.state);

    checked.run(120);
    assert_eq!(checked.routed(), [1, 2, 3]);
    assert_eq!(checked.restarts(), [0, 1, 0]);
    assert_eq!(checked.remedy(2), None);
    assert!(checked.warnings()[1].ends_with("(evidence: failed checks)"), "{:?}", checked.warnings());
}

#[test]
fn suspicious_answers_bring_the_next_check_forward() {
    let mut checked = CheckedFleet::serving(2);
    checked.monitor = CheckMonitor::new(INTERVAL);
    checked.run(1);

    checked.break_engine(1);
    checked.fleet.engines.values_mut().for_each(|engine| engine.counts.repetitive += 1);
    checked.run(7);
    assert_eq!(checked.routed(), [2]);
}

#[test]
fn a_fault_of_the_cache_costs_no_restart() {
    let mut checked = CheckedFleet::serving(3);
    checked.faults.insert(1, Fault::Cache);
    checked.run(120);

    assert_eq!(checked.warnings().len(), 1, "{:?}", checked.warnings());
    assert_eq!(checked.restarts(), [0, 0, 0]);
    assert_eq!(checked.routed(), [1, 2, 3]);
}

#[test]
fn a_fault_that_passes_within_seconds_costs_no_restart() {
    let mut checked = CheckedFleet::serving(1);
    checked.faults.insert(1, Fault::Gpu);
    while checked.remedy(1).is_none() {
        checked.tick();
    }

    checked.run(15);
    checked.faults.clear();
    checked.run(120);
    assert_eq!((checked.restarts(), checked.routed()), (vec![0], vec![1]));
}

#[test]
fn the_only_replica_is_restarted_once_and_then_stays_in_the_routing() {
    let mut checked = CheckedFleet::serving(1);
    checked.faults.insert(1, Fault::Gpu);
    checked.run(600);

    assert_eq!(checked.restarts(), [1]);
    assert_eq!(checked.routed(), [1]);
    assert_eq!(checked.remedy(1), Some(Remedy::Report(RestartObstacle::RestartFailed)));
}

#[test]
fn a_replica_that_a_restart_has_not_repaired_gets_no_request_beside_a_sound_one() {
    let mut checked = CheckedFleet::serving(3);
    checked.faults.insert(2, Fault::Gpu);
    checked.run(23);

    for _ in 0..1200 {
        checked.tick();
        assert_eq!(checked.routed(), [1, 3]);
    }
    assert_eq!(checked.remedy(2), Some(Remedy::Report(RestartObstacle::RestartFailed)));
}

#[test]
fn replicas_that_fail_alike_leave_the_routing_but_are_not_restarted() {
    let mut checked = CheckedFleet::serving(3);
    checked.break_engine(1);
    checked.break_engine(2);

    checked.run(300);
    assert_eq!((checked.restarts(), checked.routed()), (vec![0, 0, 0], vec![3]));
    assert_eq!(
        [checked.remedy(1), checked.remedy(2)],
        [Some(Remedy::Report(RestartObstacle::SeveralFail)); 2]
    );

    checked.faults.remove(&1);
    checked.run(300);
    assert_eq!((checked.restarts(), checked.remedy(2)), (vec![0, 1, 0], None));
}

#[test]
fn an_idle_sibling_is_checked_before_a_restart() {
    let mut checked = CheckedFleet::serving(2);
    checked.fleet.load("m", 0);
    checked.run(60);

    checked.faults.extend([(1, Fault::Gpu), (2, Fault::Gpu)]);
    checked.fleet.engines.values_mut().next().unwrap().counts.failed += 1;
    checked.run(100);
    assert_eq!((checked.restarts(), checked.routed()), (vec![0, 0], vec![1, 2]));
}

#[test]
fn a_replica_is_restarted_at_most_twice_a_day() {
    let mut checked = CheckedFleet::serving(2);
    for _ in 0..4 {
        checked.break_engine(1);
        checked.run(150);
    }

    assert_eq!(checked.restarts(), [2, 0]);
    assert_eq!(checked.remedy(1), Some(Remedy::Report(RestartObstacle::TooManyRestarts)));
}

#[test]
fn a_check_that_the_version_has_never_passed_is_tried_once_and_convicts_nobody() {
    let mut checked = CheckedFleet { knows_tools: false, ..CheckedFleet::deployed(2) };
    checked.run(600);

    let tool_calls = checked.attempts.iter().filter(|attempt| attempt.check == QuickCheck::ToolCall);
    assert_eq!(tool_calls.count(), 2);
    assert_eq!(checked.warnings(), [""; 0]);
}

#[test]
fn a_failure_is_confirmed_with_other_questions() {
    let mut checked = CheckedFleet::serving(2);
    checked.break_engine(1);
    checked.attempts.clear();
    while checked.remedy(1).is_none() {
        checked.tick();
    }

    let is_own = |attempt: &&CheckAttempt| attempt.fence.replica.0 == 1 && attempt.check == QuickCheck::Chat;
    let questions: Vec<u8> = checked.attempts.iter().filter(is_own).map(|attempt| attempt.question).collect();
    assert_eq!(questions, [0, 1, 2]);
}

#[test]
fn a_sound_model_that_often_misses_the_tool_call_keeps_its_engine_and_its_caches_for_a_month() {
    const MONTH: Duration = Duration::from_hours(30 * 24);

    for (permille, replicas) in [(100, 1), (200, 2), (500, 2)] {
        let mut checked = CheckedFleet::serving(replicas);
        checked.faults.extend([1, 2].map(|id| (id, Fault::MissesCalls(permille))));

        // The fleet stays as it is, so only the checks run. Each interval brings the next attempt at both.
        while checked.fleet.now < MONTH {
            checked.fleet.now += INTERVAL;
            checked.run_checks();
            assert_eq!([checked.remedy(1), checked.remedy(2)], [None; 2], "with {permille} misses in 1,000");
        }

        assert!(checked.attempts.len() > 200_000, "{}", checked.attempts.len());
        assert_eq!(checked.warnings(), [""; 0]);

        let events = checked.fleet.events();
        assert_eq!(events.iter().filter(|event| event.contains("tool call check only sometimes")).count(), 1);
    }
}

#[test]
fn random_text_is_found_also_after_both_checks_have_wavered() {
    let mut checked = CheckedFleet::serving(2);
    checked.faults.insert(1, Fault::Script(QuickCheck::ALL.map(|check| (check, vec![MISSED])).into()));
    checked.run(30);

    let version = checked.fleet.state.replicas()[&ReplicaId(1)].model.clone();
    assert!(QuickCheck::ALL.iter().all(|check| checked.fleet.state.is_unreliable(&version, *check)));

    checked.faults.insert(1, Fault::RandomText(Generation(1)));
    checked.run(180);
    assert_eq!((checked.restarts(), checked.routed()), (vec![1, 0], vec![1, 2]));
}

#[test]
fn a_replica_that_misses_every_tool_call_is_restarted_unless_it_is_the_last() {
    let mut only = CheckedFleet::serving(1);
    only.faults.insert(1, Fault::MissesCalls(1000));
    for _ in 0..600 {
        only.tick();
        assert_eq!(only.routed(), [1]);
    }
    assert_eq!(only.remedy(1), Some(Remedy::Report(RestartObstacle::LastReplica)));

    let mut two = CheckedFleet::serving(2);
    two.faults.insert(1, Fault::MissesCalls(1000));
    two.run(300);
    assert_eq!((two.restarts(), two.routed()), (vec![1, 0], vec![2]));
}

#[test]
fn a_replica_that_starts_wrong_is_convicted_by_the_checks_that_another_has_passed() {
    let mut checked = CheckedFleet::deployed(3);
    checked.faults.insert(3, Fault::Engine(Generation(1)));
    checked.fleet.load("m", 0);

    checked.run(60);
    assert_eq!(checked.restarts(), [0, 0, 1]);
}

#[test]
fn turning_the_checks_off_returns_a_convicted_replica() {
    let mut checked = CheckedFleet::serving(2);
    checked.break_engine(1);
    checked.run(23);

    checked.monitor = CheckMonitor::new(Duration::ZERO);
    checked.run(60);
    assert_eq!((checked.restarts(), checked.routed()), (vec![0, 0], vec![1, 2]));
}

#[test]
fn a_rollout_does_not_rely_on_a_convicted_replica() {
    let mut checked = CheckedFleet::serving(4);
    checked.break_engine(1);
    while checked.remedy(1).is_none() {
        checked.tick();
    }

    checked.fleet.deploy("m", settings("2", 4, 1));
    for _ in 0..1000 {
        checked.tick();
        assert!(checked.table().candidates().count() >= 3, "{:#?}", checked.fleet.events());
    }
    assert_eq!(checked.fleet.versions(), "4 m@2");
}

#[test]
fn a_far_slower_replica_loses_its_conversations_until_it_keeps_pace() {
    let mut checked = CheckedFleet::serving(3);
    checked.paces.extend([(1, (8, 20)), (2, (8, 200)), (3, (7, 22))]);
    checked.run(25);

    let fence = Fence { replica: ReplicaId(2), generation: Generation(1) };
    assert_eq!(checked.fleet.state.slowdown(fence), Some(9));
    assert_eq!(checked.table().candidates().count(), 3, "it stays in reserve");

    checked.run(600);
    assert_eq!(checked.routed(), [1, 3]);

    checked.paces.insert(2, (1, 15));
    checked.run(60);
    assert_eq!((checked.restarts(), checked.routed()), (vec![0, 0, 0], vec![1, 2, 3]));
}

#[test]
fn a_replica_on_another_kind_of_gpu_is_not_compared() {
    let mut fleet = Fleet::new(&[1, 1]);
    let mut slower = rank_server(1);
    slower.gpus[0].name = "L40S".to_owned();
    register(&mut fleet.state, 2, slower);

    let mut checked = CheckedFleet::deployed_on(fleet, 2);
    checked.run(15);
    checked.paces.extend([(1, (8, 20)), (2, (8, 200))]);
    checked.run(120);

    assert_eq!(checked.routed().len(), 2);
    assert_eq!(checked.warnings(), [""; 0]);
}

#[test]
fn neither_a_larger_batch_nor_a_slowdown_of_all_makes_a_replica_slow() {
    let mut checked = CheckedFleet::serving(3);
    checked.paces.extend([(1, (2, 20)), (2, (60, 200)), (3, (3, 22))]);
    checked.run(120);

    checked.paces.values_mut().for_each(|(_, millis)| *millis *= 10);
    checked.run(120);
    assert_eq!(checked.warnings(), [""; 0]);
}

/// Returns outcomes among which no three failures follow each other, whatever lies between them that says nothing.
fn harmless_outcomes() -> impl Strategy<Value = Vec<CheckOutcome>> {
    let run = (0..3_usize, 0..3_usize).prop_map(|(failures, inconclusive)| {
        [vec![CheckOutcome::Passed], vec![CheckOutcome::Inconclusive; inconclusive], vec![FAILED; failures]]
            .concat()
    });
    prop::collection::vec(run, 0..12).prop_map(|runs| runs.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn fewer_than_three_failures_in_a_row_convict_nobody(chats in harmless_outcomes(), calls in harmless_outcomes()) {
        let mut checked = CheckedFleet::serving(2);
        checked.faults.insert(1, Fault::Script([(QuickCheck::Chat, chats), (QuickCheck::ToolCall, calls)].into()));

        for _ in 0..600 {
            checked.fleet.engines.values_mut().for_each(|engine| engine.counts.repetitive += 1);
            checked.tick();
        }
        prop_assert_eq!(checked.warnings(), [""; 0]);
    }

    #[test]
    fn only_a_broken_replica_restarts_and_only_once_whenever_the_leader_changes(
        replicas in 1_u32..6,
        faults in prop::collection::btree_map(1_u64..6, prop::sample::select(vec![Fault::Cache, Fault::Engine(Generation(1)), Fault::Gpu]), 1..4),
        elections in prop::collection::btree_set(0..300, 0..6),
    ) {
        let mut checked = CheckedFleet::serving(replicas);
        checked.faults.clone_from(&faults);

        for tick in 0..900 {
            if elections.contains(&tick) {
                checked.fleet.elect();
                checked.monitor = CheckMonitor::new(INTERVAL);
            }
            checked.tick();
        }

        let may_restart: BTreeSet<u64> = faults.iter().filter(|(_, fault)| **fault != Fault::Cache).map(|(id, _)| *id).collect();
        for (id, restarts) in (1..).zip(checked.restarts()) {
            prop_assert!(restarts <= u64::from(may_restart.contains(&id)), "replica {}: {:#?}", id, checked.warnings());

            let is_broken = faults.get(&id) == Some(&Fault::Gpu) || (may_restart.contains(&id) && restarts == 0);
            prop_assert_eq!(checked.remedy(id).is_some(), is_broken, "replica {}: {:#?}", id, checked.warnings());
        }

        let all: Vec<u64> = (1..=u64::from(replicas)).collect();
        let sound: Vec<u64> = all.iter().copied().filter(|id| checked.remedy(*id).is_none()).collect();
        prop_assert_eq!(checked.routed(), if sound.is_empty() { all } else { sound });
    }
}
