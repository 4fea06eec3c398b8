//! The view model of a GPU: sensors, limits and its node's assessment.
//!
//! Names are those of `helixflow_model`. A value of another version that this build does not know is "unknown".

use helixflow_model::{
    Band, Bytes, ClockControl, ClockReasons, DeviceKind, GpuCauseKind, GpuFinding, SchedulingState,
};
use serde::Serialize;

use crate::v1::{self, Partition, Sensor};

/// A value that this build does not know.
const UNKNOWN: &str = "unknown";

/// One GPU. The value of a sensor is null if the GPU lacks it or it fails; then it is listed in `missing`. A value
/// that is listed in `frozen` is the last reading, which no longer changes and cannot be trusted.
#[derive(Debug, Serialize)]
pub struct ShownGpu {
    pub id: String,
    pub name: String,
    pub kind: &'static str,
    pub temperature_celsius: Option<f64>,
    pub memory_temperature_celsius: Option<f64>,
    /// Degrees left until the firmware lowers the clock, as reported by the driver.
    pub margin_celsius: Option<f64>,
    pub power_watts: Option<f64>,
    pub power_limit_watts: Option<f64>,
    pub core_clock_mhz: Option<u32>,
    pub memory_clock_mhz: Option<u32>,
    /// GPU utilization, 0 to 1.
    pub utilization: Option<f64>,
    /// Fan speed, 0 to 1.
    pub fan: Option<f64>,
    /// The reasons that limit the clock; null if the driver does not report them.
    pub reasons: Option<Vec<&'static str>>,
    pub ecc: Option<v1::EccErrors>,
    pub remapping: Option<v1::RowRemapping>,
    pub pcie: Option<v1::PcieLink>,
    /// Faults since the previous reading; for NVIDIA the code is the XID.
    pub faults: Vec<v1::FaultEvent>,
    /// Sensors that worked before and now fail.
    pub missing: Vec<&'static str>,
    /// Sensors whose value does not change although the GPU is active.
    pub frozen: Vec<&'static str>,
    pub limits: ShownLimits,
    pub band: &'static str,
    #[serde(rename = "duty")]
    pub scheduling: &'static str,
    /// The reason for that state, or a recent harmless event; null if there is none.
    pub finding: Option<ShownFinding>,
    /// Who controls the clock; "monitor-only" leaves it to the firmware.
    pub clock_control: &'static str,
    /// The governor's clock limit; null when there is none.
    pub target_clock_mhz: Option<u32>,
    /// The clock limit that the governor would set, on a GPU that is only monitored; null when there is none.
    pub withheld_clock_mhz: Option<u32>,
    /// The forecast temperature, some seconds ahead.
    pub forecast_celsius: Option<f64>,
    /// Degrees from the forecast to the temperature at which the GPU slows down; negative beyond it.
    pub headroom_celsius: Option<f64>,
    /// Expected speed relative to the highest clock, 0 to 1.
    pub speed: f64,
    /// Weight of its readings in routing, 0 to 1; lower while they are late.
    pub weight: f64,
    /// Whether a process that the node has not started fills its memory.
    pub occupied: bool,
    /// Age of the reading when the coordinator answered; null if the node has never reported.
    pub reading_age_ms: Option<u64>,
    /// Memory of all devices; null if none is listed, as for GPUs of other regions.
    pub memory_total_bytes: Option<u64>,
    pub memory_used_bytes: Option<u64>,
    pub devices: Vec<ShownDevice>,
}

/// The reason for a GPU's scheduling state.
#[derive(Debug, Serialize)]
pub struct ShownFinding {
    pub kind: GpuCauseKind,
    pub cause: String,
    pub since_unix_ms: u64,
    /// Whether the cause has ended, so that the GPU is on its way back to service.
    pub over: bool,
}

impl From<GpuFinding> for ShownFinding {
    fn from(finding: GpuFinding) -> Self {
        Self {
            kind: finding.cause.kind,
            cause: finding.to_string(),
            since_unix_ms: finding.since.0,
            over: finding.is_over,
        }
    }
}

/// The limits of a GPU; null if the driver does not report them.
#[derive(Debug, Serialize)]
pub struct ShownLimits {
    pub operating_celsius: Option<f64>,
    pub slowdown_celsius: Option<f64>,
    pub shutdown_celsius: Option<f64>,
    pub memory_celsius: Option<f64>,
    pub power_least_watts: Option<f64>,
    pub power_most_watts: Option<f64>,
    pub clock_least_mhz: Option<u32>,
    pub clock_most_mhz: Option<u32>,
}

