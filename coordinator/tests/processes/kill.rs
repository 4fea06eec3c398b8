//! Leader kill test: while clients write and read, no acknowledged write is lost, none is applied twice, and every history
//! is linearizable.
//!
//! A part is a new cluster and [`KILLS`] kills. `cargo test` runs a shorter one and asserts no times; `make verify-kills` runs as
//! many as needed, on the optimised binary, and checks the failover times.

use std::time::Duration;

use helixflow_env::Env;
use tokio::time::Instant;

use crate::clients::{Clients, Recorded};
use crate::coordinators::Cluster;
use crate::history::{RecordedOperation, violation};
use crate::tally::{LongRun, Tally};

/// Kills in one part of a long run.
const KILLS: usize = 20;
/// Kills in a normal test run.
const SAMPLE_KILLS: usize = 6;
/// A long run starts no part after this time, so that it ends within 90 minutes.
const MAX_RUN: Duration = Duration::from_secs(80 * 60);
/// The limit for the 99th percentile of the failovers in a long run, with the default timings.
const P99_LIMIT: Duration = Duration::from_secs(1);
/// The limit for the slowest failover.
const MAX_LIMIT: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn nothing_acknowledged_is_lost_or_applied_twice_when_leaders_are_killed() {
    let Some(long) = LongRun::from_env() else {
        run_part(1, SAMPLE_KILLS).await.print();
        return;
    };

    let env = Env::real();
    let started = Instant::now();
    let mut tally = long.resume(&env);
    while tally.kills() < long.wanted && started.elapsed() < MAX_RUN {
        tally.add(run_part(tally.parts + 1, KILLS).await);
        long.save(&env, &tally);
        tally.print();
    }

    assert!(
        tally.kills() >= long.wanted,
        "{} of {} kills: run it again to continue",
        tally.kills(),
        long.wanted
    );

    let hint = "the count is saved: remove it to start over";
    assert!(tally.failover(99) < P99_LIMIT, "p99 {:?}; {hint}", tally.failover(99));
    assert!(tally.failover(100) < MAX_LIMIT, "worst {:?}; {hint}", tally.failover(100));
}

/// Runs one cluster and kills its leader `rounds` times.
async fn run_part(number: u64, rounds: usize) -> Tally {
    let mut cluster = Cluster::start().await;
    let clients = Clients::start(&cluster, number);
    let mut kills = Vec::new();
    for round in 1..=rounds {
        let leader = cluster.settled().await;
        clients.wait_for_write_after(clients.now()).await;

        let killed = clients.now();
        cluster.coordinators[leader].kill();
        clients.wait_for_write_after(killed).await;

        let written = Duration::from_nanos(clients.now() - killed);
        println!("part {number}, kill {round} of {rounds}: a write {} ms later", written.as_millis());
        cluster.coordinators[leader].restart();
        kills.push(killed);
    }

    cluster.settled().await;
    let Recorded { operations, repeated } = clients.finish(&cluster, number).await;
    assert_eq!(violation(&operations), None, "part {number} of {} operations", operations.len());

    for index in 0..cluster.coordinators.len() {
        let status = cluster.until("a status", async || cluster.status(index).await).await;
        assert_eq!(status.violations, [""; 0]);
    }

    Tally {
        parts: 1,
        failovers_ms: kills.iter().map(|killed| failover_ms(&operations, *killed)).collect(),
        operations: operations.len() as u64,
        repeated_writes: repeated,
        unknown_writes: operations.iter().filter(|operation| operation.is_unknown_write()).count() as u64,
    }
}

/// Returns the time from a kill to the first acknowledged write that was sent after it.
fn failover_ms(history: &[RecordedOperation], killed: u64) -> u64 {
    let writes =
        history.iter().filter(|write| write.is_acknowledged_write() && write.operation.invoked >= killed);
    let first = writes.filter_map(|write| write.operation.returned).min().expect("a write after each kill");
    Duration::from_nanos(first - killed).as_millis() as u64
}
