//! Each invariant and each bound detects an error injected into the recording of a correct run.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_linearizability::{Operation, RegisterAction};
use helixflow_model::{Fence, Generation, Region, ReplicaId};
use helixflow_proto::v1::StatusResponse;
use strum::VariantArray;

use super::checks::INVARIANTS;
use super::recording::{FaultRecord, NodeSample, PlacedShard, Recording, Sample};
use super::*;
use crate::load::{CompleteAnswer, RequestOutcome, RequestRecord, StreamRecord};

const FENCE: Fence = Fence { replica: ReplicaId(1), generation: Generation(1) };
const LOST: RequestOutcome =
    RequestOutcome::ConnectionLost { endpoint: String::new(), response_started: true };

const fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn sample(second: u64) -> Sample {
    let node = NodeSample {
        region: "a".to_owned(),
        reported: Some(at(second)),
        running: [FENCE].into(),
        ready: [FENCE].into(),
        is_busy: true,
        clock_mhz: Some(1980),
        celsius: Some(30.0 + (second % 2) as f64),
        ..NodeSample::default()
    };

    Sample {
        at: at(second),
        steady_since: Some(at(second)),
        applied: second,
        nodes: [(1, node)].into(),
        shards: vec![PlacedShard { fence: FENCE, node: 1, memory: 1 << 20, regions: Vec::new() }],
        ..Sample::default()
    }
}

/// A hundred seconds with a sample, a request, a write and a read in each, and a fault in the third.
fn sound() -> Recording {
    let answer = CompleteAnswer { tokens: vec![1, 2], text: "ab".to_owned() };
    let request = |second| RequestRecord {
        client: 0,
        prompt: 0,
        start: at(second),
        end: at(second + 1),
        longest_gap: Duration::ZERO,
        stream: StreamRecord {
            fence: Some(FENCE),
            began_unix_ms: Some(at(second).as_millis() as i64),
            token_times: vec![Duration::ZERO],
            ..Default::default()
        },
        outcome: RequestOutcome::Answered(answer.clone()),
    };

    let operation = |half: u64| {
        let value = (half / 2).to_string();
        let invoked = half * 500_000;
        let action = if half.is_multiple_of(2) {
            RegisterAction::Write(value)
        } else {
            RegisterAction::Read(Some(value))
        };
        Operation { key: "k", action, invoked, returned: Some(invoked + 1) }
    };

    Recording {
        references: vec![answer.clone()],
        requests: (0..100).map(request).collect(),
        operations: (0..200).map(operation).collect(),
        samples: (0..100).map(sample).collect(),
        faults: vec![FaultRecord { description: String::new(), during: at(2)..at(3) }],
        ..Recording::default()
    }
}

fn node(recording: &mut Recording, second: usize) -> &mut NodeSample {
    recording.samples[second].nodes.get_mut(&1).unwrap()
}

fn failures(experiment: &Experiment, plant: impl FnOnce(&mut Recording)) -> Vec<String> {
    let mut recording = sound();
    plant(&mut recording);
    RunResult::of(experiment, 1, &recording).failures.into_keys().collect()
}

fn remove_replica(recording: &mut Recording) {
    recording.samples[5..].iter_mut().for_each(|sample| sample.shards.clear());
}

/// Lets a request fail during the fault, after one token.
fn break_off(recording: &mut Recording, token: u32, text: &str) {
    recording.requests[2].outcome = LOST;
    recording.requests[2].stream.partial = CompleteAnswer { tokens: vec![token], text: text.to_owned() };
}

type Plant = fn(&mut Recording);

