//! The GPUs of this machine, as the node's actors use them: read and set through the driver process.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use helixflow_actors::{ClockError, Gpu, GpuAccessError};
use helixflow_control::{ClockLimitMethod, ReadDepth};
use helixflow_env::Disk;
use helixflow_model::{GpuId, GpuInfo, GpuReading, MegaHertz};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::clock::{ClockLimiter, SetError, SharedJournal, release};
use super::journal::{Journal, JournalError};
use super::protocol::{Inventory, Operation, Response};
use super::supervisor::{DriverClient, DriverProgram, Timeouts};
use super::topology::GpuLinks;

/// The wait for further GPUs of a machine that has some: longer than the pause between two attempts to open one.
const FURTHER_GPUS: Duration = Duration::from_secs(90);

/// All GPUs, and the driver process that reads them.
#[derive(Debug)]
pub struct HardwareGpus {
    driver: DriverClient,
    journal: SharedJournal,
    timeouts: Timeouts,
    /// The GPUs that were found; `None` if the drivers did not open in time.
    inventory: Option<Inventory>,
    options: GpuOptions,
}

/// The rules for the clock limits that earlier runs of a node have left.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GpuOptions {
    /// Whether the limits stay until the GPUs' actors replace them, since engines of an earlier run are computing under them.
    pub(crate) keeps_limits: bool,
    /// Whether the limits stay for good, since the node must change no GPU.
    pub(crate) is_read_only: bool,
}

/// A clock limit of this node that could not be released.
#[derive(Debug, thiserror::Error)]
#[error("the clock limit on {gpu} is still set; {by_hand}")]
pub struct ActiveClockLimit {
    /// The GPU.
    pub gpu: GpuId,
    /// How an operator releases it.
    pub by_hand: String,
    /// Why it could not be released.
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

/// The driver did not respond in time.
#[derive(Debug, thiserror::Error)]
#[error("the driver did not respond in time; run `nvidia-smi` to see whether it hangs")]
struct DriverTimeout;

/// The time limit for the one reading of a probe.
const PROBE_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The GPUs of a machine, as its drivers show them.
#[derive(Default)]
pub(crate) struct DriverProbe {
    pub(crate) gpus: Vec<GpuInfo>,
    /// One reading of each GPU; `None` if it has not answered.
    pub(crate) readings: Vec<Option<GpuReading>>,
    pub(crate) errors: Vec<String>,
}

/// Opens the drivers and reads each GPU once, without changing any setting.
pub(crate) async fn probe_drivers(
    program: DriverProgram,
    timeouts: Timeouts,
    needs_gpu: bool,
) -> DriverProbe {
    let driver = DriverClient::start(program, timeouts);
    let inventory = timeout(timeouts.startup, driver.wait_for_inventory(|_| true)).await.ok().flatten();
    let Some(Inventory { gpus, absent, mut errors, .. }) = inventory else {
        return DriverProbe { errors: vec![DriverTimeout.to_string()], ..DriverProbe::default() };
    };

    if needs_gpu && gpus.is_empty() && errors.is_empty() {
        errors.push(format!(
            "this configuration needs a GPU, but none is found: install the driver ({})",
            absent.join("; ")
        ));
    }

    let read = async |info: &GpuInfo| match timeout(
        PROBE_READ_TIMEOUT,
        driver.call(&info.gpu, Operation::Read(ReadDepth::Everything)),
    )
    .await
    {
        Ok(Ok(Response::Reading(reading))) => Some(*reading),
        _ => None,
    };
    let readings = join_all(gpus.iter().map(read)).await;

    DriverProbe { gpus, readings, errors }
}

impl HardwareGpus {
    /// Starts the driver process, waits for its inventory, and releases clock limits that an earlier run of this node
    /// left set. If a driver hangs, the node starts without GPUs after a timeout, and the drivers are tried again.
    pub async fn find(
        program: DriverProgram,
        timeouts: Timeouts,
        disk: Arc<dyn Disk>,
        folder: &Path,
    ) -> Result<Self, JournalError> {
        Self::open(program, timeouts, disk, folder, GpuOptions::default()).await
    }

