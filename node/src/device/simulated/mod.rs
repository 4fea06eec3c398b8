//! Simulated boards for machines without a GPU: a physical model in real time, heated by the CPU's work.
//!
//! ```text
//! config     the section of the node's configuration     http_control  the true state, other air, and faults, over HTTP
//! real_time  one model, which catches up when accessed   pace          slows a replica down to the speed of its board
//! ```
//!
//! There is no background task, so the boards of an idle node cost nothing.

mod config;
mod http_control;
mod pace;
mod real_time;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures::future::BoxFuture;
use helixflow_actors::{Board, BoardError, ClockError};
use helixflow_control::ClockLimitMethod;
use helixflow_model::{
    BoardId, BoardInfo, BoardReading, Bytes, DeviceId, DeviceKind, DeviceReading, InvalidName, MegaHertz,
    Partition,
};
use helixflow_physics::{Airflow, BoardFault, BoardModel, Parameters, SensorReadError};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use config::SimulatedConfig;
pub(crate) use http_control::router;
pub(crate) use pace::BoardPace;
use real_time::RealTimeBoard;

/// A board that stands in for a GPU.
pub(crate) struct SimulatedBoard {
    info: BoardInfo,
    device: DeviceId,
    /// The number of boards that the machine's memory is divided between.
    boards: u64,
    /// The configured air.
    default_air: Airflow,
    model: Mutex<RealTimeBoard>,
    /// Whether an experiment has locked its clock.
    is_locked: AtomicBool,
}

/// Returns the configured boards, named `simulated-0` and so on.
pub(crate) fn boards(config: &SimulatedConfig) -> Result<Vec<Arc<SimulatedBoard>>, InvalidName> {
    let product = config.product();
    (0..config.boards).map(|number| SimulatedBoard::new(product, config, number).map(Arc::new)).collect()
}

impl SimulatedBoard {
    fn new(product: Parameters, config: &SimulatedConfig, number: u16) -> Result<Self, InvalidName> {
        let id = format!("simulated-{number}");
        let seed = config.seed.wrapping_add(u64::from(number));
        let product = product.varied(seed);
        let info = BoardInfo {
            board: BoardId::new(id.as_str())?,
            name: format!("{} (simulated)", product.name),
            kind: DeviceKind::Simulated,
            limits: product.limits(),
        };
        let air = Airflow { inlet: config.inlet, ..Airflow::default() };
        Ok(Self {
            info,
            device: DeviceId::new(id)?,
            boards: u64::from(config.boards),
            default_air: air,
            model: Mutex::new(RealTimeBoard::new(BoardModel::new(product, air, seed))),
            is_locked: AtomicBool::new(false),
        })
    }

