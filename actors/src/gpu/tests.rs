//! Tests of a GPU actor that is killed, including during a clock command. Whole-node tests cannot reach these cases.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_control::{ClockLimitMethod, ClockOrder, GpuActivity};
use helixflow_model::{
    DeviceKind, GpuId, GpuInfo, GpuLimits, GpuReading, LoadReport, MegaHertz, MilliCelsius, NumericsClass,
    Permille, SensorValue,
};
use ractor::Actor;
use tokio::sync::{mpsc, watch};

use super::actor::{GpuActor, GpuPlan};
use super::clock::{Clock, ClockLimitGuard};
use super::{ClockError, Gpu, GpuAccessError};
use crate::host::{EngineStop, RunningShard};
use crate::shard_table::ShardTable;
use crate::tree::{ActorKind, ActorTree};

/// The time that it takes to set the clock.
const SETTING_TIME: Duration = Duration::from_millis(20);

/// A GPU that is too hot and accepts every clock limit.
struct HotGpu {
    info: GpuInfo,
    /// The clock limits that were set, in order.
    set: watch::Sender<Vec<Option<MegaHertz>>>,
    /// How often the clock was left to another program.
    handovers: watch::Sender<usize>,
}

impl HotGpu {
    fn new() -> Arc<Self> {
        let degrees = |degrees: i32| Some(MilliCelsius(degrees * 1000));
        let limits = GpuLimits {
            operating: degrees(87),
            slowdown: degrees(90),
            min_clock: Some(MegaHertz(210)),
            max_clock: Some(MegaHertz(1980)),
            ..GpuLimits::default()
        };

        let gpu = GpuId::new("hot").expect("a valid name");
        let info = GpuInfo { gpu, name: "hot".to_owned(), kind: DeviceKind::Simulated, limits };
        Arc::new(Self { info, set: watch::Sender::default(), handovers: watch::Sender::default() })
    }

    fn clock(&self) -> Option<MegaHertz> {
        self.set.borrow().last().copied().flatten()
    }
}

impl Gpu for HotGpu {
    fn info(&self) -> &GpuInfo {
        &self.info
    }

    fn read(&self) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        let clock = self.clock().unwrap_or(MegaHertz(1980));
        let reading = GpuReading {
            core: SensorValue::Live(MilliCelsius(92_000)),
            core_clock: SensorValue::Live(clock),
            utilization: SensorValue::Live(Permille(990)),
            ..GpuReading::default()
        };
        std::future::ready(Ok(reading)).boxed()
    }

    fn limit_clock(&self, clock: Option<MegaHertz>) -> BoxFuture<'_, Result<ClockLimitMethod, ClockError>> {
        async move {
            tokio::time::sleep(SETTING_TIME).await;
            self.set.send_modify(|set| set.push(clock));
            Ok(ClockLimitMethod::Clock)
        }
        .boxed()
    }

    fn forget_clock_limit(&self) {
        self.handovers.send_modify(|handovers| *handovers += 1);
    }
}

/// A shard that never exists.
enum NoShard {}

impl RunningShard for NoShard {
    fn numerics(&self) -> NumericsClass {
        match *self {}
    }

    fn load(&self) -> LoadReport {
        match *self {}
    }

    fn requests(&self) -> watch::Receiver<()> {
        match *self {}
    }

    fn progress(&self) -> u64 {
        match *self {}
    }

    async fn check(&self) -> Result<(), EngineStop> {
        match *self {}
    }

    async fn wait_until_idle(&self) {
        match *self {}
    }
}

/// Waits for the running releases, as the node does when it ends.
async fn all_released(releases: mpsc::Sender<Infallible>, mut released: mpsc::Receiver<Infallible>) {
    drop(releases);
    tokio::time::timeout(Duration::from_secs(60), released.recv()).await.expect("an end");
}

