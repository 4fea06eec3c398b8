//! One NVIDIA GPU. Each sensor is read by a call of its own, so that a call that fails costs one sensor only.

use helixflow_control::ReadDepth;
use helixflow_model::{
    Bytes, ClockReasons, DeviceId, DeviceReading, EccErrors, GpuInfo, GpuReading, HardwareHealth, MegaHertz,
    MilliWatts, Partition, PcieLink, Permille, RecoveryAction, RowRemapping, SensorValue,
};
use nvml_wrapper::enum_wrappers::device::{Clock, EccCounter, MemoryError};
use nvml_wrapper::enums::device::GpuLockedClocksSetting;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::sys_exports::field_id;
use nvml_wrapper::{Device, Nvml};

use super::fabric::FabricInfo;
use super::xid_events::XidListener;
use super::{celsius, ffi, is_unsupported, sensed};
use crate::device::driver::{Driver, DriverError, FaultSink, zip};
use crate::device::topology::GpuLinks;

/// Fans that are read of one GPU; GPUs have up to four.
const MAX_FANS: u32 = 8;
/// MIG instances that are read of one GPU; the hardware supports at most seven.
const MAX_INSTANCES: u32 = 16;
/// `NVML_NVLINK_MAX_LINKS` (nvml.h).
const MAX_NVLINKS: u32 = 18;
/// The words of a CPU mask, enough for 1,024 CPUs.
const CPU_MASK_WORDS: usize = 16;

/// The field `NVML_FI_DEV_GET_GPU_RECOVERY_ACTION` (nvml.h).
const RECOVERY_ACTION: u32 = 230;
/// Utilization, permille, from which a GPU's clock shows whether it is locked: idle GPUs choose their own.
const BUSY: u16 = 200;
/// The difference to the highest clock, in megahertz, from which it does: a warmer GPU runs up to 100 MHz slower.
const LOCKED_BELOW: u32 = 150;
/// The share of the reported highest clock, in percent, that every busy GPU reaches. Workstation GPUs never reach it
/// all.
const REACHED_SHARE: u32 = 85;

/// A GPU, with the state that is kept between readings.
pub(super) struct NvidiaGpu {
    nvml: &'static Nvml,
    info: GpuInfo,
    xid_events: XidListener,
    /// The handle of the last reading.
    last_device: Option<Device<'static>>,
    /// The recovery action when the driver last answered that.
    recovery_action: RecoveryAction,
    /// Whether MIG was enabled when the driver last answered that.
    is_mig_enabled: bool,
    /// The highest clock that the GPU has reached, megahertz.
    highest_clock: u32,
    /// Whether a memory error costs one application only, and its row is avoided until the next reset.
    contains_errors: bool,
}

impl NvidiaGpu {
    pub(super) fn new(nvml: &'static Nvml, info: GpuInfo, contains_errors: bool) -> Self {
        let highest_clock = info.limits.max_clock.map_or(0, |clock| clock.0 / 100 * REACHED_SHARE);
        Self {
            nvml,
            info,
            xid_events: XidListener::default(),
            last_device: None,
            recovery_action: RecoveryAction::None,
            is_mig_enabled: false,
            highest_clock,
            contains_errors,
        }
    }

