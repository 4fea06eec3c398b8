//! Tests of blocking GPU drivers: they are detected quickly and affect no other GPU.

use std::time::Duration;

use helixflow_control::{ACTIVE_READ_INTERVAL, READING_DEADLINE};
use helixflow_env::Env;
use helixflow_model::{Band, GpuReport, NodeReport, Permille, ShardPhase};
use tokio::time::Instant;

use crate::coordinator::Coordinator;
use crate::gpu::{COOL, FakeGpu, READING_TIME, ReadBehavior, TOO_HOT};
use crate::host::{Behavior, FakeHost, in_time, start_with};

/// Twice the interval at which cool and idle GPUs are read.
const TWO_INTERVALS: Duration = Duration::from_secs(2);
/// A GPU without readings is fenced within this time after its last progress.
const FENCED_BY: Duration = Duration::from_secs(20);

fn gpu<'r>(report: &'r NodeReport, gpu: &FakeGpu) -> &'r GpuReport {
    report.gpus.iter().find(|report| report.info.gpu == *gpu.id()).expect("a GPU that is reported")
}

#[tokio::test(start_paused = true)]
async fn a_blocked_gpu_is_detected_within_two_readings_and_delays_no_other() {
    let env = Env::simulated(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let blocked = FakeGpu::new("blocked");
    let healthy = FakeGpu::new("healthy");
    let node = start_with(&env, &host, [&blocked, &healthy]).await;
    coordinator.report(|report| report.gpus.len() == 2).await;

    let blocked_at = in_time(blocked.next_blocked_read()).await;
    let report = coordinator.report(|report| gpu(report, &blocked).assessment.weight < Permille(1000)).await;
    assert!(blocked_at.elapsed() <= TWO_INTERVALS, "{:?}", blocked_at.elapsed());
    assert_eq!(gpu(&report, &healthy).assessment.weight, Permille(1000));

    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    let since = Instant::now();
    coordinator.report(|report| gpu(report, &blocked).age > Duration::from_secs(60)).await;
    let readings = healthy.reads.borrow().iter().filter(|(at, _)| *at > since).count();
    assert!(readings >= 50, "the other GPU was read {readings} times in a minute");
    let report = node.reports().latest().expect("a report");
    assert!(gpu(&report, &healthy).age < Duration::from_secs(2) && report.age < Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn an_idle_gpu_is_read_as_soon_as_a_request_comes_and_then_as_often_as_an_active_one() {
    let env = Env::simulated(9);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = FakeGpu::new("gpu-0");
    let _node = start_with(&env, &host, [&gpu]).await;
    coordinator.report(|report| report.gpus.len() == 1).await;
    let is_idle = |reads: &Vec<(Instant, bool)>| match reads[..] {
        [.., (one, _), (other, _)] => other - one > 5 * ACTIVE_READ_INTERVAL,
        _ => false,
    };
    let mut reads = gpu.reads.subscribe();
    let before = in_time(reads.wait_for(is_idle)).await.expect("the GPU exists").len();

    // The shard comes between two readings.
    tokio::time::sleep(2 * READING_TIME).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    assert_eq!(gpu.reads.borrow().len(), before);
    let started = Instant::now();
    host.requests.send_replace(());
    in_time(reads.changed()).await.expect("the GPU exists");
    assert_eq!(gpu.reads.borrow().len(), before + 1);
    assert!(started.elapsed() <= ACTIVE_READ_INTERVAL, "{:?}", started.elapsed());

    while started.elapsed() < 20 * ACTIVE_READ_INTERVAL {
        host.requests.send_replace(());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let readings = gpu.reads.borrow().len() - before;
    assert!((15..=21).contains(&readings), "{readings} readings in two seconds of work");
}

#[tokio::test(start_paused = true)]
async fn late_readings_fence_their_gpu_only_once_it_stops_computing_and_no_other() {
    let env = Env::simulated(2);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let blocked = FakeGpu::new("blocked");
    let healthy = FakeGpu::new("healthy");
    let node = start_with(&env, &host, [&blocked, &healthy]).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    let gpus = node.gpus();
    assert_eq!(gpus.first_unavailable(&[]), None);

    in_time(blocked.next_blocked_read()).await;
    coordinator.report(|report| report.gpus.iter().any(|gpu| gpu.age > Duration::from_secs(60))).await;
    assert_eq!(gpus.first_unavailable(&[]), None);

    host.behavior.send_replace(Behavior::DoesNotCompute);
    let stopped_at = Instant::now();
    coordinator.report(|_| gpus.first_unavailable(&[blocked.id().clone()]).is_some()).await;
    assert!(stopped_at.elapsed() <= FENCED_BY, "{:?}", stopped_at.elapsed());
    assert_eq!(gpus.first_unavailable(&[healthy.id().clone()]), None);
    assert!(gpus.first_unavailable(&[]).is_some_and(|cause| cause.contains(blocked.id().as_str())));
}

#[tokio::test(start_paused = true)]
async fn gpus_that_all_block_are_detected_within_two_readings_and_go_on_serving_while_their_shards_compute() {
    let env = Env::simulated(3);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let all = ["gpu-0", "gpu-1", "gpu-2"].map(FakeGpu::new);
    let node = start_with(&env, &host, &all).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;

    let blocked_at = in_time(futures::future::join_all(all.iter().map(|gpu| gpu.next_blocked_read()))).await;
    let first = blocked_at.into_iter().min().expect("GPUs");
    let is_late = |report: &GpuReport| report.assessment.weight < Permille(1000);
    coordinator.report(|report| report.gpus.iter().all(is_late)).await;
    assert!(first.elapsed() <= TWO_INTERVALS, "{:?}", first.elapsed());

    // The node still applies its desired state, and shards serve for as long as they compute.
    coordinator.assign(6, &[(1, 1), (2, 1)]);
    coordinator.phase(2, 1, ShardPhase::Ready).await;
    coordinator.report(|report| report.gpus[0].age > Duration::from_secs(60)).await;
    assert_eq!(node.gpus().first_unavailable(&[]), None);
    assert!(node.reports().latest().is_some_and(|report| report.age < Duration::from_secs(2)));

    host.behavior.send_replace(Behavior::DoesNotCompute);
    coordinator
        .report(|_| all.iter().all(|gpu| node.gpus().first_unavailable(&[gpu.id().clone()]).is_some()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn gpus_that_all_fail_go_on_serving_while_their_shards_compute_and_one_that_fails_alone_is_fenced() {
    let env = Env::simulated(7);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let all = ["gpu-0", "gpu-1"].map(FakeGpu::new);
    let node = start_with(&env, &host, &all).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    coordinator.report(|report| report.gpus.len() == 2).await;
    for gpu in &all {
        gpu.read_behavior.send_replace(ReadBehavior::Fails);
    }
    let report = coordinator.report(|report| report.gpus[0].age > Duration::from_secs(60)).await;
    let bands = report.gpus.iter().map(|gpu| gpu.assessment.band).collect::<Vec<_>>();
    assert_eq!((node.gpus().first_unavailable(&[]), bands), (None, vec![Band::Cool; 2]));

    all[0].read_behavior.send_replace(ReadBehavior::Degrees(COOL));
    coordinator.report(|_| node.gpus().first_unavailable(&[]).is_some()).await;
    let cause = node.gpus().first_unavailable(&[]);
    assert!(cause.is_some_and(|cause| cause.contains(all[1].id().as_str())));
}

#[tokio::test(start_paused = true)]
async fn a_gpu_without_shards_is_not_fenced_while_its_driver_reads_no_gpu() {
    let env = Env::simulated(8);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let spare = FakeGpu::new("spare");
    let node = start_with(&env, &host, [&spare]).await;

    coordinator.report(|report| !report.gpus.is_empty()).await;
    in_time(spare.next_blocked_read()).await;
    coordinator.report(|report| gpu(report, &spare).age > Duration::from_secs(60)).await;
    assert_eq!(node.gpus().first_unavailable(&[]), None);

    // A new shard gets some time to make progress before its GPU is fenced.
    host.behavior.send_replace(Behavior::DoesNotCompute);
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;

    let since = Instant::now();
    coordinator.report(|_| since.elapsed() > Duration::from_secs(10)).await;
    assert_eq!(node.gpus().first_unavailable(&[]), None);

    coordinator.report(|_| node.gpus().first_unavailable(&[]).is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn a_blocked_reading_is_dropped_at_its_deadline_and_the_gpu_is_read_again() {
    let env = Env::simulated(4);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let blocked = FakeGpu::new("blocked");
    let _node = start_with(&env, &host, [&blocked]).await;
    coordinator.report(|report| !report.gpus.is_empty()).await;

    let blocked_at = in_time(blocked.next_blocked_read()).await;
    let late = coordinator.report(|report| gpu(report, &blocked).assessment.weight < Permille(1000)).await;
    // The age counts from the last answer, and goes on counting until the report is sent.
    assert!(gpu(&late, &blocked).age >= READING_DEADLINE, "{late:?}");

    let again = in_time(async {
        let mut reads = blocked.reads.subscribe();
        reads
            .wait_for(|reads| reads.last().is_some_and(|(at, _)| *at > blocked_at))
            .await
            .map(|_| Instant::now())
    });
    let again = again.await.expect("the GPU exists");
    assert!(again - blocked_at > READING_DEADLINE, "{:?}", again - blocked_at);

    blocked.read_behavior.send_replace(ReadBehavior::Degrees(50));
    coordinator.report(|report| gpu(report, &blocked).age < READING_DEADLINE).await;
    coordinator.report(|report| gpu(report, &blocked).assessment.weight == Permille(1000)).await;
}

#[tokio::test(start_paused = true)]
async fn when_a_gpu_blocks_the_others_are_read_at_once() {
    let env = Env::simulated(6);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let blocked = FakeGpu::new("blocked");
    let healthy = FakeGpu::new("healthy");
    let _node = start_with(&env, &host, [&blocked, &healthy]).await;
    coordinator.report(|report| report.gpus.len() == 2).await;

    let blocked_at = in_time(blocked.next_blocked_read()).await;
    let mut reads = healthy.reads.subscribe();
    let next = in_time(reads.wait_for(|reads| reads.last().is_some_and(|(at, _)| *at > blocked_at))).await;
    let next = next.expect("the GPU exists").last().expect("a reading").0;
    assert_eq!(next - blocked_at, READING_DEADLINE);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_band_is_reported_at_once() {
    let env = Env::simulated(5);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let heated = FakeGpu::new("heated");
    let _node = start_with(&env, &host, [&heated]).await;
    coordinator.report(|report| !report.gpus.is_empty()).await;
    heated.read_behavior.send_replace(ReadBehavior::Degrees(TOO_HOT));

    let report = coordinator.report(|report| gpu(report, &heated).assessment.band >= Band::Hot).await;
    let reads = heated.reads.borrow().last().expect("a reading").0;
    assert_eq!(reads.elapsed(), READING_TIME, "the report was not sent with the reading: {report:?}");
}
