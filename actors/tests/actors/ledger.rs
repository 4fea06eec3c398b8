//! Tests of ledger write failures: the node keeps running, and applies the newest desired state once the disk recovers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::NodeActors;
use helixflow_env::Env;
use helixflow_env::disk::{Disk, DiskFaults, MemoryDisk};
use helixflow_model::{NodeReport, ShardPhase};
use tokio::time::Instant;

use crate::coordinator::{Coordinator, NODE};
use crate::host::{Behavior, FakeHost, entries, in_time, reported, start};

/// The time after which a node retries a failed write.
const WRITE_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Returns an environment and its disk.
fn env_with_disk(seed: u64) -> (Env, MemoryDisk) {
    let disk = MemoryDisk::default();
    (Env { disk: Arc::new(disk.clone()), ..Env::simulated(seed) }, disk)
}

fn fill(disk: &MemoryDisk, full: bool) {
    disk.set_faults(DiskFaults { full, ..DiskFaults::default() });
}

/// Waits for the next failed write, and returns the report after it.
async fn failed_write(coordinator: &Coordinator, disk: &MemoryDisk) -> NodeReport {
    let before = disk.failure_count();
    coordinator.report(|_| disk.failure_count() > before).await
}

/// Returns the supervisor's status.
fn status(node: &NodeActors<FakeHost>) -> String {
    node.tree().latest().doing
}

fn phases(report: &NodeReport) -> Vec<(u64, ShardPhase)> {
    report.replicas.iter().map(|replica| (replica.fence.replica.0, replica.phase)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_disk_is_full_goes_on_serving_and_applies_the_newest_state_once_there_is_space() {
    let (env, disk) = env_with_disk(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    entries(&mut log);
    fill(&disk, true);
    coordinator.assign(6, &[(2, 1)]);
    failed_write(&coordinator, &disk).await;
    coordinator.assign(8, &[(3, 1)]);
    failed_write(&coordinator, &disk).await;
    // A coordinator that lags behind.
    coordinator.assign(7, &[(4, 1)]);
    let report = failed_write(&coordinator, &disk).await;
    assert_eq!(phases(&report), [(1, ShardPhase::Ready)]);
    assert_eq!(entries(&mut log), <[&str; 0]>::default());
    let doing = status(&node);
    assert!(
        doing.contains("runs epoch 5") && doing.contains("accepted.json; check the disk's space"),
        "{doing}"
    );

    fill(&disk, false);
    let report = coordinator.report(|report| phases(report) == [(3, ShardPhase::Ready)]).await;
    assert_eq!(report.node.0, NODE);
    let log = entries(&mut log);
    assert!(log.contains(&"drained replica-1 g1".to_owned()), "{log:?}");
    assert!(!log.iter().any(|line| line.contains("replica-2") || line.contains("replica-4")), "{log:?}");
    assert_eq!(status(&node), "runs epoch 8 of incarnation 1");
}

#[tokio::test(start_paused = true)]
async fn a_node_reports_with_a_new_id_only_once_it_is_on_the_disk_and_applies_updates_after_that() {
    let (env, disk) = env_with_disk(2);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let mut node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    node.shut_down();
    in_time(node.wait_until_ended()).await;
    // The ledger has another node id than the one that the coordinator gives.
    let ledger = Path::new("/node/accepted.json");
    let record = String::from_utf8(disk.read(ledger).expect("a ledger")).expect("text");
    let of_another = record.replace(&format!("\"node\": {NODE}"), "\"node\": 3");
    assert_ne!(of_another, record);
    disk.write_durably(ledger, of_another.as_bytes()).expect("a disk that works");
    entries(&mut log);

    fill(&disk, true);
    coordinator.assign(6, &[(2, 1)]);
    let node = start(&env, &host).await;
    coordinator.report(|report| report.node.0 == 3).await;
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    for _ in 0..3 {
        let report = failed_write(&coordinator, &disk).await;
        assert_eq!((report.node.0, phases(&report)), (3, vec![(1, ShardPhase::Ready)]));
    }
    assert_eq!(entries(&mut log), ["fetch replica-1 g1", "load replica-1 g1"]);
    fill(&disk, false);
    let report = coordinator.phase(2, 1, ShardPhase::Ready).await;
    assert_eq!(report.node.0, NODE);
    coordinator.report(|report| phases(report) == [(2, ShardPhase::Ready)]).await;
    assert_eq!(status(&node), "runs epoch 6 of incarnation 1");
}

#[tokio::test(start_paused = true)]
async fn however_many_updates_come_while_the_disk_is_full_one_retry_is_scheduled() {
    let (env, disk) = env_with_disk(3);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    fill(&disk, true);

    let mut sequence = 0;
    for epoch in 6..16 {
        let before = disk.failure_count();
        coordinator.assign(epoch, &[(1, 1)]);
        sequence = coordinator.report(|_| disk.failure_count() > before).await.sequence;
    }

    let before = disk.failure_count();
    let began = Instant::now();
    coordinator.report(|report| report.sequence > sequence + 30).await;
    let most = began.elapsed().as_secs() / WRITE_RETRY_AFTER.as_secs() + 1;
    let tried = disk.failure_count() - before;
    assert!((1..=most).contains(&tried), "{tried} times, at most {most}");

    fill(&disk, false);
    coordinator.report(|_| status(&node) == "runs epoch 15 of incarnation 1").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_shut_down_while_its_disk_is_full_restarts_with_its_last_saved_state() {
    let (env, disk) = env_with_disk(4);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let mut node = start(&env, &host).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    fill(&disk, true);
    coordinator.assign(6, &[(2, 1)]);
    failed_write(&coordinator, &disk).await;
    // Its streams run for longer than the pause before the retry.
    host.behavior.send_replace(Behavior::DrainWaits);
    node.shut_down();
    coordinator.phase(1, 1, ShardPhase::Draining).await;
    fill(&disk, false);
    in_time(node.wait_until_ended()).await;
    assert!(!entries(&mut log).iter().any(|line| line.contains("replica-2")));

    let alone = Env { network: Env::simulated(0).network, ..env };
    let node = start(&alone, &host).await;
    reported(&node, |report| phases(report) == [(1, ShardPhase::Ready)]).await;
    assert_eq!(status(&node), "runs epoch 5 of incarnation 1");
}
