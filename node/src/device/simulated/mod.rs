//! Simulated GPUs for machines without a GPU: a physical model in real time, heated by the CPU's work.
//!
//! ```text
//! config     the section of the node's configuration     http_control  the true state, other air, and faults, over HTTP
//! real_time  one model, which catches up when accessed   pace          slows a replica down to the speed of its GPU
//! ```
//!
//! There is no background task, so the GPUs of an idle node cost nothing.

mod config;
mod http_control;
mod pace;
mod real_time;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures::future::BoxFuture;
use helixflow_actors::{ClockError, Gpu, GpuAccessError, GpuLost};
use helixflow_control::ClockLimitMethod;
use helixflow_model::{
    Bytes, DeviceId, DeviceKind, DeviceReading, GpuId, GpuInfo, GpuReading, InvalidName, MegaHertz, Partition,
};
use helixflow_physics::{Airflow, GpuFault, L4, Parameters, SensorReadError, ThermalModel};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use config::SimulatedConfig;
pub(crate) use http_control::router;
pub(crate) use pace::GpuPace;
use real_time::RealTimeGpu;

use super::topology::GpuLinks;

/// A GPU that stands in for a GPU.
pub(crate) struct SimulatedGpu {
    info: GpuInfo,
    device: DeviceId,
    /// The number of GPUs that the machine's memory is divided between.
    gpus: u64,
    /// The configured air.
    default_air: Airflow,
    model: Mutex<RealTimeGpu>,
    /// Whether an experiment has locked its clock.
    is_locked: AtomicBool,
}

/// Returns the configured GPUs, named `simulated-0` and so on.
pub(crate) fn gpus(config: &SimulatedConfig) -> Result<Vec<Arc<SimulatedGpu>>, InvalidName> {
    let product = config.product();
    (0..config.gpus).map(|number| SimulatedGpu::new(product, config, number).map(Arc::new)).collect()
}

/// Returns the links of a server with four GPUs for each CPU socket. All products but the L4 have a fabric between all GPUs.
pub(super) fn links(config: &SimulatedConfig) -> Vec<GpuLinks> {
    let fabric = (config.product().key != L4.key).then(|| "switch".to_owned());
    let links =
        |number| GpuLinks { fabric: fabric.iter().cloned().collect(), numa_node: format!("{}", number / 4) };
    (0..config.gpus).map(links).collect()
}

impl SimulatedGpu {
    fn new(product: Parameters, config: &SimulatedConfig, number: u16) -> Result<Self, InvalidName> {
        let id = format!("simulated-{number}");
        let seed = config.seed.wrapping_add(u64::from(number));
        let product = product.varied(seed);
        let info = GpuInfo {
            gpu: GpuId::new(id.as_str())?,
            name: format!("{} (simulated)", product.name),
            kind: DeviceKind::Simulated,
            limits: product.limits(),
        };

        let air = Airflow { inlet: config.inlet, ..Airflow::default() };
        Ok(Self {
            info,
            device: DeviceId::new(id)?,
            gpus: u64::from(config.gpus),
            default_air: air,
            model: Mutex::new(RealTimeGpu::new(ThermalModel::new(product, air, seed))),
            is_locked: AtomicBool::new(false),
        })
    }

    /// Sets its air and its faults, and turns it on again if it has turned itself off.
    fn update(&self, air: Airflow, faults: &[GpuFault], now: Instant) {
        let mut model = self.model.lock();
        let model = model.catch_up(now);
        model.set_airflow(air);

        let is_cleared = |fault: &GpuFault| !faults.contains(fault);
        model.faults().into_iter().filter(is_cleared).for_each(|fault| model.clear_fault(fault));
        faults.iter().for_each(|fault| model.inject_fault(*fault));

        if model.true_state().turned_off {
            model.power_cycle();
        }
    }

    /// Locks the clock behind the node's back, or ends such a lock.
    fn lock_clock(&self, clock: Option<MegaHertz>, now: Instant) {
        if self.is_locked.swap(clock.is_some(), Relaxed) || clock.is_some() {
            self.model.lock().catch_up(now).set_clock_limit(clock);
        }
    }

    fn read_now(&self) -> Result<GpuReading, SensorReadError> {
        let reading = self.model.lock().catch_up(Instant::now()).reading()?;
        Ok(GpuReading { devices: vec![self.memory()], ..reading })
    }

    fn memory(&self) -> DeviceReading {
        let Memory { total, used } = memory();
        DeviceReading {
            device: self.device.clone(),
            partition: Partition::Whole,
            memory_total: Bytes(total.0 / self.gpus),
            memory_used: Bytes(used.0 / self.gpus),
        }
    }
}

/// The machine's memory.
pub(super) struct Memory {
    pub(super) total: Bytes,
    used: Bytes,
}

/// Reads the machine's memory from the kernel.
pub(super) fn memory() -> Memory {
    let info = rustix::system::sysinfo();
    let bytes = |units: u64| Bytes(units.saturating_mul(u64::from(info.mem_unit)));
    let free = info.freeram.saturating_add(info.bufferram);
    Memory { total: bytes(info.totalram), used: bytes(info.totalram.saturating_sub(free)) }
}

impl Gpu for SimulatedGpu {
    fn info(&self) -> &GpuInfo {
        &self.info
    }