#[test]
fn each_invariant_finds_its_mistakes_and_no_others() {
    let mut experiment = Experiment::default();
    experiment.cluster.memory_mib = Some(1);
    experiment.load.regions = vec![Region::new("a").unwrap()];

    let planted: [(&str, Plant); 18] = [
        ("exact streams", |run| run.references[0].tokens[1] = 3),
        ("exact streams", |run| break_off(run, 2, "a")),
        ("exact streams", |run| break_off(run, 1, "b")),
        ("availability", |run| run.requests[2].outcome = RequestOutcome::Hung),
        ("availability", |run| {
            run.requests[2].outcome = LOST;
            run.requests[2].end = at(62);
        }),
        ("availability", |run| run.requests[9].outcome = LOST),
        ("linearizable writes", |run| run.operations[9].action = RegisterAction::Read(Some("3".to_owned()))),
        ("fencing", |run| {
            remove_replica(run);
            node(run, 6).running.clear();
        }),
        ("fencing", |run| {
            remove_replica(run);
            run.requests.truncate(5);
        }),
        ("fencing", |run| {
            remove_replica(run);
            (5..100).for_each(|second| node(run, second).reported = Some(at(4)));
        }),
        ("fencing", |run| {
            remove_replica(run);
            (6..100).for_each(|second| node(run, second).running.clear());
            run.requests.truncate(5);
            run.served.push((at(7), FENCE));
        }),
        ("residency", |run| {
            (0..100).for_each(|second| node(run, second).region = "b".to_owned());
            run.requests.clear();
            run.served.push((at(7), FENCE));
        }),
        ("residency", |run| run.samples[5].shards[0].regions.push("b".to_owned())),
        ("residency", |run| (0..100).for_each(|second| node(run, second).region = "b".to_owned())),
        ("memory", |run| run.samples[5].shards.extend_from_within(..)),
        ("valid state", |run| run.samples[5].violations.push("a layer is missing".to_owned())),
        ("recovery", |run| run.samples[..40].iter_mut().for_each(|sample| sample.steady_since = None)),
        ("recovery", |run| run.operations.truncate(6)),
    ];
    assert!(INVARIANTS.iter().all(|invariant| planted.iter().any(|(name, _)| *name == invariant.name)));

    for (name, plant) in planted {
        assert_eq!(failures(&experiment, plant), [name]);
    }

    let harmless: [Plant; 6] = [
        |_| {},
        // A failure during a fault, or soon after it, is a matter of bounds.
        |run| break_off(run, 1, "a"),
        |run| {
            run.requests[2].outcome = LOST;
            run.requests[2].end = at(15);
        },
        // A node that is cut off does not know of a removal, even if its reports arrive.
        |run| {
            remove_replica(run);
            run.faults.push(FaultRecord { description: String::new(), during: at(30)..at(80) });
        },
        // Coordinators that lag behind do not know the replica yet.
        |run| {
            run.samples[5..].iter_mut().for_each(|old| {
                old.applied = 0;
                old.shards = Vec::new();
            });
        },
        // The last report of a node that is gone for good stays.
        |run| {
            remove_replica(run);
            (5..100).for_each(|second| node(run, second).reported = Some(at(4)));
            run.requests.truncate(5);
        },
    ];

    for (index, plant) in harmless.into_iter().enumerate() {
        assert_eq!(failures(&experiment, plant), [""; 0], "{index}");
    }
}

#[test]
fn oversold_memory_that_any_coordinator_finds_fails_an_experiment_that_sets_no_memory() {
    let finder =
        StatusResponse { violations: vec!["4 B are committed of 3 B".to_owned()], ..Default::default() };
    let latest = StatusResponse { applied_index: 5, ..Default::default() };
    let seen = Sample::of(&[Some(finder), Some(latest), None], at(5)..at(5), SteadyState::default()).unwrap();
    assert_eq!(failures(&Experiment::default(), |run| run.samples[5] = seen), ["valid state"]);
}