    /// Returns the device's handle. Not cached, because a GPU that was lost and has come back has another one.
    fn device(&self) -> Result<Device<'static>, NvmlError> {
        self.nvml.device_by_uuid(self.info.gpu.as_str())
    }

    /// Returns the reading of a GPU whose handle the driver does not find. The lookup also fails if another GPU is lost (nvml.h), so only a
    /// call to this GPU shows whether it is.
    fn reading_without_handle(&self) -> GpuReading {
        let temperature = self.last_device.as_ref().map(ffi::temperature);
        if matches!(temperature, Some(Err(NvmlError::GpuLost))) { lost() } else { unreadable() }
    }

    fn hardware_health(&self, device: &Device<'static>) -> HardwareHealth {
        HardwareHealth {
            is_lost: false,
            contains_errors: self.contains_errors,
            exceeds_sram_threshold: ffi::exceeds_sram_threshold(device).unwrap_or(false),
            // MIG turns the links off.
            nvlinks: if self.is_mig_enabled { None } else { active_nvlinks(device) },
            fabric: ffi::fabric(device).map(FabricInfo::health).unwrap_or_default(),
        }
    }

    /// Adds the reason [`ClockReasons::REQUESTED`] where a busy GPU runs slowly for no other one: its clock is locked.
    /// NVML reports no locks. Its reason with this bit means application clocks, and later drivers never set it (nvml.h).
    fn with_lock(&mut self, mut reading: GpuReading) -> GpuReading {
        let clock = reading.core_clock.live();
        let busy = reading.utilization.live();
        if let Some(clock) = clock
            && let Some(busy) = busy
            && let Some(reasons) = reading.reasons.live()
        {
            self.highest_clock = self.highest_clock.max(clock.0);
            let has_other_reason = reasons.0 & !ClockReasons::REQUESTED.0 != 0;
            let is_slow = clock.0.saturating_add(LOCKED_BELOW) < self.highest_clock;
            if busy.0 >= BUSY && is_slow && !has_other_reason {
                reading.reasons = SensorValue::Live(ClockReasons::REQUESTED);
            }
        }

        reading
    }

    /// Returns what the driver asks for. A row that waits for its replacement also requires a reset, unless the GPU
    /// contains errors.
    fn recovery(&mut self, device: &Device<'static>, remapping: SensorValue<RowRemapping>) -> RecoveryAction {
        let is_pending = remapping.live().is_some_and(|rows| rows.pending);
        let by_rows =
            if is_pending && !self.contains_errors { RecoveryAction::Drain } else { RecoveryAction::None };

        // A call that fails must not look like the end of a demand, which would be taken for a reset.
        if let Ok(action) = ffi::field(device, RECOVERY_ACTION) {
            self.recovery_action = recovery_action(action);
        }

        self.recovery_action.max(by_rows)
    }

    fn call<T>(
        &self,
        call: impl FnOnce(&mut Device<'static>) -> Result<T, NvmlError>,
    ) -> Result<T, DriverError> {
        self.device().and_then(|mut device| call(&mut device)).map_err(|error| driver_error(&error))
    }
}

impl Driver for NvidiaGpu {
    fn info(&self) -> &GpuInfo {
        &self.info
    }

    fn links(&self) -> GpuLinks {
        let Ok(device) = self.device() else { return GpuLinks::default() };
        let links = (0..MAX_NVLINKS).map(|number| device.link_wrapper_for(number));
        let ends =
            links.filter(|link| matches!(link.is_active(), Ok(true))).map(|link| link.remote_pci_info());
        GpuLinks {
            fabric: ends.chain([device.pci_info()]).flatten().map(|end| end.bus_id).collect(),
            numa_node: format!("{:?}", device.cpu_affinity(CPU_MASK_WORDS).unwrap_or_default()),
        }
    }

    fn subscribe_faults(&mut self, sink: &FaultSink) {
        if self.xid_events.is_running() {
            return;
        }
        // For a lost GPU this is retried before its next reading.
        if let Ok(device) = self.device() {
            self.xid_events.start(self.nvml, &device, &self.info.gpu, sink);
        }
    }