    fn read(&self) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        Box::pin(async {
            match self.read_now() {
                Ok(reading) => Ok(reading),
                // Like a hanging driver: the caller has a timeout.
                Err(SensorReadError::Blocked) => std::future::pending().await,
                Err(lost) => Err(GpuLost(lost.into()).into()),
            }
        })
    }

    fn limit_clock(&self, clock: Option<MegaHertz>) -> BoxFuture<'_, Result<ClockLimitMethod, ClockError>> {
        Box::pin(async move {
            let outcome = {
                let mut model = self.model.lock();
                let model = model.catch_up(Instant::now());
                model.check_readable().map(|()| model.set_clock_limit(clock))
            };

            match outcome {
                Ok(()) => Ok(ClockLimitMethod::Clock),
                Err(SensorReadError::Blocked) => std::future::pending().await,
                Err(lost) => Err(ClockError::Failed(lost.into())),
            }
        })
    }

    fn forget_clock_limit(&self) {
        // Nothing to forget: the model ends with the node.
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use helixflow_engine::Throttle;
    use helixflow_engine::schedule::StepStats;
    use helixflow_model::{ClockReasons, MilliCelsius};

    use super::*;

    const DECODE: StepStats = StepStats { rows: 4, tokens: 4 };

    fn gpu(config: &SimulatedConfig) -> Arc<SimulatedGpu> {
        gpus(config).expect("valid names").remove(0)
    }

    async fn core(gpu: &SimulatedGpu) -> MilliCelsius {
        gpu.read().await.expect("a GPU that responds").core.live().expect("a temperature")
    }

    /// Works for this many seconds, with a reading a second as its actor does; returns the last delay.
    async fn work(gpu: &Arc<SimulatedGpu>, seconds: u32) -> Duration {
        let mut pace = GpuPace::new(Arc::clone(gpu));
        let mut delay = Duration::ZERO;
        for _ in 0..seconds {
            delay = pace.delay(DECODE, Duration::from_secs(1));
            tokio::time::sleep(Duration::from_secs(1) + delay).await;
            core(gpu).await;
        }

        delay
    }

    #[tokio::test(start_paused = true)]
    async fn a_cool_gpu_adds_no_rest_and_is_heated_by_work() {
        let gpu = gpu(&SimulatedConfig::default());
        let before = core(&gpu).await;
        assert_eq!(work(&gpu, 120).await, Duration::ZERO);

        let reading = gpu.read().await.expect("a reading");
        assert!(reading.core.live().expect("a temperature").0 > before.0 + 15_000, "{reading:?}");
        assert_eq!(reading.utilization.live().map(|share| share.0), Some(1000));

        tokio::time::sleep(Duration::from_secs(600)).await;
        let reading = gpu.read().await.expect("a reading");
        assert!((reading.core.live().expect("a temperature").0 - before.0).abs() <= 2_000, "{reading:?}");
        assert_eq!(reading.reasons.live(), Some(ClockReasons::IDLE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lower_clock_makes_the_replica_rest() {
        let gpu = gpu(&SimulatedConfig::default());
        work(&gpu, 2).await;
        gpu.limit_clock(Some(MegaHertz(495))).await.expect("permitted");

        // A quarter of the highest clock, too low to keep the memory busy.
        let delay = work(&gpu, 3).await;
        assert!(delay > Duration::from_millis(900) && delay <= Duration::from_secs(2), "{delay:?}");

        gpu.limit_clock(None).await.expect("permitted");
        work(&gpu, 1).await;
        assert_eq!(work(&gpu, 1).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_gpu_is_idle_soon_after_two_busy_replicas_end() {
        let gpu = gpu(&SimulatedConfig::default());
        let mut paces = [(); 2].map(|()| GpuPace::new(Arc::clone(&gpu)));
        for _ in 0..120 {
            let delays = paces.each_mut().map(|pace| pace.delay(DECODE, Duration::from_secs(1)));
            tokio::time::sleep(Duration::from_secs(1) + delays[0].max(delays[1])).await;
            core(&gpu).await;
        }

        tokio::time::sleep(Duration::from_secs(10)).await;
        core(&gpu).await;
        tokio::time::sleep(Duration::from_secs(5)).await;

        let reading = gpu.read().await.expect("a reading");
        assert_eq!(reading.reasons.live(), Some(ClockReasons::IDLE), "{reading:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn hot_air_brings_a_loaded_gpu_to_its_limit() {
        let gpu = gpu(&SimulatedConfig { inlet: 60.0, ..SimulatedConfig::default() });
        assert!(work(&gpu, 900).await > Duration::ZERO);
        let reading = gpu.read().await.expect("a reading");
        assert!(reading.reasons.live().is_some_and(ClockReasons::is_thermal), "{reading:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_gpu_never_responds_and_a_lost_one_returns_an_error() {
        let gpu = gpu(&SimulatedConfig::default());
        let air = Airflow::default();
        gpu.update(air, &[GpuFault::BlockedCall], Instant::now());
        assert!(tokio::time::timeout(Duration::from_secs(3600), gpu.read()).await.is_err());
        assert!(tokio::time::timeout(Duration::from_secs(3600), gpu.limit_clock(None)).await.is_err());

        gpu.update(air, &[GpuFault::OffTheBus], Instant::now());
        let lost = gpu.read().await.map_err(|error| error.to_string());
        assert!(lost.is_err_and(|message| message.contains("fallen off the bus")));

        gpu.update(air, &[], Instant::now());
        core(&gpu).await;
    }

    #[tokio::test]
    async fn gpus_share_the_machines_memory() {
        let all = gpus(&SimulatedConfig { gpus: 4, ..SimulatedConfig::default() }).expect("valid names");
        let ids: Vec<&str> = all.iter().map(|gpu| gpu.info.gpu.as_str()).collect();
        assert_eq!(ids, ["simulated-0", "simulated-1", "simulated-2", "simulated-3"]);

        let mut total = 0;
        for gpu in &all {
            let reading = gpu.read().await.expect("a reading");
            let device = reading.devices.first().expect("its memory");
            assert!(device.memory_used <= device.memory_total);
            total += device.memory_total.0;
        }

        assert!(total <= memory().total.0 && total + 4 > memory().total.0);
    }
}