/// Changes a run so that a measure exceeds every shipped maximum, or for the amounts of service and the clock so that it is another one.
fn plant(measure: Measure, run: &mut Recording) {
    match measure {
        Measure::AnsweredRequests | Measure::FailedRequests => run.requests[2].outcome = LOST,
        Measure::ContinuedStreams => run.requests[2].stream.was_continued = true,
        Measure::TokensPerSecond => run.requests[99].end = at(200),
        Measure::LongestPauseMs => run.requests[2].longest_gap = at(60),
        Measure::AcknowledgedWrites => run.operations[4].returned = None,
        Measure::FailedWrites => run.failed_writes = 1,
        Measure::LongestWriteMs => run.operations[4].returned = Some(9_000_000),
        Measure::RecoveryS => run.samples[4].steady_since = None,
        Measure::Elections => run.samples[5].term = 1,
        Measure::Restarts => run.restarts = 9,
        Measure::LostNodes => run.samples[5]
            .nodes
            .extend([2, 3].map(|id| (id, NodeSample { is_lost: true, ..NodeSample::default() }))),
        Measure::FailedRegions => run.samples[5].failed_regions = ["a", "b"].map(str::to_owned).into(),
        Measure::PlacedReplicas => {
            (5..7).for_each(|second| run.samples[second].shards[0].fence.replica = ReplicaId(second as u64));
        }
        Measure::MovedReplicas => run.samples[5].shards[0].fence.generation.0 += 1,
        Measure::RestrictedNodes => node(run, 5).is_restricted = true,
        Measure::PeakCelsius => node(run, 5).celsius = Some(110.0),
        Measure::SlowestClockMhz => node(run, 2).clock_mhz = Some(1800),
        Measure::FlatTemperatureS => (5..15).for_each(|second| node(run, second).celsius = Some(40.0)),
        Measure::OldestReportS => node(run, 15).reported = Some(at(5)),
        Measure::ClockSpreadS => run.requests[2].stream.began_unix_ms = Some(302_000),
        Measure::PressureCpuS => run.pressure_cpu = at(5),
        Measure::OverBudgetS => run.samples[5..20].iter_mut().for_each(|sample| sample.is_over_budget = true),
        Measure::FloodRefusals => run.flood_refusals = 1,
        Measure::CalmFirstTokenMs => run.requests[1].stream.token_times = vec![at(1)],
        Measure::FirstTokenMs => run.requests[2].stream.token_times = vec![at(60)],
        Measure::BatchStepMs => run.requests[2].stream.token_times.push(at(1)),
    }
}

#[test]
fn each_measure_notices_what_it_counts() {
    for measure in Measure::VARIANTS.iter().copied() {
        let value = Some(measure.of(&sound()));
        let experiment = Experiment {
            bounds: [(measure, Bound { min: value, max: value })].into(),
            ..Experiment::default()
        };
        assert!(failures(&experiment, |_| {}).is_empty());
        assert_eq!(failures(&experiment, |run| plant(measure, run)), [measure.to_string()]);
    }
}

#[test]
fn every_bound_of_every_shipped_experiment_can_fail() {
    for experiment in shipped().unwrap() {
        // A minimum tells that the fault has had an effect, so a run without one misses it.
        let without_effect = failures(&experiment, |_| {});
        assert!(!without_effect.is_empty(), "{} passes without any effect of its faults", experiment.name);

        for (measure, bound) in &experiment.bounds {
            let name = measure.to_string();
            let with_mistake = failures(&experiment, |run| plant(*measure, run));
            assert_eq!(without_effect.contains(&name), bound.min.is_some(), "{}: {name}", experiment.name);
            assert_eq!(with_mistake.contains(&name), bound.max.is_some(), "{}: {name}", experiment.name);
        }
    }
}