#[derive(Debug, Serialize)]
pub struct ShownDevice {
    pub id: String,
    pub partition: &'static str,
    pub memory_total_bytes: u64,
    pub memory_used_bytes: u64,
}

impl ShownGpu {
    /// Converts a GPU of a node's report, which is `report_age_ms` old.
    pub(super) fn from_report(wire: v1::BoardReport, report_age_ms: Option<u64>) -> Self {
        let kind = DeviceKind::try_from(wire.kind()).map_or(UNKNOWN, DeviceKind::as_str);
        let reading_age_ms = report_age_ms.map(|age| age.saturating_add(wire.age_ms));
        let assessment = wire.standing.unwrap_or_default();
        let reading = wire.reading.unwrap_or_default();
        let devices: Vec<ShownDevice> = reading.devices.iter().cloned().map(Into::into).collect();
        Self {
            id: wire.board,
            name: wire.name,
            kind,
            temperature_celsius: reading.core_millicelsius.map(degrees),
            memory_temperature_celsius: reading.memory_millicelsius.map(degrees),
            margin_celsius: reading.margin_millicelsius.map(degrees),
            power_watts: reading.power_milliwatts.map(thousandths),
            power_limit_watts: reading.power_limit_milliwatts.map(thousandths),
            core_clock_mhz: reading.core_clock_mhz,
            memory_clock_mhz: reading.memory_clock_mhz,
            utilization: reading.utilization_permille.map(thousandths),
            fan: reading.fan_permille.map(thousandths),
            reasons: reading.reasons.map(|bits| ClockReasons(bits).names().collect()),
            missing: reading.missing().map(sensor).collect(),
            frozen: reading.frozen().map(sensor).collect(),
            ecc: reading.ecc,
            remapping: reading.remapping,
            pcie: reading.pcie,
            faults: reading.faults,
            limits: wire.limits.unwrap_or_default().into(),
            band: Band::try_from(assessment.band()).map_or(UNKNOWN, Band::as_str),
            scheduling: SchedulingState::try_from(assessment.duty()).map_or(UNKNOWN, SchedulingState::as_str),
            finding: assessment.finding.map(|finding| GpuFinding::from(finding).into()),
            clock_control: ClockControl::try_from(assessment.control()).map_or(UNKNOWN, ClockControl::as_str),
            target_clock_mhz: assessment.target_clock_mhz,
            withheld_clock_mhz: assessment.withheld_clock_mhz,
            forecast_celsius: assessment.forecast_millicelsius.map(degrees),
            headroom_celsius: assessment.headroom_millicelsius.map(degrees),
            speed: thousandths(assessment.speed_permille),
            weight: thousandths(assessment.weight_permille),
            occupied: assessment.occupied,
            reading_age_ms,
            memory_total_bytes: sum_of(&devices, |device| device.memory_total_bytes),
            memory_used_bytes: sum_of(&devices, |device| device.memory_used_bytes),
            devices,
        }
    }
}

fn sum_of(devices: &[ShownDevice], bytes: impl Fn(&ShownDevice) -> u64) -> Option<u64> {
    (!devices.is_empty()).then(|| devices.iter().map(bytes).sum())
}

fn degrees(milli: i32) -> f64 {
    f64::from(milli) / 1000.0
}

fn thousandths(milli: u32) -> f64 {
    f64::from(milli) / 1000.0
}

const fn sensor(sensor: Sensor) -> &'static str {
    match sensor {
        Sensor::Unspecified => UNKNOWN,
        Sensor::Core => "core",
        Sensor::Memory => "memory",
        Sensor::Margin => "margin",
        Sensor::Power => "power",
        Sensor::PowerLimit => "power-limit",
        Sensor::CoreClock => "core-clock",
        Sensor::MemoryClock => "memory-clock",
        Sensor::Utilization => "utilization",
        Sensor::Fan => "fan",
        Sensor::Reasons => "reasons",
        Sensor::Ecc => "ecc",
        Sensor::Remapping => "remapping",
        Sensor::Pcie => "pcie",
    }
}

