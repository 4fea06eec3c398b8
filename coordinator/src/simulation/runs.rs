//! The simulation tests: many seeds, each planted bug, and the same seed twice.
//!
//! Simulations run in child processes, because a process can only have one at a time. A child is this test program
//! again, with its runs in an environment variable.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_raft::simulation::{BUGS, Bug};
use parking_lot::Mutex;

use super::world::{Report, Run, Scenario};

/// The runs of a child process: `SCENARIO BUG SEED...`, with "none" for no bug.
const RUNS: &str = "HELIXFLOW_SIMULATE";
/// The folder for the event logs.
const EVENTS: &str = "HELIXFLOW_SIMULATE_EVENTS";
/// The number of seeds, and the first one.
const SEEDS: &str = "HELIXFLOW_SEEDS";
const FIRST_SEED: &str = "HELIXFLOW_FIRST_SEED";

/// Seeds in `make test`; `make verify-simulation` has 5,000.
const DEFAULT_SEEDS: u64 = 8;
/// Seeds per child process.
const SEEDS_PER_CHILD: u64 = 10;
/// A planted bug must be found within this many seeds.
const BUG_SEEDS: u64 = 400;
/// All scenarios that lose the leader, and the least number of seeds for each.
const LOSSES: [Scenario; 5] = [
    Scenario::LeaderOutboundCut,
    Scenario::LeaderInboundCut,
    Scenario::LeaderPartlyConnected,
    Scenario::LeaderKilled,
    Scenario::LeaderPowerLoss,
];
const LOSS_SEEDS: u64 = 1;
/// In a long run, each of those scenarios gets one seed for this many seeds with random faults.
const SEEDS_PER_LOSS: u64 = 25;

/// Returns the number of coordinators in a run.
fn coordinators(seed: u64, scenario: Scenario) -> u64 {
    if seed.is_multiple_of(3) || scenario == Scenario::LeaderPartlyConnected { 5 } else { 3 }
}

fn scenario(name: &str) -> Scenario {
    let mut all = LOSSES.into_iter().chain([Scenario::Faults]);
    all.find(|scenario| format!("{scenario:?}") == name).expect("a scenario")
}

/// Does nothing unless this is a child process, or `make simulate` names a run.
#[test]
fn the_runs_in_the_environment_are_simulated() {
    let Ok(runs) = std::env::var(RUNS) else { return };
    let mut words = runs.split(' ');
    let scenario = scenario(words.next().unwrap_or_default());
    let bug = words.next().and_then(|name| name.parse::<Bug>().ok());
    for (run, seed) in words.map(|seed| seed.parse::<u64>().expect("a seed")).enumerate() {
        println!("begin {seed}");
        let coordinators = coordinators(seed, scenario);
        let Report { events, simulated, operations, recovered, violation } =
            Run { seed, coordinators, scenario, bug }.run();
        if let Ok(folder) = std::env::var(EVENTS) {
            let path = format!("{folder}/{seed}-{run}");
            RealDisk.write_durably(path.as_ref(), events.as_bytes()).expect("a file of events");
        }

        let simulated = simulated.as_millis();
        let recovered = recovered.as_millis();
        println!("end {seed} {simulated} {operations} {recovered} {}", violation.unwrap_or("ok".to_owned()));
    }
}

/// The result of a run, as the child printed it.
#[derive(Debug, Default)]
struct Outcome {
    simulated_ms: u64,
    operations: u64,
    recovered_ms: u64,
    /// "ok", or the violation.
    verdict: String,
}

impl Outcome {
    fn parse(line: &str) -> Option<(u64, Self)> {
        let mut words = line.strip_prefix("end ")?.splitn(5, ' ');
        let mut number = || words.next()?.parse().ok();
        let seed = number()?;
        let simulated_ms = number()?;
        let operations = number()?;
        let recovered_ms = number()?;
        Some((seed, Self { simulated_ms, operations, recovered_ms, verdict: words.next()?.to_owned() }))
    }
}