    /// Does the same as [`Self::find`], but may keep the limits.
    pub(crate) async fn open(
        program: DriverProgram,
        timeouts: Timeouts,
        disk: Arc<dyn Disk>,
        folder: &Path,
        options: GpuOptions,
    ) -> Result<Self, JournalError> {
        let mut journal = Journal::open(disk, folder)?;
        journal.remove_expired();

        let journal = Arc::new(Mutex::new(journal));
        let driver = DriverClient::start(program, timeouts);
        let inventory = timeout(timeouts.startup, driver.wait_for_inventory(|_| true)).await.ok().flatten();
        let hardware = Self { driver, journal, timeouts, inventory, options };
        match &hardware.inventory {
            None => tracing::warn!("GPU drivers did not respond in time"),
            Some(inventory) => {
                for reason in &inventory.absent {
                    tracing::info!(reason, "driver has no GPU");
                }

                for GpuInfo { gpu, name, .. } in &inventory.gpus {
                    tracing::info!(%gpu, name, "GPU found");
                }

                hardware.release_earlier_limits().await;
            }
        }

        Ok(hardware)
    }

    /// Waits until every driver and every GPU has opened. A node starts without a broken GPU, but not without any.
    ///
    /// # Errors
    /// The reasons, if there is no GPU after `limit`.
    pub async fn wait_for_all(&mut self, limit: Duration) -> Result<(), String> {
        let is_settled = |inventory: &Inventory| inventory.errors.is_empty() && inventory.opening.is_empty();
        if !self.inventory.as_ref().is_some_and(is_settled) {
            let limit = if self.gpus().is_empty() { limit } else { limit.min(FURTHER_GPUS) };
            tracing::warn!(?limit, reason = self.why_no_gpus(), "waiting for GPUs");
            drop(timeout(limit, self.driver.wait_for_inventory(is_settled)).await);
            self.inventory = self.driver.inventory();
            self.release_earlier_limits().await;
        }

        if self.gpus().is_empty() { Err(self.why_no_gpus()) } else { Ok(()) }
    }

    fn why_no_gpus(&self) -> String {
        match &self.inventory {
            Some(Inventory { errors, .. }) if !errors.is_empty() => errors.join("; "),
            Some(Inventory { absent, opening, .. }) if opening.is_empty() => {
                format!("install the driver ({})", absent.join("; "))
            }
            _ => DriverTimeout.to_string(),
        }
    }

    /// Returns the GPUs that were found.
    pub fn gpus(&self) -> Vec<Arc<dyn Gpu>> {
        let gpus = self.inventory.iter().flat_map(|inventory| &inventory.gpus);
        gpus.map(|info| Arc::new(self.gpu(info.clone())) as Arc<dyn Gpu>).collect()
    }

    /// Returns the links of a GPU that was found.
    pub(super) fn links(&self, gpu: &GpuId) -> GpuLinks {
        self.inventory.as_ref().and_then(|inventory| inventory.links.get(gpu)).cloned().unwrap_or_default()
    }

    fn gpu(&self, info: GpuInfo) -> HardwareGpu {
        let clock =
            ClockLimiter::new(self.driver.clone(), Arc::clone(&self.journal), info.gpu.clone(), info.limits);
        let processes = Mutex::new(self.driver.new_processes());
        HardwareGpu { info, driver: self.driver.clone(), clock, processes }
    }

    /// Waits for GPUs that were not available at the start, and releases clock limits that were left set on them. Never
    /// returns if there was at least one GPU at the start, or if the machine has none.
    pub async fn wait_for_late_gpus(&mut self) -> Vec<Arc<dyn Gpu>> {
        let has_gpus = |inventory: &Inventory| !inventory.gpus.is_empty();
        let is_complete = self.inventory.as_ref().is_some_and(has_gpus);
        let inventory = if is_complete { None } else { self.driver.wait_for_inventory(has_gpus).await };
        if inventory.is_none() {
            return std::future::pending().await;
        }

        self.inventory = inventory;
        self.release_earlier_limits().await;
        self.gpus()
    }

