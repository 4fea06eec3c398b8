//! Sensor readings and power capping of one AMD GPU.
//!
//! Its clock is limited by the power cap (`power1_cap`): every card since Vega has one, the original value can be read
//! and restored, and the firmware still chooses the clocks below it. `pp_dpm_sclk` would need the manual performance
//! level, in which the firmware no longer chooses any clock, and has only a few levels.

use std::path::{Path, PathBuf};

use helixflow_control::ReadDepth;
use helixflow_env::Disk;
use helixflow_env::disk::{DiskFile, RealDisk};
use helixflow_model::{
    Bytes, ClockReasons, DeviceId, DeviceKind, DeviceReading, EccErrors, GpuId, GpuInfo, GpuLimits,
    GpuReading, HardwareHealth, MegaHertz, MilliWatts, Partition, PcieLink, Permille, RecoveryAction,
    SensorValue,
};
use rustix::io::Errno;

use super::gpu_metrics::{self, Residencies, Throttling};
use super::hwmon::Hwmon;
use super::partitions::Partitions;
use super::sysfs::{
    self, megahertz, milliwatts, parse_clock_levels, parse_ecc_errors, parse_pcie_generation, permille,
    saturate, temperature,
};
use crate::device::driver::{Driver, DriverError, whole_watts, zip};
use crate::device::topology::GpuLinks;

/// The file of the power cap, in microwatts.
const POWER_CAP: &str = "power1_cap";

/// If the firmware reports a minimum power cap of 0, as that of MI300 does, the maximum divided by this is used. The
/// firmware would accept any cap, but no GPU works below this one: an idle MI300X draws about 140 of its 750 W. An
/// estimate.
const MIN_CAP_DIVISOR: u32 = 4;

/// A card, with the state that is kept between readings.
pub(super) struct Card {
    device: PathBuf,
    hwmon: Hwmon,
    info: GpuInfo,
    /// The label of the die's temperature sensor: `junction`, the hottest spot, if the card has it.
    core_label: &'static str,
    residencies: Option<Residencies>,
    partitions: Partitions,
}

impl Card {
    /// Opens the card with this device folder. `root` is the root of sysfs.
    pub(super) fn open(device: &Path, root: &Path) -> Result<Self, String> {
        let hwmon = Hwmon::open(device).ok_or("it has no sensors")?;
        let core_label = if hwmon.has("junction") { "junction" } else { "edge" };
        let info = GpuInfo {
            gpu: GpuId::new(gpu_id(device)?).map_err(|error| error.to_string())?,
            name: name(device),
            kind: DeviceKind::Amd,
            limits: limits(device, &hwmon, core_label),
        };

        let partitions = Partitions::new(device, root);
        Ok(Self { device: device.to_owned(), hwmon, info, core_label, residencies: None, partitions })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.device.join(name)
    }

    /// Reads the throttle reasons. If the card has counters for them, these are the reasons since the last reading.
    fn throttle_reasons(&mut self) -> SensorValue<ClockReasons> {
        match RealDisk.read(&self.file("gpu_metrics")) {
            Ok(table) => match gpu_metrics::parse(&table) {
                Some(Throttling::Reasons(reasons)) => SensorValue::Live(reasons),
                Some(Throttling::Residencies(now)) => {
                    let previous = self.residencies.replace(now).unwrap_or(now);
                    SensorValue::Live(now.since(&previous))
                }
                None => SensorValue::Unsupported,
            },
            Err(error) if sysfs::is_unsupported(&error) => SensorValue::Unsupported,
            Err(_) => SensorValue::Missing,
        }
    }

    /// Reads the instantaneous power if the card has it, else the average.
    fn power(&self) -> SensorValue<MilliWatts> {
        let instant = self.hwmon.read("power1_input");
        let power =
            if instant == SensorValue::Unsupported { self.hwmon.read("power1_average") } else { instant };
        power.map(milliwatts)
    }

    /// Reads the fan's speed, or its PWM duty cycle if the card does not measure the speed.
    fn fan(&self) -> SensorValue<Permille> {
        let speed = zip(self.hwmon.read("fan1_input"), self.hwmon.read("fan1_max"));
        let value_and_max = if speed == SensorValue::Unsupported {
            zip(self.hwmon.read("pwm1"), self.hwmon.read("pwm1_max"))
        } else {
            speed
        };
        value_and_max.map(|(value, max)| permille(value, max))
    }