impl From<v1::BoardLimits> for ShownLimits {
    fn from(wire: v1::BoardLimits) -> Self {
        Self {
            operating_celsius: wire.operating_millicelsius.map(degrees),
            slowdown_celsius: wire.slowdown_millicelsius.map(degrees),
            shutdown_celsius: wire.shutdown_millicelsius.map(degrees),
            memory_celsius: wire.memory_millicelsius.map(degrees),
            power_least_watts: wire.power_least_milliwatts.map(thousandths),
            power_most_watts: wire.power_most_milliwatts.map(thousandths),
            clock_least_mhz: wire.clock_least_mhz,
            clock_most_mhz: wire.clock_most_mhz,
        }
    }
}

impl From<v1::DeviceReading> for ShownDevice {
    fn from(wire: v1::DeviceReading) -> Self {
        let partition = match wire.partition() {
            Partition::Whole => "whole",
            Partition::Mig => "mig",
            Partition::Amd => "amd",
            Partition::Unspecified => UNKNOWN,
        };

        let v1::DeviceReading { device, memory_total_bytes, memory_used_bytes, .. } = wire;
        Self { id: device, partition, memory_total_bytes, memory_used_bytes }
    }
}

/// The clock control of a GPU whose clock is only monitored.
const MONITOR_ONLY: &str = "monitor-only";
/// The clock control of a GPU whose clock another program has set.
const FOREIGN: &str = "foreign";

impl ShownGpu {
    /// Whether its clock is only monitored and left to the firmware.
    pub fn is_only_monitored(&self) -> bool {
        self.clock_control == MONITOR_ONLY
    }

    /// Whether another program than its node has set the clock.
    pub fn is_clocked_by_others(&self) -> bool {
        self.clock_control == FOREIGN
    }

    /// The thermal band, unless it is cool.
    pub fn elevated_band(&self) -> Option<&'static str> {
        (self.band != "cool").then_some(self.band)
    }

    /// The scheduling state, unless it is full.
    pub fn scheduling_restriction(&self) -> Option<&'static str> {
        (self.scheduling != "full").then_some(self.scheduling)
    }

    /// Whether the GPU gets no work at all.
    pub fn is_quarantined(&self) -> bool {
        self.scheduling == SchedulingState::Quarantined.as_str()
    }

    /// The reasons that limit the clock, except idleness.
    pub fn limiting_reasons(&self) -> impl Iterator<Item = &'static str> {
        self.reasons.iter().flatten().copied().filter(|reason| *reason != "idle")
    }

    /// The note on a foreign process that fills its memory.
    pub fn occupation(&self) -> Option<String> {
        let used =
            self.memory_used_bytes.map(|used| format!(" ({} in use)", Bytes(used))).unwrap_or_default();
        self.occupied.then(|| format!("another process fills its memory{used}"))
    }

    /// Short notes on everything unusual, the most important first.
    pub fn notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self.scheduling_restriction().into_iter().map(str::to_owned).collect();
        notes.extend(self.finding.as_ref().map(|finding| finding.cause.clone()));
        notes.extend(self.occupation());

        let reasons: Vec<&str> = self.limiting_reasons().collect();
        for (what, names) in [("", &reasons), ("missing ", &self.missing), ("frozen ", &self.frozen)] {
            if !names.is_empty() {
                notes.push(format!("{what}{}", names.join(", ")));
            }
        }

        let fault = if self.kind == "nvidia" { "XID" } else { "fault" };
        notes.extend(self.faults.iter().map(|event| format!("{fault} {} ×{}", event.code, event.count)));
        notes.extend(self.memory_notes());

        if self.weight < 1.0 {
            notes.push(format!("readings late, weight {:.0} %", self.weight * 100.0));
        }

        notes
    }

    /// Notes on memory errors.
    fn memory_notes(&self) -> impl Iterator<Item = String> {
        let lost = self.ecc.as_ref().filter(|ecc| ecc.uncorrected > 0);
        let lost = lost.map(|ecc| format!("{} uncorrected memory errors", ecc.uncorrected));
        let rows = self.remapping.as_ref().and_then(|rows| match (rows.failed, rows.pending) {
            (true, _) => Some("memory row remapping failed: replace the GPU"),
            (false, true) => Some("memory row remapping pending: reset the GPU"),
            (false, false) => None,
        });
        lost.into_iter().chain(rows.map(str::to_owned))
    }
}