    fn read(&mut self, depth: ReadDepth) -> GpuReading {
        let Ok(device) = self.device() else { return self.reading_without_handle() };

        let temperature = ffi::temperature(&device);
        if matches!(temperature, Err(NvmlError::GpuLost)) {
            return lost();
        }

        // If the call fails, the last known mode still holds.
        self.is_mig_enabled = match device.mig_mode() {
            Ok(mode) => mode.current == 1,
            Err(error) => self.is_mig_enabled && !is_unsupported(&error),
        };

        let devices = if self.is_mig_enabled { instances(&device) } else { whole_gpu(&self.info, &device) };

        // NVML has no utilization of a GPU with MIG.
        let utilization = if self.is_mig_enabled { SensorValue::Unsupported } else { utilization(&device) };
        let mut reading = GpuReading {
            core: sensed(temperature).map(celsius),
            memory: sensed(ffi::field(&device, field_id::NVML_FI_DEV_MEMORY_TEMP)).map(celsius),
            margin: sensed(ffi::margin(&device)).map(|degrees| celsius(degrees.into())),
            power: sensed(power(&device)),
            power_limit: sensed(device.enforced_power_limit()).map(MilliWatts),
            core_clock: sensed(device.clock_info(Clock::SM)).map(MegaHertz),
            memory_clock: sensed(device.clock_info(Clock::Memory)).map(MegaHertz),
            utilization,
            fan: sensed(fan_speed(&device)),
            reasons: sensed(ffi::clock_reasons(&device))
                // The high half is unused (nvml.h).
                .map(|reasons| ClockReasons(u32::try_from(reasons).unwrap_or(u32::MAX))),
            devices,
            ..GpuReading::default()
        };

        if depth >= ReadDepth::Counters {
            reading.ecc = ecc(&device);
            reading.remapping = sensed(ffi::remapped_rows(&device));
            reading.pcie = pcie(&device);
            reading.recovery = self.recovery(&device, reading.remapping);
        }

        if depth == ReadDepth::Everything {
            reading.hardware = self.hardware_health(&device);
        }

        self.last_device = Some(device);
        self.with_lock(reading)
    }

    fn check_permission(&mut self) -> Result<(), DriverError> {
        self.call(set_same_power_limit)
    }

    fn lock_clock(&mut self, max: MegaHertz) -> Result<(), DriverError> {
        // A range from 0 begins at the GPU's lowest clock.
        let min = self.info.limits.min_clock.map_or(0, |min| min.0.min(max.0));
        let range = GpuLockedClocksSetting::Numeric { min_clock_mhz: min, max_clock_mhz: max.0 };
        self.call(|device| device.set_gpu_locked_clocks(range))
    }

    fn reset_clock(&mut self) -> Result<(), DriverError> {
        self.call(Device::reset_gpu_locked_clocks)
    }

    fn power_limit(&mut self) -> Result<MilliWatts, DriverError> {
        self.call(|device| device.power_management_limit()).map(MilliWatts)
    }

    fn set_power_limit(&mut self, limit: MilliWatts) -> Result<(), DriverError> {
        self.call(|device| device.set_power_management_limit(limit.0))
    }
}

/// Sets the power limit that is already set. This changes nothing, but fails without the permission to change settings.
/// A GPU without power limits always passes.
fn set_same_power_limit(device: &mut Device<'static>) -> Result<(), NvmlError> {
    let outcome = device.power_management_limit().and_then(|limit| device.set_power_management_limit(limit));
    match outcome {
        Err(error) if is_unsupported(&error) => Ok(()),
        outcome => outcome,
    }
}

fn driver_error(error: &NvmlError) -> DriverError {
    let message = format!("NVML error: {error}");
    match error {
        NvmlError::NoPermission | NvmlError::OperatingSystem => {
            DriverError::NotPermitted(format!("{message}; only root may set clocks and power limits"))
        }
        error if is_unsupported(error) => DriverError::Unsupported(message),
        _ => DriverError::Failed(message),
    }
}

/// Converts a value of `nvmlDeviceGpuRecoveryAction_t` (nvml.h).
const fn recovery_action(action: i64) -> RecoveryAction {
    match action {
        0 => RecoveryAction::None,
        // Drain the traffic between GPUs, drain and reset, recover the domain of linked GPUs.
        3..=5 => RecoveryAction::Drain,
        // Reset the GPU or its bus, restart the machine.
        _ => RecoveryAction::Reset,
    }
}

/// Counts the active NVLinks; `None` if the GPU has none, or a call has failed.
fn active_nvlinks(device: &Device<'static>) -> Option<u8> {
    let mut active = None;

    for number in 0..MAX_NVLINKS {
        match device.link_wrapper_for(number).is_active() {
            Ok(is_active) => *active.get_or_insert(0) += u8::from(is_active),
            // The GPU has no link with this number.
            Err(error) if is_unsupported(&error) || matches!(error, NvmlError::InvalidArg) => {}
            Err(_) => return None,
        }
    }

    active
}