    /// Releases all clock limits, and returns those that could not be released: they stay in the journal for the next
    /// start.
    pub async fn release(&self) -> Vec<ActiveClockLimit> {
        let mut failed = Vec::new();
        let gpus = self.journal.lock().gpus();
        for gpu in gpus {
            match self.release_gpu(&gpu).await {
                Ok(()) => tracing::info!(%gpu, "clock limit released"),
                Err(source) => {
                    let by_hand = self.manual_release(&gpu);
                    failed.push(ActiveClockLimit { gpu, by_hand, source });
                }
            }
        }

        failed
    }

    /// Returns how an operator releases a GPU's clock limit, also of a GPU that was removed from the machine.
    fn manual_release(&self, gpu: &GpuId) -> String {
        let journal = self.journal.lock();
        let instructions = journal.setting(gpu).map(|setting| setting.manual_release(gpu));
        let instructions = instructions.unwrap_or_default();
        let is_listed = |inventory: &Inventory| inventory.gpus.iter().any(|info| info.gpu == *gpu);
        if self.inventory.as_ref().is_none_or(is_listed) {
            return instructions;
        }

        let file = journal.path().display();
        format!(
            "{instructions}; no driver lists this GPU: if it was removed from the machine, stop the node and delete the GPU \
             from {file}"
        )
    }

    async fn release_gpu(&self, gpu: &GpuId) -> Result<(), GpuAccessError> {
        if self.options.is_read_only {
            return Err(ClockError::ReadOnly.into());
        }

        // Drivers that did not open in time would not respond to this call either.
        if self.inventory.is_none() {
            return Err(DriverTimeout.into());
        }
        let released = timeout(self.timeouts.release, release(&self.driver, &self.journal, gpu)).await;
        Ok(released.map_err(|_| DriverTimeout)??)
    }

    async fn release_earlier_limits(&self) {
        // A read-only node goes on to warn of the limits, since its actors will not replace them.
        if self.options.keeps_limits && !self.options.is_read_only {
            return;
        }

        for ActiveClockLimit { gpu, by_hand, source } in self.release().await {
            tracing::warn!(%gpu, error = source, "clock limit of an earlier run could not be released; {by_hand}");
        }
    }
}

/// One GPU.
struct HardwareGpu {
    info: GpuInfo,
    driver: DriverClient,
    clock: ClockLimiter,
    /// Changes when a driver process has opened the GPUs, or one that was late: until then no process of this node may have used
    /// this one.
    processes: Mutex<watch::Receiver<Option<Inventory>>>,
}

impl Gpu for HardwareGpu {
    fn info(&self) -> &GpuInfo {
        &self.info
    }

    fn read(&self) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        self.read_to(ReadDepth::Everything)
    }

    fn read_to(&self, depth: ReadDepth) -> BoxFuture<'_, Result<GpuReading, GpuAccessError>> {
        Box::pin(async move {
            match self.driver.call(&self.info.gpu, Operation::Read(depth)).await? {
                Response::Reading(reading) => Ok(*reading),
                Response::Error(error) => Err(error.into()),
                Response::PowerLimit(_) | Response::Done => Err(SetError::UnexpectedResponse.into()),
            }
        })
    }

    fn limit_clock(&self, clock: Option<MegaHertz>) -> BoxFuture<'_, Result<ClockLimitMethod, ClockError>> {
        Box::pin(self.clock.limit(clock))
    }

    fn may_have_forgotten_limit(&self) -> bool {
        let mut processes = self.processes.lock();
        let is_new = processes.has_changed().unwrap_or(false);
        processes.mark_unchanged();
        is_new
    }

    fn forget_clock_limit(&self) {
        self.clock.forget_lock();
    }
}