#[test]
fn every_file_is_shipped_with_a_baseline_and_the_manual_has_its_words() {
    let files = RealDisk.list(concat!(env!("CARGO_MANIFEST_DIR"), "/experiments").as_ref()).unwrap();
    let files: BTreeSet<String> =
        files.iter().map(|file| Experiment::read(&RealDisk, file).unwrap().name).collect();
    let experiments = shipped().unwrap();
    assert_eq!(files, experiments.iter().map(|experiment| experiment.name.clone()).collect());
    assert_eq!(files, shipped_baseline().unwrap().into_keys().collect());

    let kinds = experiments
        .iter()
        .flat_map(|experiment| &experiment.faults)
        .map(|fault| <&str>::from(fault.kind).to_owned());
    for word in kinds.chain(Measure::VARIANTS.iter().map(ToString::to_string)) {
        assert!(include_str!("../../../docs/develop/chaos.md").contains(&format!("`{word}`")), "{word}");
    }
}

#[test]
fn only_enough_runs_that_are_clearly_worse_than_the_baseline_fail() {
    let result = |values: &[f64]| {
        let run = |value: &f64| RunResult {
            measures: [(Measure::RecoveryS, *value)].into(),
            ..RunResult::default()
        };

        let baseline = [(Measure::RecoveryS, vec![2.0, 2.1, 2.2, 2.3, 2.4])].into();
        ExperimentResult {
            runs: values.iter().map(run).collect(),
            baseline,
            ..ExperimentResult::new(&Experiment::default())
        }
    };
    assert_eq!(result(&[4.0; 5]).verdict(), "FAILED");

    for values in [&[4.0; 3][..], &[2.6; 5], &[1.0; 5], &[2.0, 4.0, 4.0, 4.0, 4.0]] {
        assert_eq!(result(values).verdict(), "passed", "{values:?}");
    }

    // By the binomial distribution, the interval of the median of 101 values reaches ten of them to each side.
    assert_eq!(
        result(&Vec::from_iter((0..=100).map(f64::from))).summary(Measure::RecoveryS),
        "50 (40 to 60)"
    );
}

#[test]
fn a_partition_in_one_direction_holds_back_only_what_its_targets_receive_from_others() {
    let member =
        |id: &str| Member { id: id.to_owned(), region: String::new(), grpc: id.to_owned(), raft: None };
    let members = ["a", "b", "c"].map(member);
    let kind = FaultKind::Partition { direction: Direction::In };
    let active = [ActiveFault { kind, targets: ["a", "b"].map(str::to_owned).into() }];
    let cuts = |from: usize, to: &str| {
        injected(&members[from], &members, &active).links.get(to).map(|links| links.map(|link| link.is_cut))
    };
    assert_eq!([cuts(0, "b"), cuts(0, "c"), cuts(2, "a")], [None, Some([false, true]), Some([true, false])]);
}

#[test]
fn targets_must_fit_the_cluster_and_no_restart_may_end_another_fault() {
    shipped().unwrap().iter().for_each(|experiment| check_targets(experiment).unwrap());
    let kill = FaultKind::Kill {};
    let pause = FaultKind::Pause {};
    let check = |faults: &[(f64, FaultKind, &str)]| {
        let fault = |&(at_s, kind, target): &(f64, FaultKind, &str)| Fault {
            at_s,
            for_s: 2.0,
            kind,
            target: target.to_owned().try_into().unwrap(),
        };
        let experiment = Experiment { faults: faults.iter().map(fault).collect(), ..Experiment::default() };
        check_targets(&experiment).err().map(|error| error.to_string()).unwrap_or_default()
    };

    assert!(check(&[(0.0, kill, "node-9")]).contains("not found"));
    assert!(check(&[(0.0, kill, "region:typo")]).contains("not found"));
    assert!(check(&[(0.0, kill, "followers")]).contains("blast radius"));
    assert!(check(&[(0.0, pause, "node-1"), (1.0, kill, "node-1")]).contains("restart"));
    assert!(check(&[(0.0, kill, "node-1"), (1.0, FaultKind::FailedFan {}, "node-1")]).contains("restart"));
    assert_eq!(check(&[(0.0, pause, "node-1"), (2.0, kill, "node-1")]), "");
    assert_eq!(check(&[(0.0, FaultKind::DiskFull {}, "leader"), (1.0, kill, "coordinator-3")]), "");
}