    /// Sets its air and its faults, and turns it on again if it has turned itself off.
    fn update(&self, air: Airflow, faults: &[BoardFault], now: Instant) {
        let mut model = self.model.lock();
        let model = model.catch_up(now);
        model.set_airflow(air);
        let is_cleared = |fault: &BoardFault| !faults.contains(fault);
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

    fn read_now(&self) -> Result<BoardReading, SensorReadError> {
        let reading = self.model.lock().catch_up(Instant::now()).reading()?;
        Ok(BoardReading { devices: vec![self.memory()], ..reading })
    }

    fn memory(&self) -> DeviceReading {
        let Memory { total, used } = memory();
        DeviceReading {
            device: self.device.clone(),
            partition: Partition::Whole,
            memory_total: Bytes(total.0 / self.boards),
            memory_used: Bytes(used.0 / self.boards),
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

impl Board for SimulatedBoard {
    fn info(&self) -> &BoardInfo {
        &self.info
    }

    fn read(&self) -> BoxFuture<'_, Result<BoardReading, BoardError>> {
        Box::pin(async {
            match self.read_now() {
                Ok(reading) => Ok(reading),
                // Like a hanging driver: the caller has a timeout.
                Err(SensorReadError::Blocked) => std::future::pending().await,
                Err(lost) => Err(lost.into()),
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

    fn board(config: &SimulatedConfig) -> Arc<SimulatedBoard> {
        boards(config).expect("valid names").remove(0)
    }

    async fn core(board: &SimulatedBoard) -> MilliCelsius {
        board.read().await.expect("a board that responds").core.live().expect("a temperature")
    }

    /// Works for this many seconds, with a reading a second as its actor does; returns the last delay.
    async fn work(board: &Arc<SimulatedBoard>, seconds: u32) -> Duration {
        let mut pace = BoardPace::new(Arc::clone(board));
        let mut delay = Duration::ZERO;
        for _ in 0..seconds {
            delay = pace.delay(DECODE, Duration::from_secs(1));
            tokio::time::sleep(Duration::from_secs(1) + delay).await;
            core(board).await;
        }
        delay
    }

    #[tokio::test(start_paused = true)]
    async fn a_cool_board_adds_no_rest_and_is_heated_by_work() {
        let board = board(&SimulatedConfig::default());
        let before = core(&board).await;
        assert_eq!(work(&board, 120).await, Duration::ZERO);
        let reading = board.read().await.expect("a reading");
        assert!(reading.core.live().expect("a temperature").0 > before.0 + 15_000, "{reading:?}");
        assert_eq!(reading.utilization.live().map(|share| share.0), Some(1000));
        tokio::time::sleep(Duration::from_secs(600)).await;
        let reading = board.read().await.expect("a reading");
        assert!((reading.core.live().expect("a temperature").0 - before.0).abs() <= 2_000, "{reading:?}");
        assert_eq!(reading.reasons.live(), Some(ClockReasons::IDLE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lower_clock_makes_the_replica_rest() {
        let board = board(&SimulatedConfig::default());
        work(&board, 2).await;
        board.limit_clock(Some(MegaHertz(495))).await.expect("permitted");
        // A quarter of the highest clock, too low to keep the memory busy.
        let delay = work(&board, 3).await;
        assert!(delay > Duration::from_millis(900) && delay <= Duration::from_secs(2), "{delay:?}");
        board.limit_clock(None).await.expect("permitted");
        work(&board, 1).await;
        assert_eq!(work(&board, 1).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_board_is_idle_soon_after_two_busy_replicas_end() {
        let board = board(&SimulatedConfig::default());
        let mut paces = [(); 2].map(|()| BoardPace::new(Arc::clone(&board)));
        for _ in 0..120 {
            let delays = paces.each_mut().map(|pace| pace.delay(DECODE, Duration::from_secs(1)));
            tokio::time::sleep(Duration::from_secs(1) + delays[0].max(delays[1])).await;
            core(&board).await;
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        core(&board).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let reading = board.read().await.expect("a reading");
        assert_eq!(reading.reasons.live(), Some(ClockReasons::IDLE), "{reading:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn hot_air_brings_a_loaded_board_to_its_limit() {
        let board = board(&SimulatedConfig { inlet: 60.0, ..SimulatedConfig::default() });
        assert!(work(&board, 900).await > Duration::ZERO);
        let reading = board.read().await.expect("a reading");
        assert!(reading.reasons.live().is_some_and(ClockReasons::is_thermal), "{reading:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_board_never_responds_and_a_lost_one_returns_an_error() {
        let board = board(&SimulatedConfig::default());
        let air = Airflow::default();
        board.update(air, &[BoardFault::BlockedCall], Instant::now());
        assert!(tokio::time::timeout(Duration::from_secs(3600), board.read()).await.is_err());
        assert!(tokio::time::timeout(Duration::from_secs(3600), board.limit_clock(None)).await.is_err());
        board.update(air, &[BoardFault::OffTheBus], Instant::now());
        let lost = board.read().await.map_err(|error| error.to_string());
        assert!(lost.is_err_and(|message| message.contains("fallen off the bus")));
        board.update(air, &[], Instant::now());
        core(&board).await;
    }

    #[tokio::test]
    async fn boards_share_the_machines_memory() {
        let all = boards(&SimulatedConfig { boards: 4, ..SimulatedConfig::default() }).expect("valid names");
        let ids: Vec<&str> = all.iter().map(|board| board.info.board.as_str()).collect();
        assert_eq!(ids, ["simulated-0", "simulated-1", "simulated-2", "simulated-3"]);
        let mut total = 0;
        for board in &all {
            let reading = board.read().await.expect("a reading");
            let device = reading.devices.first().expect("its memory");
            assert!(device.memory_used <= device.memory_total);
            total += device.memory_total.0;
        }
        assert!(total <= memory().total.0 && total + 4 > memory().total.0);
    }
}