/// Runs seeds in one child process. If it dies, that is the verdict on its current seed.
fn run_child(
    scenario: Scenario,
    bug: Option<Bug>,
    seeds: &[u64],
    events: Option<&str>,
) -> BTreeMap<u64, Outcome> {
    let bug = bug.map_or("none".to_owned(), |bug| format!("{bug:?}"));
    let seeds: Vec<String> = seeds.iter().map(u64::to_string).collect();
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command
        .args(["simulation::runs::the_runs_in_the_environment_are_simulated", "--exact", "--nocapture"])
        .env(RUNS, format!("{scenario:?} {bug} {}", seeds.join(" ")))
        .env("RUST_BACKTRACE", "0")
        .stdout(Stdio::piped())
        .stderr(Stdio::null());

    if let Some(folder) = events {
        command.env(EVENTS, folder);
    }

    let mut child = command.spawn().expect("a process");
    let mut outcomes = BTreeMap::new();
    let mut current = None;
    for line in BufReader::new(child.stdout.take().expect("its output")).lines() {
        let line = line.expect("a line");
        if let Some((seed, outcome)) = Outcome::parse(&line) {
            outcomes.insert(seed, outcome);
            current = None;
        } else if let Some(seed) = line.strip_prefix("begin ") {
            current = seed.parse().ok();
        }
    }

    if !child.wait().expect("its end").success()
        && let Some(seed) = current
    {
        let verdict = "the process died: an assertion in openraft failed".to_owned();
        outcomes.insert(seed, Outcome { verdict, ..Outcome::default() });
    }

    outcomes
}

/// Runs seeds in parallel, with one child process per core.
fn run_all(scenario: Scenario, seeds: impl Iterator<Item = u64>) -> BTreeMap<u64, Outcome> {
    let seeds: Vec<u64> = seeds.collect();
    let chunks = Mutex::new(seeds.chunks(SEEDS_PER_CHILD as usize));
    let outcomes = Mutex::new(BTreeMap::new());
    std::thread::scope(|threads| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            threads.spawn(|| {
                while let Some(chunk) = { chunks.lock().next() } {
                    let done = run_child(scenario, None, chunk, None);
                    let mut outcomes = outcomes.lock();
                    outcomes.extend(done);
                    if outcomes.len().is_multiple_of(100) {
                        println!("{} of {} seeds", outcomes.len(), seeds.len());
                    }
                }
            });
        }
    });

    let outcomes = outcomes.into_inner();
    let violated: Vec<String> = outcomes
        .iter()
        .filter(|(_, outcome)| outcome.verdict != "ok")
        .map(|(seed, outcome)| format!("seed {seed}: {}\n  make simulate SEED={seed}", outcome.verdict))
        .collect();
    assert!(violated.is_empty(), "{scenario:?}:\n{}", violated.join("\n"));
    assert_eq!(outcomes.len(), seeds.len(), "some seeds have no result");

    outcomes
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn print_summary(name: &str, outcomes: &BTreeMap<u64, Outcome>, wall: std::time::Duration) {
    let sum = |of: fn(&Outcome) -> u64| outcomes.values().map(of).sum::<u64>();
    let mut recovered: Vec<u64> = outcomes.values().map(|outcome| outcome.recovered_ms).collect();
    recovered.sort_unstable();

    // Written to standard error, because the test harness hides the output of successful tests.
    let printed = writeln!(
        std::io::stderr(),
        "{name}: {} seeds, {:.2} simulated hours, {} operations, no violation, {:.0} s; recovered in {} ms in the \
         median, {} ms at worst",
        outcomes.len(),
        sum(|outcome| outcome.simulated_ms) as f64 / 3_600_000.0,
        sum(|outcome| outcome.operations),
        wall.as_secs_f64(),
        recovered[recovered.len() / 2],
        recovered[recovered.len() - 1],
    );
    printed.expect("standard error");
}

