//! The gauges of one GPU: its latest reading, its limits, and its assessment.
//!
//! A sensor that the GPU does not have gets no series. A missing or frozen sensor gives NaN, because its last value
//! would look current.

use std::time::Duration;

use helixflow_model::{
    Band, ClockControl, DeviceReading, EccErrors, GpuReading, GpuReport, MegaHertz, MilliCelsius, MilliWatts,
    PcieLink, Permille, RowRemapping, SchedulingState, SensorValue,
};
use metrics::{counter, gauge};

const BANDS: [Band; 4] = [Band::Cool, Band::Warm, Band::Hot, Band::Critical];
const SCHEDULING_STATES: [SchedulingState; 5] = [
    SchedulingState::Active,
    SchedulingState::Probation,
    SchedulingState::Cordoned,
    SchedulingState::Draining,
    SchedulingState::Quarantined,
];
const CONTROLS: [ClockControl; 3] =
    [ClockControl::MonitorOnly, ClockControl::Governed, ClockControl::Foreign];

/// The labels of every series of a GPU.
pub(super) type Labels = [(&'static str, String); 2];

/// Returns a GPU's labels.
pub(super) fn labels(report: &GpuReport) -> Labels {
    [("board", report.info.gpu.to_string()), ("name", report.info.name.clone())]
}

/// Adds a label to a GPU's labels.
pub(super) fn with(labels: &Labels, name: &'static str, value: &str) -> [(&'static str, String); 3] {
    let [gpu, product] = labels.clone();
    [gpu, product, (name, value.to_owned())]
}

/// Sets the gauges of a GPU. `report_age` is the time since the report was made.
pub(super) fn set(report: &GpuReport, report_age: Duration) {
    let labels = labels(report);
    gauge!("helixflow_gpu_info", &with(&labels, "kind", report.info.kind.as_str())).set(1.0);
    gauge!("helixflow_gpu_reading_age_seconds", &labels).set((report.age + report_age).as_secs_f64());
    set_sensors(&report.reading, &labels);
    set_memory(&report.reading, &labels);
    set_limits(report, &labels);
    set_assessment(report, &labels);
}

fn set_sensors(reading: &GpuReading, labels: &Labels) {
    let set = |name: &'static str, value: SensorValue<f64>| match value {
        SensorValue::Live(value) => gauge!(name, labels).set(value),
        SensorValue::Missing | SensorValue::Frozen(_) => gauge!(name, labels).set(f64::NAN),
        SensorValue::Unsupported => {}
    };

    set("helixflow_gpu_temperature_celsius", reading.core.map(celsius));
    set("helixflow_gpu_memory_temperature_celsius", reading.memory.map(celsius));
    set("helixflow_gpu_slowdown_margin_celsius", reading.margin.map(celsius));

    set("helixflow_gpu_power_watts", reading.power.map(watts));
    set("helixflow_gpu_power_limit_watts", reading.power_limit.map(watts));
    set("helixflow_gpu_core_clock_hertz", reading.core_clock.map(hertz));
    set("helixflow_gpu_memory_clock_hertz", reading.memory_clock.map(hertz));
    set("helixflow_gpu_utilization_ratio", reading.utilization.map(ratio));
    set("helixflow_gpu_fan_ratio", reading.fan.map(ratio));

    let states = sensor_states(reading);
    let count = |state| states.iter().filter(|other| **other == Some(state)).count() as f64;
    gauge!("helixflow_gpu_faulty_sensors", &with(labels, "state", "missing")).set(count("missing"));
    gauge!("helixflow_gpu_faulty_sensors", &with(labels, "state", "frozen")).set(count("frozen"));
}

/// Returns what is wrong with each sensor, if anything.
fn sensor_states(reading: &GpuReading) -> [Option<&'static str>; 13] {
    fn state<T>(value: &SensorValue<T>) -> Option<&'static str> {
        match value {
            SensorValue::Missing => Some("missing"),
            SensorValue::Frozen(_) => Some("frozen"),
            SensorValue::Unsupported | SensorValue::Live(_) => None,
        }
    }

    [
        state(&reading.core),
        state(&reading.memory),
        state(&reading.margin),
        state(&reading.power),
        state(&reading.power_limit),
        state(&reading.core_clock),
        state(&reading.memory_clock),
        state(&reading.utilization),
        state(&reading.fan),
        state(&reading.reasons),
        state(&reading.ecc),
        state(&reading.remapping),
        state(&reading.pcie),
    ]
}