    /// Reads the sum of the ECC errors of all hardware blocks.
    fn ecc(&self) -> SensorValue<EccErrors> {
        let blocks = RealDisk.list(&self.file("ras")).unwrap_or_default();
        let counters = blocks.iter().filter(|path| path.to_string_lossy().ends_with("_err_count"));
        let mut sum = SensorValue::Unsupported;
        for counter in counters {
            sum = match (sum, sysfs::read_sensor(counter, parse_ecc_errors)) {
                (SensorValue::Missing, _) | (_, SensorValue::Missing) => SensorValue::Missing,
                (SensorValue::Live(EccErrors { corrected, uncorrected }), SensorValue::Live(more)) => {
                    SensorValue::Live(EccErrors {
                        corrected: corrected.saturating_add(more.corrected),
                        uncorrected: uncorrected.saturating_add(more.uncorrected),
                    })
                }
                (known, SensorValue::Unsupported | SensorValue::Frozen(_)) => known,
                (_, new) => new,
            };
        }

        sum
    }

    fn pcie(&self) -> SensorValue<PcieLink> {
        let generation = sysfs::read_sensor(&self.file("current_link_speed"), parse_pcie_generation);
        let link = zip(generation, sysfs::read_number(&self.file("current_link_width")));
        zip(link, sysfs::read_number(&self.file("pcie_replay_count"))).map(
            |((generation, width), replays)| PcieLink {
                generation,
                width: u8::try_from(width).unwrap_or(u8::MAX),
                replays: saturate(replays),
            },
        )
    }

    /// Opens the file of the power cap for writing.
    fn open_power_cap(&self) -> Result<Box<dyn DiskFile>, DriverError> {
        let path = self.hwmon.file(POWER_CAP);
        // Opening a missing file would create it.
        if !RealDisk.exists(&path) {
            return Err(DriverError::Unsupported("this GPU has no power limit".to_owned()));
        }
        RealDisk.open(&path).map_err(|error| open_error(&error))
    }

    /// Reads the memory of each partition, or of the whole card.
    fn devices(&mut self) -> Vec<DeviceReading> {
        let card = self.whole_card();
        let partitions = self.partitions.read(&self.info.gpu, card.as_ref());
        partitions.unwrap_or_else(|| card.into_iter().collect())
    }

    fn whole_card(&self) -> Option<DeviceReading> {
        let bytes = |name: &str| {
            let bytes = sysfs::read_number(&self.file(name)).live()?;
            Some(Bytes(u64::try_from(bytes).unwrap_or_default()))
        };

        Some(DeviceReading {
            device: DeviceId::new(self.info.gpu.as_str()).ok()?,
            partition: Partition::Whole,
            memory_total: bytes("mem_info_vram_total")?,
            memory_used: bytes("mem_info_vram_used")?,
        })
    }
}

impl Driver for Card {
    fn info(&self) -> &GpuInfo {
        &self.info
    }

    fn links(&self) -> GpuLinks {
        let text = |name: &str| sysfs::read_text(&self.file(name)).ok();
        let hive = text("xgmi_hive_info/xgmi_hive_id").filter(|id| id.trim() != "0");
        GpuLinks { fabric: hive.into_iter().collect(), numa_node: text("numa_node").unwrap_or_default() }
    }

    fn read(&mut self, depth: ReadDepth) -> GpuReading {
        let has_counters = depth >= ReadDepth::Counters;
        let reasons = self.throttle_reasons();
        let devices = self.devices();
        GpuReading {
            core: self.hwmon.read_labelled(self.core_label, "input").map(temperature),
            memory: self.hwmon.read_labelled("mem", "input").map(temperature),
            margin: SensorValue::Unsupported,
            power: self.power(),
            power_limit: self.hwmon.read(POWER_CAP).map(milliwatts),
            core_clock: self.hwmon.read_labelled("sclk", "input").map(megahertz),
            memory_clock: self.hwmon.read_labelled("mclk", "input").map(megahertz),
            utilization: sysfs::read_number(&self.file("gpu_busy_percent"))
                .map(|percent| permille(percent, 100)),
            fan: self.fan(),
            reasons,
            ecc: if has_counters { self.ecc() } else { SensorValue::Unsupported },
            remapping: SensorValue::Unsupported,
            pcie: if has_counters { self.pcie() } else { SensorValue::Unsupported },
            recovery: RecoveryAction::None,
            hardware: HardwareHealth::default(),
            faults: Vec::new(),
            devices,
        }
    }

    fn check_permission(&mut self) -> Result<(), DriverError> {
        // Opening the file for writing changes nothing.
        self.open_power_cap().map(drop)
    }