#[test]
fn the_cluster_stays_linearizable_and_recovers_from_every_fault() {
    let began = tokio::time::Instant::now();
    let first = number(FIRST_SEED, 1);
    let outcomes = run_all(Scenario::Faults, first..first + number(SEEDS, DEFAULT_SEEDS));
    print_summary("faults", &outcomes, began.elapsed());
}

#[test]
fn writes_succeed_again_after_any_loss_of_the_leader() {
    for scenario in LOSSES {
        let began = tokio::time::Instant::now();
        let first = number(FIRST_SEED, 1);
        let seeds = number(SEEDS, DEFAULT_SEEDS) / SEEDS_PER_LOSS;
        let outcomes = run_all(scenario, first..first + seeds.max(LOSS_SEEDS));
        print_summary(&format!("{scenario:?}"), &outcomes, began.elapsed());
    }
}

#[test]
fn the_same_seed_gives_the_same_run_in_one_process_and_in_two() {
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a temporary folder"));
    let seeds: &[u64] = if number(SEEDS, DEFAULT_SEEDS) > DEFAULT_SEEDS { &[3, 3, 8, 8] } else { &[8, 8] };
    for folder in &folders {
        run_child(Scenario::Faults, None, seeds, Some(&folder.path().display().to_string()));
    }

    for (run, seed) in seeds.iter().enumerate() {
        let [here, there] = folders.each_ref().map(|folder| {
            let path = folder.path().join(format!("{seed}-{run}"));
            String::from_utf8(RealDisk.read(&path).expect("its events")).expect("text")
        });

        let again = folders[0].path().join(format!("{seed}-{}", run ^ 1));
        let again = String::from_utf8(RealDisk.read(&again).expect("its events")).expect("text");
        assert!(here.lines().count() > 300, "{} events", here.lines().count());

        for (number, (a, b)) in here.lines().zip(there.lines()).enumerate() {
            assert_eq!(a, b, "line {number} of seed {seed} in two processes");
        }

        assert_eq!(here, there);
        assert_eq!(here, again, "seed {seed} twice in one process");
    }
}

#[test]
#[ignore = "computes for a minute: make verify-simulation"]
fn every_planted_bug_is_found() {
    let bugs = Mutex::new(BUGS.into_iter());
    let found = Mutex::new(Vec::new());
    std::thread::scope(|threads| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            threads.spawn(|| {
                while let Some(bug) = { bugs.lock().next() } {
                    let first = first_violation(bug);
                    found.lock().push((bug, first));
                }
            });
        }
    });

    for (bug, first) in found.into_inner() {
        let (seed, violation) = first.unwrap_or_else(|| panic!("{bug:?} was not found by {BUG_SEEDS} seeds"));
        let violation: String = violation.chars().take(100).collect();
        writeln!(std::io::stderr(), "{bug:?}: found by seed {seed}: {violation}").expect("standard error");
    }
}

/// Returns the seed with which the search for a bug begins. It only saves time: after a change of the simulation, the search goes on.
fn likely_seed(bug: Bug) -> u64 {
    match bug {
        Bug::TruncationForgotten | Bug::AcknowledgedWithoutDisk | Bug::WriteLost => 2,
        Bug::AnswerBeforeSync => 3,
        Bug::LevelOverstated => 4,
        Bug::VoteNotPersisted => 5,
        Bug::NumberForgotten => 9,
        _ => 1,
    }
}

/// Returns a seed that finds a bug, and the violation.
fn first_violation(bug: Bug) -> Option<(u64, String)> {
    (likely_seed(bug)..=BUG_SEEDS).find_map(|seed| {
        let mut outcomes = run_child(Scenario::Faults, Some(bug), &[seed], None);
        let verdict = outcomes.remove(&seed)?.verdict;
        (verdict != "ok").then_some((seed, verdict))
    })
}
