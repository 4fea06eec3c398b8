//! Small clusters at the real size: each replica fills a machine, and takes 10 to 30 minutes to start.
//!
//! A cluster suffers one fault after the other, and recovers in between. Two invariants are checked against what the test has done,
//! and not against what the cluster believes: a healthy engine is stopped only for a permitted reason, and a request succeeds if a path
//! reaches a healthy engine while it waits.
//!
//! ```text
//! layout      the machines and their models
//! faults      what happens to them, and which processes can still talk
//! site        runs a cluster through its faults
//! invariants  judges the stops and the requests of one fault
//! disasters   restores backups, and recovers a site while the other one goes on
//! ```

mod disasters;
mod faults;
mod invariants;
mod layout;
mod site;

use std::time::Duration;

use helixflow_env::{Randomness, SeededRandom};
use tokio::time::Instant;

use self::faults::{Episode, Trouble};
use self::layout::{Layout, Models};
use self::site::Site;
use super::tests::full_counts;
use super::{PlantedBug, seeded_runtime};
use crate::parallel::run_parallel;

/// The simulated time of one cluster in the full sample, and the number of clusters of each layout.
const HOURS_PER_SEED: u64 = 5;
const SEEDS: u64 = 20;
/// The start of an engine in the small samples. It outlasts their faults, and is still long enough to be recorded.
const SHORT_START: Duration = Duration::from_secs(75);

const fn episode(trouble: Trouble, seconds: u64) -> Episode {
    Episode { trouble, duration: Duration::from_secs(seconds) }
}

/// Returns the violations of some faults. Machine 0 stands for the one with the last shard of the first model.
fn run(layout: Layout, models: Models, episodes: &[Episode], bug: Option<PlantedBug>) -> Vec<String> {
    let start_time = if full_counts() { Duration::from_mins(20) } else { SHORT_START };

    seeded_runtime(1).unwrap().block_on(async {
        let mut site = Box::pin(Site::start(1, layout, models, start_time, bug)).await;
        for episode in episodes {
            let episode = episode.aimed_at(site.machine_of_first_model());
            site.suffer(episode).await;
        }

        site.violations
    })
}

fn assert_is_found(bug: PlantedBug, layout: Layout, models: Models, episode: Episode, expected: &str) {
    let violations = run(layout, models, &[episode], Some(bug));
    assert!(violations.iter().any(|violation| violation.contains(expected)), "{violations:#?}");
}

#[test]
fn one_machine_keeps_its_engine_through_a_lost_probe_and_a_frozen_node() {
    let episodes = [episode(Trouble::DroppedProbe(0), 1), episode(Trouble::FrozenNode(0), 40)];
    assert_eq!(run(Layout::OneMachine, Models::Full, &episodes, None), [""; 0]);
}

#[test]
fn three_full_machines_keep_their_engines_through_a_cut_and_a_broken_link() {
    let episodes = [episode(Trouble::Cut(0), 20), episode(Trouble::BrokenLink(0), 30)];
    assert_eq!(run(Layout::ThreeMachines, Models::Full, &episodes, None), [""; 0]);
}

#[test]
fn a_group_outlasts_a_reboot_of_the_switch() {
    let episodes = [episode(Trouble::SwitchReboot, 20)];
    assert_eq!(run(Layout::ThreeMachines, Models::Group, &episodes, None), [""; 0]);
}

#[test]
fn restarted_nodes_start_no_engine_of_their_group() {
    let episodes = [episode(Trouble::RestartedNode(0), 1), episode(Trouble::RestartedNodes, 1)];
    assert_eq!(run(Layout::ThreeMachines, Models::Group, &episodes, None), [""; 0]);
}

#[test]
fn an_engine_that_ends_with_its_node_is_found() {
    let bug = PlantedBug::RestartKillsEngines;
    let episode = episode(Trouble::RestartedNode(0), 1);
    assert_is_found(bug, Layout::OneMachine, Models::Full, episode, "has cost 1 engine starts");
}

#[test]
fn a_site_serves_without_its_only_coordinator() {
    let episodes = [episode(Trouble::CoordinatorOff(2), 30)];
    assert_eq!(run(Layout::TwoSites, Models::Full, &episodes, None), [""; 0]);
}

#[test]
fn a_stop_after_one_failed_probe_is_found() {
    let episode = episode(Trouble::DroppedProbe(0), 1);
    assert_is_found(PlantedBug::OneProbeKills, Layout::OneMachine, Models::Full, episode, "was healthy");
}

