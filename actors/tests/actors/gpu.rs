//! A scriptable fake GPU: its reads and clock calls succeed, fail, block or panic.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_actors::{ClockError, Gpu, GpuAccessError};
use helixflow_control::ClockLimitMethod;
use helixflow_model::{
    ClockReasons, DeviceKind, GpuId, GpuInfo, GpuLimits, GpuReading, MegaHertz, MilliCelsius, MilliWatts,
    Permille, SensorValue,
};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a reading takes; chosen so that readings never coincide with reports.
pub(crate) const READING_TIME: Duration = Duration::from_millis(7);
/// How long it takes to set a clock.
const SETTING_TIME: Duration = Duration::from_millis(20);
/// The clock of a GPU without a limit.
pub(crate) const HIGHEST_CLOCK: MegaHertz = MegaHertz(1980);
/// The temperature of an idle GPU, in degrees.
pub(crate) const COOL: i32 = 40;
/// A temperature at which every GPU throttles.
pub(crate) const TOO_HOT: i32 = 92;

/// What a reading does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadBehavior {
    /// Returns this temperature, in whole degrees.
    Degrees(i32),
    /// Never returns.
    Blocks,
    /// Returns an error.
    Fails,
    Panics,
}

/// What an order to the clock does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClockBehavior {
    Works,
    Fails,
    NotPermitted,
    /// Another program sets another clock at once.
    Overridden,
    /// The power limit is lowered, and the clock stays the same.
    LimitsPower,
    Blocks,
    /// Works after this time, in which no reading comes.
    DelaysReadings(Duration),
}

pub(crate) struct FakeGpu {
    info: GpuInfo,
    pub(crate) read_behavior: watch::Sender<ReadBehavior>,
    pub(crate) clock_behavior: watch::Sender<ClockBehavior>,
    /// The present clock limit.
    pub(crate) clock: watch::Sender<Option<MegaHertz>>,
    /// The number of orders, whether they worked or not.
    pub(crate) orders: watch::Sender<usize>,
    /// Whether the driver has forgotten the limit.
    pub(crate) forgotten: watch::Sender<bool>,
    /// How often the clock was left to another program.
    pub(crate) handovers: watch::Sender<usize>,
    /// Whether readings wait for an order.
    busy: watch::Sender<bool>,
    /// When each reading was requested, and whether it blocked.
    pub(crate) reads: watch::Sender<Vec<(Instant, bool)>>,
}

impl FakeGpu {
    pub(crate) fn new(name: &str) -> Arc<Self> {
        let degrees = |degrees| Some(MilliCelsius(degrees * 1000));
        let limits = GpuLimits {
            operating: degrees(87),
            slowdown: degrees(90),
            shutdown: degrees(95),
            min_clock: Some(MegaHertz(210)),
            max_clock: Some(HIGHEST_CLOCK),
            ..GpuLimits::default()
        };

        let gpu = GpuId::new(name).expect("a valid name");
        Arc::new(Self {
            info: GpuInfo { gpu, name: "fake".to_owned(), kind: DeviceKind::Simulated, limits },
            read_behavior: watch::Sender::new(ReadBehavior::Degrees(COOL)),
            clock_behavior: watch::Sender::new(ClockBehavior::Works),
            clock: watch::Sender::new(None),
            orders: watch::Sender::new(0),
            forgotten: watch::Sender::new(false),
            handovers: watch::Sender::new(0),
            busy: watch::Sender::new(false),
            reads: watch::Sender::new(Vec::new()),
        })
    }

    pub(crate) fn id(&self) -> &GpuId {
        &self.info.gpu
    }

    /// Makes readings block, and returns when the first blocked one was requested.
    pub(crate) async fn next_blocked_read(&self) -> Instant {
        self.read_behavior.send_replace(ReadBehavior::Blocks);
        let mut reads = self.reads.subscribe();
        let blocked = reads.wait_for(|reads| reads.last().is_some_and(|(_, blocks)| *blocks)).await;
        let blocked = blocked.expect("the GPU exists");
        blocked.last().expect("a reading").0
    }
}

impl Gpu for FakeGpu {
    fn info(&self) -> &GpuInfo {
        &self.info
    }

    fn read(&self) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        let behavior = *self.read_behavior.borrow();
        self.reads.send_modify(|reads| reads.push((Instant::now(), behavior == ReadBehavior::Blocks)));
        let clock = self.clock.borrow().unwrap_or(HIGHEST_CLOCK);
        async move {
            let degrees = match behavior {
                ReadBehavior::Degrees(degrees) => degrees,
                ReadBehavior::Blocks => std::future::pending().await,
                ReadBehavior::Fails => return Err("the GPU is lost".into()),
                ReadBehavior::Panics => panic!("the GPU is on fire"),
            };

            let _ = self.busy.subscribe().wait_for(|busy| !busy).await;
            tokio::time::sleep(READING_TIME).await;
            let is_hot = degrees > COOL;
            Ok(GpuReading {
                core: SensorValue::Live(MilliCelsius(degrees * 1000)),
                power: SensorValue::Live(MilliWatts(if is_hot { 650_000 } else { 70_000 })),
                core_clock: SensorValue::Live(clock),
                utilization: SensorValue::Live(Permille(if is_hot { 990 } else { 0 })),
                reasons: SensorValue::Live(ClockReasons::default()),
                ..GpuReading::default()
            })
        }
        .boxed()
    }

    fn limit_clock(&self, clock: Option<MegaHertz>) -> BoxFuture<'_, Result<ClockLimitMethod, ClockError>> {
        let behavior = *self.clock_behavior.borrow();
        self.orders.send_modify(|orders| *orders += 1);

        async move {
            match behavior {
                ClockBehavior::Works => {
                    tokio::time::sleep(SETTING_TIME).await;
                    self.clock.send_replace(clock);
                    Ok(ClockLimitMethod::Clock)
                }
                ClockBehavior::DelaysReadings(time) => {
                    self.busy.send_replace(true);
                    tokio::time::sleep(time).await;
                    self.clock.send_replace(clock);
                    self.busy.send_replace(false);
                    Ok(ClockLimitMethod::Clock)
                }
                ClockBehavior::Overridden => {
                    self.clock.send_replace(Some(HIGHEST_CLOCK));
                    Ok(ClockLimitMethod::Clock)
                }
                ClockBehavior::LimitsPower => Ok(ClockLimitMethod::Power),
                ClockBehavior::Fails => Err(ClockError::Failed("not today".into())),
                ClockBehavior::NotPermitted => {
                    Err(ClockError::NotPermitted { why: "only root may set clocks".to_owned() })
                }
                ClockBehavior::Blocks => std::future::pending().await,
            }
        }
        .boxed()
    }

    fn may_have_forgotten_limit(&self) -> bool {
        self.forgotten.send_replace(false)
    }

    fn forget_clock_limit(&self) {
        self.handovers.send_modify(|handovers| *handovers += 1);
    }
}