#[tokio::test(start_paused = true)]
async fn a_killed_actor_releases_its_clock_limit() {
    let gpu = HotGpu::new();
    let (releases, released) = mpsc::channel(1);
    let plan = GpuPlan {
        power: crate::power::NodePower::open(
            Arc::new(helixflow_env::disk::MemoryDisk::default()),
            "/node".as_ref(),
            &[],
            None,
        )
        .unwrap(),
        clock: Arc::new(Clock::new(gpu.clone())),
        releases: releases.clone(),
        readings: watch::Sender::default(),
        shards: watch::Sender::new(ShardTable::<NoShard>::new()).subscribe(),
        alarm: watch::Sender::new(()),
        activity: GpuActivity::new(&Default::default()),
        holds: Arc::new(super::HoldFile::open(
            Arc::new(helixflow_env::disk::MemoryDisk::default()),
            "/node".as_ref(),
        )),
        desk: Arc::new(super::GpuDesk::new(gpu.info().clone())),
        started: helixflow_model::UnixMillis(0),
        telemetry: watch::Sender::default().subscribe(),
        status: ActorTree::new().status(ActorKind::Gpu, "hot"),
    };

    let (actor, ended) = GpuActor::spawn(None, GpuActor(PhantomData), plan).await.expect("an actor");
    gpu.set.subscribe().wait_for(|set| !set.is_empty()).await.expect("the GPU exists");
    actor.kill();
    ended.await.expect("an end");
    assert!(gpu.clock().is_some(), "the release has not run yet");

    all_released(releases, released).await;
    assert_eq!(gpu.clock(), None);
}

#[tokio::test(start_paused = true)]
async fn an_order_that_is_being_applied_never_takes_effect_after_the_release() {
    let limit = Some(MegaHertz(1000));

    // Dropped before the order starts, while it is applied, and afterwards.
    for (wait, set) in [
        (None, vec![None]),
        (Some(SETTING_TIME / 2), vec![None]),
        (Some(SETTING_TIME * 2), vec![limit, None]),
    ] {
        let gpu = HotGpu::new();
        let (releases, released) = mpsc::channel(1);
        let mut guard = ClockLimitGuard::new(Arc::new(Clock::new(gpu.clone())), releases.clone());
        guard.step(Some(ClockOrder::Limit(MegaHertz(1000))), drop);
        if let Some(wait) = wait {
            tokio::time::sleep(wait).await;
        }

        drop(guard);
        all_released(releases, released).await;
        tokio::time::sleep(SETTING_TIME * 4).await;
        assert_eq!(*gpu.set.borrow(), set, "{wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_foreign_clock_is_left_once_and_an_order_that_is_being_applied_is_released_all_the_same() {
    let limit = Some(MegaHertz(1000));
    for (wait, handovers, set) in
        [(SETTING_TIME * 2, 1, vec![limit]), (SETTING_TIME / 2, 0, vec![limit, None])]
    {
        let gpu = HotGpu::new();
        let (releases, released) = mpsc::channel(1);
        let mut guard = ClockLimitGuard::new(Arc::new(Clock::new(gpu.clone())), releases.clone());
        let (done, mut outcomes) = mpsc::channel(1);
        guard.step(Some(ClockOrder::Limit(MegaHertz(1000))), move |outcome| drop(done.try_send(outcome)));
        tokio::time::sleep(wait).await;

        if let Ok(outcome) = outcomes.try_recv() {
            guard.finish(&outcome);
        }

        guard.yield_clock();
        if let Some(outcome) = outcomes.recv().await {
            guard.finish(&outcome);
        }

        guard.yield_clock();
        drop(guard);
        all_released(releases, released).await;
        assert_eq!((*gpu.handovers.borrow(), gpu.set.borrow().clone()), (handovers, set), "{wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_was_never_set_is_not_released() {
    let gpu = HotGpu::new();
    let (releases, released) = mpsc::channel(1);
    drop(ClockLimitGuard::new(Arc::new(Clock::new(gpu.clone())), releases.clone()));
    all_released(releases, released).await;
    assert!(gpu.set.borrow().is_empty());
}