    fn lock_clock(&mut self, _: MegaHertz) -> Result<(), DriverError> {
        Err(DriverError::Unsupported("AMD GPUs have no clock lock".to_owned()))
    }

    fn reset_clock(&mut self) -> Result<(), DriverError> {
        Err(DriverError::Unsupported("AMD GPUs have no clock lock".to_owned()))
    }

    fn power_limit(&mut self) -> Result<MilliWatts, DriverError> {
        match self.hwmon.read(POWER_CAP) {
            SensorValue::Live(limit) => Ok(milliwatts(limit)),
            SensorValue::Unsupported => {
                Err(DriverError::Unsupported("this GPU has no power limit".to_owned()))
            }
            _ => Err(DriverError::Failed("the driver did not return the power limit".to_owned())),
        }
    }

    fn set_power_limit(&mut self, limit: MilliWatts) -> Result<(), DriverError> {
        let microwatts = u64::from(limit.0) * 1000;
        let mut file = self.open_power_cap()?;
        // A process that could open the file has the permission. The kernel returns EPERM while the GPU is reset or
        // asleep, so a retry may succeed.
        let written = file.write_at(0, format!("{microwatts}\n").as_bytes());
        written.map_err(|error| DriverError::Failed(format!("the power limit could not be written: {error}")))
    }
}

/// Converts an error of opening the power cap. Only the file's mode and a read-only mount are lasting reasons.
fn open_error(error: &std::io::Error) -> DriverError {
    let denied = [Errno::ACCESS, Errno::ROFS].map(Errno::raw_os_error);
    if error.raw_os_error().is_some_and(|code| denied.contains(&code)) {
        return DriverError::NotPermitted(format!(
            "the power limit cannot be changed: {error}; only root may, and /sys must be writable"
        ));
    }

    DriverError::Failed(format!("the power limit cannot be changed now: {error}"))
}

/// Returns the GPU's id: the chip's serial number, or its PCI address.
fn gpu_id(device: &Path) -> Result<String, String> {
    let unique = sysfs::read_text(&device.join("unique_id")).ok().filter(|id| !id.is_empty());
    let pci_address = || {
        let folder = device.canonicalize().map_err(|error| error.to_string())?;
        Ok(folder.file_name().unwrap_or_default().to_string_lossy().into_owned())
    };
    unique.map_or_else(pci_address, Ok).map(|id| format!("amd-{id}"))
}

fn name(device: &Path) -> String {
    let product = sysfs::read_text(&device.join("product_name")).ok().filter(|name| !name.is_empty());
    product.unwrap_or_else(|| {
        let number = sysfs::read_text(&device.join("device")).unwrap_or_default();
        format!("AMD GPU {number}").trim_end().to_owned()
    })
}

fn limits(device: &Path, hwmon: &Hwmon, core_label: &str) -> GpuLimits {
    let degrees =
        |label: &str, attribute: &str| hwmon.read_labelled(label, attribute).live().map(temperature);
    let power = |name: &str| hwmon.read(name).live().map(milliwatts);
    let max_power = power("power1_cap_max").filter(|limit| limit.0 > 0);
    let min_power = match power("power1_cap_min") {
        // The kernel rounds a cap down to whole watts (`amdgpu_hwmon_set_power_cap`).
        Some(MilliWatts(0)) => max_power.map(|max| whole_watts(MilliWatts(max.0 / MIN_CAP_DIVISOR))),
        reported => reported,
    };

    let clocks = sysfs::read_sensor(&device.join("pp_dpm_sclk"), |text| Some(parse_clock_levels(text)));
    let clocks = clocks.live().unwrap_or_default();

    // The firmware throttles from `crit` on and turns the GPU off at `emergency`
    // (`smu_v13_0_6_get_thermal_temperature_range` of the kernel). The limit of a hardware slowdown is not available.
    GpuLimits {
        operating: degrees(core_label, "crit"),
        slowdown: None,
        shutdown: degrees(core_label, "emergency"),
        memory: degrees("mem", "crit"),
        min_power,
        max_power,
        min_clock: clocks.iter().min().copied(),
        max_clock: clocks.iter().max().copied(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_mode_or_a_read_only_mount_counts_as_a_missing_permission() {
        let convert = |code: Errno| open_error(&code.into());
        for lasting in [Errno::ACCESS, Errno::ROFS] {
            assert!(matches!(convert(lasting), DriverError::NotPermitted(_)), "{lasting}");
        }
        for temporary in [Errno::PERM, Errno::BUSY] {
            assert!(matches!(convert(temporary), DriverError::Failed(_)), "{temporary}");
        }
    }
}