/// The reading of a GPU that the driver calls lost. The Xid for that may never arrive, so the reading itself demands the reset.
fn lost() -> GpuReading {
    let hardware = HardwareHealth { is_lost: true, ..HardwareHealth::default() };
    GpuReading { recovery: RecoveryAction::Reset, hardware, ..unreadable() }
}

/// The reading of a GPU that the driver does not find: every sensor is missing.
fn unreadable() -> GpuReading {
    GpuReading {
        core: SensorValue::Missing,
        memory: SensorValue::Missing,
        margin: SensorValue::Missing,
        power: SensorValue::Missing,
        power_limit: SensorValue::Missing,
        core_clock: SensorValue::Missing,
        memory_clock: SensorValue::Missing,
        utilization: SensorValue::Missing,
        fan: SensorValue::Missing,
        reasons: SensorValue::Missing,
        ecc: SensorValue::Missing,
        remapping: SensorValue::Missing,
        pcie: SensorValue::Missing,
        ..GpuReading::default()
    }
}

/// Reads the instantaneous power if GPU and driver support it, else the average over about a second.
fn power(device: &Device<'static>) -> Result<MilliWatts, NvmlError> {
    match ffi::field(device, field_id::NVML_FI_DEV_POWER_INSTANT) {
        Ok(power) => Ok(MilliWatts(u32::try_from(power).unwrap_or(u32::MAX))),
        // Drivers that do not know a field call it an invalid argument.
        Err(error) if is_unsupported(&error) || matches!(error, NvmlError::InvalidArg) => {
            device.power_usage().map(MilliWatts)
        }
        Err(error) => Err(error),
    }
}

fn utilization(device: &Device<'static>) -> SensorValue<Permille> {
    sensed(device.utilization_rates()).map(|rates| percent(rates.gpu))
}

/// Reads the intended speed of the slowest fan. NVML does not measure it, so a blocked fan does not show.
fn fan_speed(device: &Device<'static>) -> Result<Permille, NvmlError> {
    let mut slowest = Err(NvmlError::NotSupported);
    for fan in 0..device.num_fans()?.min(MAX_FANS) {
        let speed = percent(device.fan_speed(fan)?);
        slowest = Ok(slowest.map_or(speed, |slowest: Permille| slowest.min(speed)));
    }
    slowest
}

fn ecc(device: &Device<'static>) -> SensorValue<EccErrors> {
    let count = |kind| sensed(device.total_ecc_errors(kind, EccCounter::Volatile));
    zip(count(MemoryError::Corrected), count(MemoryError::Uncorrected))
        .map(|(corrected, uncorrected)| EccErrors { corrected, uncorrected })
}

fn pcie(device: &Device<'static>) -> SensorValue<PcieLink> {
    let link = zip(sensed(device.current_pcie_link_gen()), sensed(device.current_pcie_link_width()));
    zip(link, sensed(device.pcie_replay_counter())).map(|((generation, width), replays)| PcieLink {
        generation: u8::try_from(generation).unwrap_or(u8::MAX),
        width: u8::try_from(width).unwrap_or(u8::MAX),
        replays,
    })
}

fn whole_gpu(info: &GpuInfo, device: &Device<'static>) -> Vec<DeviceReading> {
    memory(device, info.gpu.as_str(), Partition::Whole).into_iter().collect()
}

/// Reads the MIG instances of a GPU. Indices without an instance are skipped.
fn instances(device: &Device<'static>) -> Vec<DeviceReading> {
    let indices = device.mig_device_count().unwrap_or(0).min(MAX_INSTANCES);
    (0..indices)
        .filter_map(|index| device.mig_device_by_index(index).ok())
        .filter_map(|instance| memory(&instance, &instance.uuid().ok()?, Partition::Mig))
        .collect()
}

fn memory(device: &Device<'static>, id: &str, partition: Partition) -> Option<DeviceReading> {
    let memory = device.memory_info().ok()?;
    Some(DeviceReading {
        device: DeviceId::new(id).ok()?,
        partition,
        memory_total: Bytes(memory.total),
        memory_used: Bytes(memory.used),
    })
}

/// Converts percent. A fan may run at more than 100 % of its rated speed (nvml.h); that counts as 100 %.
fn percent(percent: u32) -> Permille {
    Permille::clamped(percent.saturating_mul(10))
}
