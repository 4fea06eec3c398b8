//! Leader stability test: a group keeps its leader while other processes use every core.

use std::process::{Child, Command};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::coordinators::Cluster;

/// Names how many seconds the group is watched; `make verify-…` sets it.
const WINDOW: &str = "HELIXFLOW_WINDOW_SECONDS";
/// The seconds by default.
const DEFAULT_WINDOW: u64 = 60;
/// How often the term is checked and printed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A busy loop at normal priority.
struct Busy(Child);

impl Busy {
    fn start() -> Self {
        Self(Command::new("sh").args(["-c", "while :; do :; done"]).spawn().expect("a busy process"))
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the term of all coordinators once they follow one leader.
async fn term(cluster: &Cluster) -> u64 {
    let leader = cluster.settled().await;
    cluster.until("a status", async || cluster.status(leader).await.map(|status| status.term)).await
}

/// Returns the longest time that any follower had no message from the leader, in milliseconds.
async fn longest_silence(cluster: &Cluster) -> f64 {
    let mut longest: f64 = 0.0;
    for index in 0..cluster.coordinators.len() {
        longest = longest
            .max(cluster.metric(index, "helixflow_raft_longest_leader_silence_seconds").await * 1000.0);
    }
    longest
}

fn window() -> Duration {
    let set = std::env::var(WINDOW).ok();
    Duration::from_secs(set.map_or(DEFAULT_WINDOW, |seconds| seconds.parse().expect("a number of seconds")))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute and every core; `make verify-saturation` and `make verify-stress` run it"]
async fn a_machine_whose_cores_are_all_busy_holds_no_election() {
    let cluster = Cluster::start().await;
    let before = term(&cluster).await;
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    let busy: Vec<Busy> = (0..cores * 2).map(|_| Busy::start()).collect();

    let started = Instant::now();
    let window = window();
    while started.elapsed() < window {
        sleep(CHECK_INTERVAL.min(window.saturating_sub(started.elapsed()))).await;
        assert_eq!(term(&cluster).await, before, "the term has changed after {:?}", started.elapsed());

        println!(
            "{} of {} s beside {} busy loops: no election, the leader silent for {:.0} ms at most",
            started.elapsed().as_secs(),
            window.as_secs(),
            busy.len(),
            longest_silence(&cluster).await,
        );
    }
}