#[test]
fn a_refusal_in_a_short_gap_is_found() {
    let episode = episode(Trouble::FrozenNode(0), 15);
    assert_is_found(PlantedBug::NoWaitInGaps, Layout::OneMachine, Models::Full, episode, "could reach");
}

#[test]
#[ignore = "make verify-real-size"]
fn a_replica_that_is_given_up_after_a_short_cut_is_found() {
    let bug = PlantedBug::SilenceRemovesReplica;
    assert_is_found(bug, Layout::ThreeMachines, Models::Full, episode(Trouble::Cut(0), 20), "was healthy");
}

#[test]
#[ignore = "make verify-real-size"]
fn a_group_that_ends_after_a_short_pause_is_found() {
    let episode = episode(Trouble::FrozenNode(0), 15);
    assert_is_found(
        PlantedBug::SilenceEndsGroup,
        Layout::ThreeMachines,
        Models::Group,
        episode,
        "was healthy",
    );
}

#[test]
#[ignore = "make verify-real-size"]
fn the_model_of_a_dead_machine_serves_again() {
    let start_time = Duration::from_mins(30);

    // With a spare machine, the replacement starts at once. Otherwise it first waits as long for the original.
    for (models, starts) in [(Models::Spare, 1.0), (Models::Full, 2.0)] {
        seeded_runtime(1).unwrap().block_on(async {
            let mut site = Box::pin(Site::start(1, Layout::ThreeMachines, models, start_time, None)).await;
            let died = Instant::now();
            let death = episode(Trouble::PowerLoss(site.machine_of_first_model()), 75 * 60);
            site.suffer(death).await;
            assert_eq!(site.violations, [""; 0]);

            let downtime = site.next_start_of_first_model(died) - died;
            println!("{models:?}: the model serves again after {:.1} min", downtime.as_secs_f64() / 60.0);
            assert!((downtime.div_duration_f64(start_time) / starts - 1.0).abs() < 0.12, "{downtime:?}");
        });
    }
}

/// Runs one cluster through random faults. Returns the simulated time, the number of faults and of checked requests, and the violations.
fn run_seed(layout: Layout, seed: u64) -> (Duration, usize, usize, Vec<String>) {
    let random = SeededRandom::new(seed);
    let start_time = Duration::from_mins(10 + random.next_u64() % 21);
    let models = layout.models(seed);

    seeded_runtime(seed).unwrap().block_on(async {
        let mut site = Box::pin(Site::start(seed, layout, models, start_time, None)).await;
        let began = Instant::now();
        let mut faults = 0;

        while began.elapsed() < Duration::from_hours(HOURS_PER_SEED) && site.violations.is_empty() {
            site.suffer(Episode::draw(&random, layout, start_time)).await;
            faults += 1;
        }

        let named = site.violations.iter().map(|text| format!("{layout:?}, {models:?}, seed {seed}: {text}"));
        (began.elapsed(), faults, site.checked_requests, named.take(5).collect())
    })
}

#[test]
#[ignore = "make verify-real-size"]
fn a_hundred_hours_of_each_layout_break_no_invariant() {
    let number = |name, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let first_seed = number("HELIXFLOW_FIRST_SEED", 1);
    let seeds: Vec<u64> = (first_seed..first_seed + number("HELIXFLOW_SEEDS", SEEDS)).collect();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);

    let mut violations = Vec::new();
    for layout in [Layout::OneMachine, Layout::ThreeMachines, Layout::TwoSites] {
        if std::env::var("HELIXFLOW_LAYOUT").is_ok_and(|name| name != format!("{layout:?}")) {
            continue;
        }

        let runs = run_parallel(&seeds, threads, |seed| run_seed(layout, *seed), &mut |_| {});

        let hours = runs.iter().map(|run| run.0).sum::<Duration>().as_secs_f64() / 3600.0;
        let faults: usize = runs.iter().map(|run| run.1).sum();
        let requests: usize = runs.iter().map(|run| run.2).sum();
        let found: Vec<String> = runs.into_iter().flat_map(|run| run.3).collect();

        println!(
            "{layout:?}: {hours:.0} h, {faults} faults, {requests} requests that had to succeed: {found:#?}"
        );
        violations.extend(found);
    }

    assert!(violations.is_empty(), "{} violations", violations.len());
}
