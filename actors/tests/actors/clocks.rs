//! Tests of clock limits: the governor's commands are applied, and the limits are released however the node exits.

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::{ClockControl, MegaHertz, NodeReport, ShardPhase};
use tokio::time::Instant;

use crate::coordinator::Coordinator;
use crate::gpu::{COOL, ClockBehavior, FakeGpu, HIGHEST_CLOCK, ReadBehavior, TOO_HOT};
use crate::host::{Behavior, FakeHost, in_time, start_with};

/// Waits until the clock is limited to less than its highest.
async fn wait_for_limit(gpu: &FakeGpu) {
    let mut clock = gpu.clock.subscribe();
    in_time(clock.wait_for(|clock| clock.is_some_and(|held| held < HIGHEST_CLOCK)))
        .await
        .expect("the GPU exists");
}

/// Waits until the clock limit is released.
async fn wait_for_release(gpu: &FakeGpu) {
    let mut clock = gpu.clock.subscribe();
    in_time(clock.wait_for(Option::is_none)).await.expect("the GPU exists");
}

/// Waits until this many orders were sent.
async fn wait_for_orders(gpu: &FakeGpu, times: usize) {
    let mut orders = gpu.orders.subscribe();
    in_time(orders.wait_for(|orders| *orders >= times)).await.expect("the GPU exists");
}

/// Returns a GPU that is too hot.
fn hot(name: &str) -> Arc<FakeGpu> {
    let gpu = FakeGpu::new(name);
    gpu.read_behavior.send_replace(ReadBehavior::Degrees(TOO_HOT));
    gpu
}

fn control(report: &NodeReport) -> Option<ClockControl> {
    report.gpus.first().map(|gpu| gpu.assessment.control)
}

