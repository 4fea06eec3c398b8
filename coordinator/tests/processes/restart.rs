//! Restart tests: coordinators that restart many times, and one that was down for so long that it needs a snapshot.
//!
//! A hundred restarts take minutes, so `cargo test` skips them and `make verify-restarts` runs them.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_proto::v1::PutTenantRequest;
use tokio::time::sleep;

use crate::coordinators::{Cluster, CoordinatorProcess, RECORDS_MIB};

/// Restarts in a row.
const RESTARTS: usize = 100;
/// Writes between two restarts: all together would fill eight log segments of 8 MiB.
const WRITES_BETWEEN: usize = 2_000;
/// The log keeps some 7,000 entries in at most two segments; a third is preallocated, and there is a snapshot.
const MAX_DISK_KIB: u64 = 3 * 8 * 1024 + 1024;
/// Each write has an audit record. Old files are removed a second after a new one has begun, so the records exceed their
/// limit by an amount that depends on the rate of writes. Without removal, they would take five times the limit.
const MAX_RECORDS_KIB: u64 = 2 * RECORDS_MIB * 1024;
/// Writes while one coordinator is down: the entries that it lacks are compacted twice meanwhile.
const WRITES_WHILE_DOWN: usize = 12_000;
/// How long it stays down after them: the leader retries every half second, finds the entries compacted and prepares a
/// snapshot.
const DOWNTIME: Duration = Duration::from_secs(2);
/// Writes in flight at the same time.
const CONCURRENCY: usize = 64;
/// Tenants that are written to in turn.
const TENANTS: usize = 64;
/// Bytes of a value.
const VALUE_BYTES: usize = 256;
/// How much more memory than earlier the last restarts may use: allocators vary, and a leak of one log entry each would double
/// it.
const MAX_GROWTH: f64 = 1.25;

/// Makes this many writes, each at any coordinator that answers.
async fn write(cluster: &Cluster, writes: usize) {
    let value = "v".repeat(VALUE_BYTES);
    let clients: Vec<_> = (0..cluster.coordinators.len()).map(|index| cluster.client(index)).collect();
    let put = |number: usize| {
        let request = PutTenantRequest {
            tenant: format!("tenant-{}", number % TENANTS),
            display_name: value.clone(),
            ..PutTenantRequest::default()
        };

        let clients = &clients;
        async move {
            cluster
                .until("an acknowledged write", async || {
                    for client in clients {
                        if client.clone().put_tenant(request.clone()).await.is_ok() {
                            return Some(());
                        }
                    }
                    None
                })
                .await;
        }
    };
    stream::iter(0..writes).map(put).buffer_unordered(CONCURRENCY).collect::<Vec<()>>().await;
}

/// Memory in use by a process, and its data on disk, in KiB.
#[derive(Clone, Copy, Debug)]
struct Footprint {
    memory: u64,
    /// Everything in the data directory but the records.
    disk: u64,
    records: u64,
}

impl Footprint {
    #[expect(clippy::disallowed_methods, reason = "a test looks at a real process")]
    fn of(process: &CoordinatorProcess) -> Self {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", process.pid())).expect("a running process");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("its memory");
        let memory = line.trim_end_matches("kB").trim().parse().expect("a number of KiB");
        let records = process.data_dir().join("records");
        let disk = bytes_under(&process.data_dir(), Some(&records)) / 1024;
        Self { memory, disk, records: bytes_under(&records, None) / 1024 }
    }
}

/// Returns the bytes of all files in a folder; one that is deleted meanwhile counts as empty.
fn bytes_under(folder: &Path, except: Option<&Path>) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else { return 0 };

    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        _ if except == Some(&entry.path()) => 0,
        Ok(metadata) if metadata.is_dir() => bytes_under(&entry.path(), except),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.flatten().map(size).sum()
}

/// Returns the median memory.
fn median(sizes: &[Footprint]) -> f64 {
    let mut figures: Vec<u64> = sizes.iter().map(|size| size.memory).collect();
    figures.sort_unstable();
    figures.get(figures.len() / 2).copied().expect("sizes") as f64
}

fn assert_no_growth(who: &str, sizes: &[Footprint]) {
    let quarter = sizes.len() / 4;
    // The first quarter fills the log up to its first compactions.
    let early = &sizes[quarter..2 * quarter];
    let late = &sizes[sizes.len() - quarter..];
    let before = median(early);
    let after = median(late);

    let disk = sizes.iter().map(|size| size.disk).max().expect("sizes");
    let records = sizes.iter().map(|size| size.records).max().expect("sizes");
    println!(
        "{who}: {before} KiB of memory in the second quarter, {after} KiB in the last; \
         at most {disk} KiB on disk, and {records} KiB of records"
    );

    assert!(after <= before * MAX_GROWTH, "{who}: the memory grows");
    assert!(disk <= MAX_DISK_KIB, "{who}: the log is not compacted");
    assert!(records <= MAX_RECORDS_KIB, "{who}: old records are not removed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; `make verify-restarts` runs it"]
async fn a_hundred_restarts_leave_memory_and_disk_flat() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.settled().await;
    let followers: Vec<usize> = (0..cluster.coordinators.len()).filter(|index| *index != leader).collect();
    let mut restarted = Vec::new();
    let mut stayed = Vec::new();
    for round in 0..RESTARTS {
        write(&cluster, WRITES_BETWEEN).await;
        let index = followers[round % followers.len()];
        cluster.coordinators[index].kill();
        cluster.coordinators[index].restart();
        cluster.settled().await;
        restarted.push(Footprint::of(&cluster.coordinators[index]));
        stayed.push(Footprint::of(&cluster.coordinators[leader]));

        if round % 10 == 9 {
            println!(
                "{} of {RESTARTS} restarts: {:?}, and {:?} of one that stayed",
                round + 1,
                restarted[round],
                stayed[round]
            );
        }
    }

    assert_no_growth("restarted coordinators", &restarted);
    assert_no_growth("the coordinator that stayed", &stayed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_was_down_for_long_catches_up_by_a_snapshot() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.settled().await;
    let down = (leader + 1) % cluster.coordinators.len();
    cluster.coordinators[down].kill();

    write(&cluster, WRITES_WHILE_DOWN).await;
    sleep(DOWNTIME).await;
    cluster.coordinators[down].restart();
    cluster.settled().await;
    assert_eq!(cluster.metric(down, "helixflow_raft_snapshots_received").await, 1.0);

    // The received state survives its own restart.
    cluster.coordinators[down].kill();
    cluster.coordinators[down].restart();
    cluster.settled().await;
    assert_eq!(cluster.metric(down, "helixflow_raft_snapshots_received").await, 0.0);

    write(&cluster, 1).await;
}