/// Sets the gauges of memory, memory errors and the PCIe link.
fn set_memory(reading: &GpuReading, labels: &Labels) {
    let sum = |bytes: fn(&DeviceReading) -> u64| reading.devices.iter().map(bytes).sum::<u64>() as f64;
    gauge!("helixflow_gpu_memory_total_bytes", labels).set(sum(|device| device.memory_total.0));
    gauge!("helixflow_gpu_memory_used_bytes", labels).set(sum(|device| device.memory_used.0));

    if let Some(EccErrors { corrected, uncorrected }) = reading.ecc.live() {
        let errors = |kind| counter!("helixflow_gpu_ecc_errors_total", &with(labels, "kind", kind));
        errors("corrected").absolute(corrected);
        errors("uncorrected").absolute(uncorrected);
    }

    if let Some(RowRemapping { corrected, uncorrected, pending, failed }) = reading.remapping.live() {
        let rows = |kind| gauge!("helixflow_gpu_remapped_rows", &with(labels, "kind", kind));
        rows("corrected").set(f64::from(corrected));
        rows("uncorrected").set(f64::from(uncorrected));
        gauge!("helixflow_gpu_row_remap_pending", labels).set(f64::from(u8::from(pending)));
        gauge!("helixflow_gpu_row_remap_failed", labels).set(f64::from(u8::from(failed)));
    }

    if let Some(PcieLink { generation, width, replays }) = reading.pcie.live() {
        gauge!("helixflow_gpu_pcie_generation", labels).set(f64::from(generation));
        gauge!("helixflow_gpu_pcie_lanes", labels).set(f64::from(width));
        counter!("helixflow_gpu_pcie_replays_total", labels).absolute(u64::from(replays));
    }
}

fn set_limits(report: &GpuReport, labels: &Labels) {
    let limits = report.info.limits;
    for (limit, value) in [
        ("operating", limits.operating),
        ("slowdown", limits.slowdown),
        ("shutdown", limits.shutdown),
        ("memory", limits.memory),
    ] {
        if let Some(value) = value {
            let labels = with(labels, "limit", limit);
            gauge!("helixflow_gpu_temperature_limit_celsius", &labels).set(celsius(value));
        }
    }

    if let Some(most) = limits.max_clock {
        gauge!("helixflow_gpu_core_clock_max_hertz", labels).set(hertz(most));
    }
}

fn set_assessment(report: &GpuReport, labels: &Labels) {
    let assessment = report.assessment;
    let set = |name: &'static str, label, value: &str, is_current: bool| {
        gauge!(name, &with(labels, label, value)).set(f64::from(u8::from(is_current)));
    };

    for band in BANDS {
        set("helixflow_gpu_band", "band", band.as_str(), band == assessment.band);
    }

    for state in SCHEDULING_STATES {
        set("helixflow_gpu_duty", "duty", state.as_str(), state == assessment.scheduling);
    }
    for control in CONTROLS {
        set("helixflow_gpu_clock_control", "control", control.as_str(), control == assessment.control);
    }

    gauge!("helixflow_gpu_speed_ratio", labels).set(ratio(assessment.speed));
    gauge!("helixflow_gpu_weight_ratio", labels).set(ratio(assessment.weight));

    // NaN if there is none, because the last value would look current.
    let celsius_or_nan = |value: Option<MilliCelsius>| value.map_or(f64::NAN, celsius);
    gauge!("helixflow_gpu_forecast_celsius", labels).set(celsius_or_nan(assessment.forecast));
    gauge!("helixflow_gpu_headroom_celsius", labels).set(celsius_or_nan(assessment.headroom));

    let target = assessment.target_clock.or(report.info.limits.max_clock);
    gauge!("helixflow_gpu_core_clock_target_hertz", labels).set(target.map_or(f64::NAN, hertz));
}

fn celsius(value: MilliCelsius) -> f64 {
    f64::from(value.0) / 1000.0
}

fn watts(value: MilliWatts) -> f64 {
    f64::from(value.0) / 1000.0
}

fn hertz(value: MegaHertz) -> f64 {
    f64::from(value.0) * 1e6
}

fn ratio(value: Permille) -> f64 {
    f64::from(value.0) / 1000.0
}