#[tokio::test(start_paused = true)]
async fn the_clock_of_a_hot_gpu_is_limited_and_reported_until_it_has_cooled() {
    let env = Env::simulated(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    let _node = start_with(&env, &host, [&gpu]).await;
    wait_for_limit(&gpu).await;

    let report = coordinator.report(|report| control(report) == Some(ClockControl::Governed)).await;
    assert!(report.gpus[0].assessment.target_clock.is_some(), "{report:?}");

    gpu.read_behavior.send_replace(ReadBehavior::Degrees(30));
    wait_for_release(&gpu).await;
    coordinator.report(|report| report.gpus[0].assessment.target_clock.is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_gpu_whose_clock_may_not_be_set_is_only_monitored() {
    let env = Env::simulated(2);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    gpu.clock_behavior.send_replace(ClockBehavior::NotPermitted);

    let mut node = start_with(&env, &host, [&gpu]).await;
    let report = coordinator.report(|report| control(report) == Some(ClockControl::MonitorOnly)).await;
    let later = coordinator.report(|later| later.sequence > report.sequence + 20).await;
    assert_eq!(control(&later), Some(ClockControl::MonitorOnly));

    node.shut_down();
    in_time(node.wait_until_ended()).await;
    assert_eq!(*gpu.orders.borrow(), 1, "no order was sent again, and there was nothing to release");
}

#[tokio::test(start_paused = true)]
async fn a_gpu_whose_clock_may_not_be_set_reports_it_before_it_is_hot() {
    let env = Env::simulated(12);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = FakeGpu::new("cool");
    gpu.clock_behavior.send_replace(ClockBehavior::NotPermitted);
    let _node = start_with(&env, &host, [&gpu]).await;
    coordinator.report(|report| control(report) == Some(ClockControl::MonitorOnly)).await;
}

#[tokio::test(start_paused = true)]
async fn a_clock_limit_of_an_earlier_process_is_released_as_soon_as_the_driver_works() {
    let env = Env::simulated(13);
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = FakeGpu::new("cool");
    gpu.clock.send_replace(Some(MegaHertz(1200)));
    gpu.clock_behavior.send_replace(ClockBehavior::Fails);

    let _node = start_with(&env, &host, [&gpu]).await;
    wait_for_orders(&gpu, 2).await;
    assert_eq!(*gpu.clock.borrow(), Some(MegaHertz(1200)));

    gpu.clock_behavior.send_replace(ClockBehavior::Works);
    wait_for_release(&gpu).await;
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_another_program_has_set_is_not_released_when_the_node_ends() {
    let env = Env::simulated(10);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    let mut node = start_with(&env, &host, [&gpu]).await;
    wait_for_limit(&gpu).await;

    coordinator.report(|report| control(report) == Some(ClockControl::Governed)).await;
    gpu.clock_behavior.send_replace(ClockBehavior::Overridden);
    coordinator.report(|report| control(report) == Some(ClockControl::Foreign)).await;
    gpu.clock_behavior.send_replace(ClockBehavior::Works);
    node.shut_down();
    in_time(node.wait_until_ended()).await;
    assert_eq!((*gpu.clock.borrow(), *gpu.handovers.borrow()), (Some(HIGHEST_CLOCK), 1));
}

#[tokio::test(start_paused = true)]
async fn a_gpu_that_is_held_by_its_power_limit_stays_governed_whatever_its_clock_is() {
    let env = Env::simulated(11);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    gpu.clock_behavior.send_replace(ClockBehavior::LimitsPower);
    let _node = start_with(&env, &host, [&gpu]).await;
    wait_for_orders(&gpu, 1).await;

    // A foreign limit would be detected within seconds.
    let since = Instant::now();
    let report = coordinator.report(|_| since.elapsed() > Duration::from_secs(60)).await;
    assert_eq!(control(&report), Some(ClockControl::Governed));
    assert!(report.gpus[0].assessment.target_clock.is_some(), "{report:?}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_order_is_retried() {
    let env = Env::simulated(3);
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    gpu.clock_behavior.send_replace(ClockBehavior::Fails);

    let _node = start_with(&env, &host, [&gpu]).await;
    wait_for_orders(&gpu, 3).await;
    gpu.clock_behavior.send_replace(ClockBehavior::Works);
    wait_for_limit(&gpu).await;
}

#[tokio::test(start_paused = true)]
async fn a_gpu_whose_readings_wait_for_our_own_order_is_not_fenced() {
    let env = Env::simulated(14);
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = FakeGpu::new("hot");
    let other = FakeGpu::new("other");
    let node = start_with(&env, &host, [&gpu, &other]).await;

    wait_for_orders(&gpu, 1).await;
    gpu.clock_behavior.send_replace(ClockBehavior::DelaysReadings(Duration::from_millis(1900)));
    gpu.read_behavior.send_replace(ReadBehavior::Degrees(TOO_HOT));
    wait_for_limit(&gpu).await;

    let readings = gpu.reads.borrow().len();
    let mut reads = gpu.reads.subscribe();
    in_time(reads.wait_for(|reads| reads.len() > readings + 2)).await.expect("the GPU exists");
    assert_eq!(node.gpus().first_unavailable(&[]), None);

    // Orders that keep failing are no excuse for missing readings.
    gpu.clock_behavior.send_replace(ClockBehavior::DelaysReadings(Duration::from_secs(3600)));
    gpu.read_behavior.send_replace(ReadBehavior::Degrees(COOL));

    let since = Instant::now();
    let mut reads = gpu.reads.subscribe();
    in_time(async {
        while node.gpus().first_unavailable(&[]).is_none() {
            reads.changed().await.expect("the GPU exists");
        }
    })
    .await;

    // Any GPU's readings may be late for 15 s on top of that.
    assert!(since.elapsed() < Duration::from_secs(30 + 15), "{:?}", since.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_order_that_keeps_failing_is_not_taken_for_a_foreign_limit() {
    let env = Env::simulated(15);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    gpu.clock_behavior.send_replace(ClockBehavior::Fails);

    let _node = start_with(&env, &host, [&gpu]).await;
    let since = Instant::now();
    let report = coordinator.report(|_| since.elapsed() > Duration::from_secs(60)).await;
    assert_eq!(control(&report), Some(ClockControl::Governed));

    let orders = *gpu.orders.borrow();
    assert!((5..40).contains(&orders), "{orders} orders in a minute");

    gpu.clock_behavior.send_replace(ClockBehavior::Works);
    wait_for_limit(&gpu).await;
}

#[tokio::test(start_paused = true)]
async fn a_blocked_order_delays_no_reading() {
    let env = Env::simulated(4);
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    gpu.clock_behavior.send_replace(ClockBehavior::Blocks);
    let _node = start_with(&env, &host, [&gpu]).await;
    wait_for_orders(&gpu, 1).await;

    let before = gpu.reads.borrow().len();
    wait_for_orders(&gpu, 2).await;
    let readings = gpu.reads.borrow().len() - before;
    assert!(readings >= 10, "{readings} readings while an order was being applied");

    gpu.clock_behavior.send_replace(ClockBehavior::Works);
    wait_for_limit(&gpu).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_shut_down_releases_its_clock_limits_after_its_shards_have_finished() {
    let env = Env::simulated(5);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpus = [hot("gpu-0"), hot("gpu-1")];
    let mut node = start_with(&env, &host, &gpus).await;
    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;

    for gpu in &gpus {
        wait_for_limit(gpu).await;
    }

    host.behavior.send_replace(Behavior::DrainWaits);
    node.shut_down();
    coordinator.phase(1, 1, ShardPhase::Draining).await;
    assert!(gpus.iter().all(|gpu| gpu.clock.borrow().is_some()), "the shard still heats its GPU");

    host.behavior.send_replace(Behavior::Healthy);
    in_time(node.wait_until_ended()).await;
    assert!(gpus.iter().all(|gpu| gpu.clock.borrow().is_none()));
}

#[tokio::test(start_paused = true)]
async fn a_failed_release_is_tried_once_more_before_the_node_has_ended() {
    let env = Env::simulated(6);
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    let mut node = start_with(&env, &host, [&gpu]).await;
    wait_for_limit(&gpu).await;
    gpu.clock_behavior.send_replace(ClockBehavior::Blocks);

    let orders = *gpu.orders.borrow();
    node.shut_down();
    wait_for_orders(&gpu, orders + 1).await;
    gpu.clock_behavior.send_replace(ClockBehavior::Works);
    in_time(node.wait_until_ended()).await;
    assert_eq!(*gpu.clock.borrow(), None);
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_releases_no_clock_limit_does_not_stop_the_node_from_ending() {
    let env = Env::simulated(7);
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    let mut node = start_with(&env, &host, [&gpu]).await;

    wait_for_limit(&gpu).await;
    gpu.clock_behavior.send_replace(ClockBehavior::Blocks);
    gpu.read_behavior.send_replace(ReadBehavior::Blocks);
    node.shut_down();
    in_time(node.wait_until_ended()).await;
    assert!(gpu.clock.borrow().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_gpu_actor_that_panics_releases_its_clock_limit_and_its_successor_sets_it_again() {
    let env = Env::simulated(8);
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    let _node = start_with(&env, &host, [&gpu]).await;

    wait_for_limit(&gpu).await;
    gpu.read_behavior.send_replace(ReadBehavior::Panics);
    wait_for_release(&gpu).await;
    gpu.read_behavior.send_replace(ReadBehavior::Degrees(TOO_HOT));
    wait_for_limit(&gpu).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_ends_because_of_a_failed_service_drains_its_shards_and_releases_its_clock_limits() {
    let env = Env::simulated(9);
    let coordinator = Coordinator::start(&env).await;
    let (host, mut log) = FakeHost::new(Behavior::Healthy);
    let broken = FakeGpu::new("broken");
    let held = hot("held");
    let mut node = start_with(&env, &host, [&broken, &held]).await;

    coordinator.assign(5, &[(1, 1)]);
    coordinator.phase(1, 1, ShardPhase::Ready).await;
    wait_for_limit(&held).await;
    broken.read_behavior.send_replace(ReadBehavior::Panics);
    in_time(node.wait_until_ended()).await;
    assert_eq!(*held.clock.borrow(), None);

    let log = crate::host::entries(&mut log);
    assert!(log.iter().any(|line| line == "drained replica-1 g1"), "{log:?}");
}

#[tokio::test(start_paused = true)]
async fn a_clock_limit_that_the_driver_has_forgotten_is_set_again() {
    let env = Env::simulated(1);
    let coordinator = Coordinator::start(&env).await;
    let (host, _log) = FakeHost::new(Behavior::Healthy);
    let gpu = hot("hot");
    let _node = start_with(&env, &host, [&gpu]).await;

    wait_for_limit(&gpu).await;
    gpu.clock.send_replace(None);
    gpu.forgotten.send_replace(true);
    wait_for_limit(&gpu).await;

    let report = coordinator.report(|report| report.gpus[0].reading.core_clock.live().is_some()).await;
    assert_eq!(control(&report), Some(ClockControl::Governed));
}
