//! Tests of NVML readings: a call that fails affects only its own sensor.

use helixflow_control::ReadDepth;
use helixflow_model::{
    Bytes, ClockReasons, DeviceId, DeviceReading, EccErrors, GpuLimits, GpuReading, HardwareHealth,
    MegaHertz, MilliCelsius, MilliWatts, Partition, PcieLink, Permille, RecoveryAction, RowRemapping,
    SensorValue,
};
use serde_json::{Value, json};

use crate::machine::{Machine, read};

/// NVML's error codes.
const NOT_SUPPORTED: u32 = 3;
const FUNCTION_NOT_FOUND: u32 = 13;
const VERSION_MISMATCH: u32 = 25;
const UNKNOWN: u32 = 999;

/// Each call of a reading, and the sensor that it affects.
const CALLS: &[(&str, &str)] = &[
    ("nvmlDeviceGetTemperatureV", "core"),
    ("nvmlDeviceGetFieldValues:82", "memory"),
    ("nvmlDeviceGetMarginTemperature", "margin"),
    ("nvmlDeviceGetEnforcedPowerLimit", "power_limit"),
    ("nvmlDeviceGetUtilizationRates", "utilization"),
    ("nvmlDeviceGetNumFans", "fan"),
    ("nvmlDeviceGetFanSpeed_v2", "fan"),
    ("nvmlDeviceGetCurrentClocksEventReasons", "reasons"),
    ("nvmlDeviceGetTotalEccErrors", "ecc"),
    ("nvmlDeviceGetRemappedRows", "remapping"),
    ("nvmlDeviceGetCurrPcieLinkGeneration", "pcie"),
    ("nvmlDeviceGetCurrPcieLinkWidth", "pcie"),
    ("nvmlDeviceGetPcieReplayCounter", "pcie"),
];
/// Calls whose failure affects no sensor.
const NO_SENSOR: &[&str] = &[
    "nvmlDeviceGetMigMode",
    "nvmlEventSetCreate",
    "nvmlDeviceRegisterEvents",
    "nvmlEventSetWait_v2",
    "nvmlDeviceGetUUID",
    "nvmlDeviceGetTemperatureThreshold",
    "nvmlDeviceGetCudaComputeCapability",
    "nvmlDeviceGetFieldValues:230",
];

fn healthy() -> GpuReading {
    GpuReading {
        core: SensorValue::Live(MilliCelsius(45_000)),
        memory: SensorValue::Live(MilliCelsius(50_000)),
        margin: SensorValue::Live(MilliCelsius(42_000)),
        power: SensorValue::Live(MilliWatts(310_000)),
        power_limit: SensorValue::Live(MilliWatts(700_000)),
        core_clock: SensorValue::Live(MegaHertz(1500)),
        memory_clock: SensorValue::Live(MegaHertz(2619)),
        utilization: SensorValue::Live(Permille(370)),
        fan: SensorValue::Live(Permille(350)),
        reasons: SensorValue::Live(ClockReasons::POWER_CAP),
        ecc: SensorValue::Live(EccErrors { corrected: 3, uncorrected: 0 }),
        remapping: SensorValue::Live(RowRemapping { corrected: 1, ..RowRemapping::default() }),
        pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays: 2 }),
        recovery: RecoveryAction::None,
        hardware: HardwareHealth { contains_errors: true, ..HardwareHealth::default() },
        faults: Vec::new(),
        devices: vec![DeviceReading {
            device: DeviceId::new("GPU-0").expect("a valid id"),
            partition: Partition::Whole,
            memory_total: Bytes(80 << 30),
            memory_used: Bytes(10 << 30),
        }],
    }
}

fn value(reading: &GpuReading) -> Value {
    serde_json::to_value(reading).expect("a reading")
}

#[tokio::test]
async fn a_healthy_gpu_reports_every_sensor() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let [gpu] = hardware.gpus().try_into().unwrap_or_else(|_| panic!("one GPU"));
    let info = gpu.info();
    assert_eq!((info.gpu.as_str(), info.name.as_str()), ("GPU-0", "Stub H100"));

    let limits = GpuLimits {
        operating: Some(MilliCelsius(87_000)),
        slowdown: Some(MilliCelsius(89_000)),
        shutdown: Some(MilliCelsius(92_000)),
        memory: Some(MilliCelsius(95_000)),
        min_power: Some(MilliWatts(200_000)),
        max_power: Some(MilliWatts(700_000)),
        min_clock: Some(MegaHertz(210)),
        max_clock: Some(MegaHertz(1980)),
    };
    assert_eq!(info.limits, limits);
    assert_eq!(read(&gpu).await.expect("a reading"), healthy());
}

#[tokio::test]
async fn a_driver_needs_either_the_deprecated_calls_or_their_successors() {
    for (calls, error) in [
        (["Temperature", "CurrentClocksThrottleReasons", "GpuFabricInfo"], FUNCTION_NOT_FOUND),
        (["TemperatureV", "CurrentClocksEventReasons", "GpuFabricInfoV"], FUNCTION_NOT_FOUND),
        (["TemperatureV", "CurrentClocksEventReasons", "GpuFabricInfoV"], VERSION_MISMATCH),
    ] {
        let errors = Value::from_iter(calls.map(|call| (format!("nvmlDeviceGet{call}"), error)));
        let machine = Machine::new(json!([{ "errors": errors }, { "errors": errors, "fabric": 2 }]));
        let hardware = machine.hardware().await;
        let [gpu] = hardware.gpus().try_into().unwrap_or_else(|_| panic!("one GPU waits for its fabric"));
        assert_eq!(read(&gpu).await.expect("a reading"), healthy(), "{errors}");
    }
}

#[tokio::test]
async fn no_temperature_limit_is_inferred_from_the_margin() {
    let withdrawn = json!({ "errors": { "nvmlDeviceGetTemperatureThreshold": NOT_SUPPORTED } });
    let zero = json!({ "threshold0": 0, "threshold1": 0, "threshold2": 0, "threshold3": 0 });
    for gpu in [withdrawn, zero] {
        let machine = Machine::new(json!([gpu]));
        let hardware = machine.hardware().await;
        let limits = hardware.gpus()[0].info().limits;
        assert_eq!([limits.operating, limits.slowdown, limits.shutdown, limits.memory], [None; 4]);
    }
}

#[tokio::test]
async fn a_call_that_fails_affects_only_its_own_sensor() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];
    for (code, state) in [(UNKNOWN, "missing"), (NOT_SUPPORTED, "unsupported")] {
        for (call, sensor) in CALLS {
            machine.change(0, "errors", json!({ *call: code }));
            let reading = read(gpu).await.expect("a reading");
            let mut expected = value(&healthy());
            expected[sensor] = state.into();
            assert_eq!(value(&reading), expected, "{call} with {code}");
        }

        for call in NO_SENSOR {
            machine.change(0, "errors", json!({ *call: code }));
            assert_eq!(read(gpu).await.expect("a reading"), healthy(), "{call} with {code}");
        }
    }
}

#[tokio::test]
async fn a_fan_above_its_rated_speed_counts_as_full_speed() {
    let machine = Machine::new(json!([{ "fan0": 130, "fan1": 104 }]));
    let hardware = machine.hardware().await;
    assert_eq!(read(&hardware.gpus()[0]).await.expect("a reading").fan, SensorValue::Live(Permille(1000)));
}

#[tokio::test]
async fn a_call_that_serves_two_sensors_affects_both() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];
    machine.change(0, "errors", json!({ "nvmlDeviceGetClockInfo": UNKNOWN }));

    let reading = read(gpu).await.expect("a reading");
    let expected =
        GpuReading { core_clock: SensorValue::Missing, memory_clock: SensorValue::Missing, ..healthy() };
    assert_eq!(reading, expected);

    machine.change(0, "errors", json!({ "nvmlDeviceGetFieldValues": UNKNOWN }));
    let reading = read(gpu).await.expect("a reading");
    assert_eq!(
        reading,
        GpuReading { memory: SensorValue::Missing, power: SensorValue::Missing, ..healthy() }
    );

    machine.change(0, "errors", json!({ "nvmlDeviceGetMemoryInfo_v2": UNKNOWN }));
    let reading = read(gpu).await.expect("a reading");
    assert_eq!(reading, GpuReading { devices: Vec::new(), ..healthy() });
}

#[tokio::test]
async fn a_driver_without_instantaneous_power_gives_the_average() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];
    for code in [NOT_SUPPORTED, 2] {
        machine.change(0, "errors", json!({ "nvmlDeviceGetFieldValues:186": code }));
        assert_eq!(read(gpu).await.expect("a reading").power, SensorValue::Live(MilliWatts(300_000)));
    }

    machine.change(0, "errors", json!({ "nvmlDeviceGetFieldValues:186": UNKNOWN }));
    assert_eq!(read(gpu).await.expect("a reading").power, SensorValue::Missing);

    machine.change(
        0,
        "errors",
        json!({ "nvmlDeviceGetFieldValues:186": NOT_SUPPORTED, "nvmlDeviceGetPowerUsage": UNKNOWN }),
    );

    assert_eq!(read(gpu).await.expect("a reading").power, SensorValue::Missing);
}

#[tokio::test]
async fn a_lost_gpu_gives_missing_sensors_and_no_error() {
    let machine = Machine::new(json!([{}, {}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    machine.change(0, "errors", json!({ "nvmlDeviceGetHandleByUUID": 15 }));

    let lost = read(&gpus[0]).await.expect("a reading");
    assert!(lost.is_blind() && lost.devices.is_empty(), "{lost:?}");
    assert_eq!((lost.power, lost.reasons), (SensorValue::Missing, SensorValue::Missing));
    assert!(!read(&gpus[1]).await.expect("a reading").is_blind());

    machine.change(0, "errors", json!({}));
    assert_eq!(read(&gpus[0]).await.expect("a reading"), healthy(), "it is back");
}

#[tokio::test]
async fn only_a_gpu_whose_own_calls_say_so_is_lost() {
    const GPU_IS_LOST: u32 = 15;

    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];
    read(gpu).await.expect("a reading");

    let lookup = "nvmlDeviceGetHandleByUUID";
    let own_call = "nvmlDeviceGetTemperatureV";
    for (calls, expected) in
        [(vec![lookup], false), (vec![own_call], true), (vec![lookup, own_call], true), (vec![], false)]
    {
        machine.change(0, "errors", calls.iter().map(|call| (*call, GPU_IS_LOST)).collect());
        assert_eq!(read(gpu).await.expect("a reading").hardware.is_lost, expected, "{calls:?}");
    }
}

#[tokio::test]
async fn active_nvlinks_are_counted_and_a_call_that_fails_is_no_lost_link() {
    let machine = Machine::new(json!([{ "nvlinks": 12 }]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];

    for active in [12, 7, 0] {
        machine.change(0, "nvlinks", json!(active));
        assert_eq!(read(gpu).await.expect("a reading").hardware.nvlinks, Some(active));
    }

    machine.change(0, "errors", json!({ "nvmlDeviceGetNvLinkState": UNKNOWN }));
    assert_eq!(read(gpu).await.expect("a reading").hardware.nvlinks, None);
}

#[tokio::test]
async fn a_reading_of_the_sensors_repeats_the_last_counters() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];
    assert_eq!(
        gpu.read_to(ReadDepth::Sensors).await.expect("a reading"),
        healthy(),
        "the first reading is whole"
    );

    machine.change(0, "recovery_action", json!(1));
    machine.change(0, "temperature0", json!(70));
    let warmer = GpuReading { core: SensorValue::Live(MilliCelsius(70_000)), ..healthy() };
    assert_eq!(gpu.read_to(ReadDepth::Sensors).await.expect("a reading"), warmer);

    let expected = GpuReading { recovery: RecoveryAction::Reset, ..warmer };
    assert_eq!(gpu.read_to(ReadDepth::Counters).await.expect("a reading"), expected);

    machine.change(0, "errors", json!({ "nvmlDeviceGetFieldValues:230": UNKNOWN }));
    assert_eq!(read(gpu).await.expect("a reading"), expected, "a call that fails does not end the demand");
}

#[tokio::test]
async fn implausible_values_are_reported_unchanged_except_for_shares_above_one() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];
    machine.script.change(|script| {
        script["gpus"][0] = json!({
            "uuid": "GPU-0", "temperature0": 250, "margin": -161, "power_instant": 4_000_000, "busy": 300,
            "clock1": 0, "used": 90_i64 << 30, "reasons": 0x68,
        });
    });

    let reading = read(gpu).await.expect("a reading");
    assert_eq!(reading.core, SensorValue::Live(MilliCelsius(250_000)));
    assert_eq!(reading.margin, SensorValue::Live(MilliCelsius(-161_000)));
    assert_eq!(reading.power, SensorValue::Live(MilliWatts(4_000_000)));
    assert_eq!(reading.utilization, SensorValue::Live(Permille(1000)));
    assert_eq!(reading.core_clock, SensorValue::Live(MegaHertz(0)));
    assert_eq!(reading.devices[0].memory_used, Bytes(90 << 30));
    assert_eq!(reading.reasons, SensorValue::Live(ClockReasons(0x68)));
}

#[tokio::test]
async fn a_clock_that_is_low_for_no_other_reason_counts_as_requested() {
    let machine = Machine::new(json!([{ "busy": 90, "reasons": 0 }]));
    let hardware = machine.hardware().await;
    let gpu = &hardware.gpus()[0];

    // A lock from before the start, none, a mild one, heat, a reason of a newer driver, and no work.
    for (clock, reasons, busy, expected) in [
        (1200, 0, 90, ClockReasons::REQUESTED),
        (1980, 0, 90, ClockReasons(0)),
        (1800, 0, 90, ClockReasons::REQUESTED),
        (1200, 0x20, 90, ClockReasons::SOFTWARE_THERMAL),
        (1200, 0x400, 90, ClockReasons(0x400)),
        (345, 0, 0, ClockReasons(0)),
    ] {
        for (key, value) in [("clock1", clock), ("reasons", reasons), ("busy", busy)] {
            machine.change(0, key, json!(value));
        }
        let reading = read(gpu).await.expect("a reading");
        assert_eq!(reading.reasons, SensorValue::Live(expected), "{clock} MHz");
    }
}

#[tokio::test]
async fn a_gpu_recovers_as_the_driver_and_its_chip_ask() {
    let machine = Machine::new(json!([{}, { "capability_major": 8, "capability_minor": 9 }]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    for (action, expected) in [
        (1, RecoveryAction::Reset),
        (2, RecoveryAction::Reset),
        (4, RecoveryAction::Drain),
        (0, RecoveryAction::None),
    ] {
        machine.change(0, "recovery_action", json!(action));
        assert_eq!(read(&gpus[0]).await.expect("a reading").recovery, expected, "{action}");
    }

    for (index, expected) in [(0, RecoveryAction::None), (1, RecoveryAction::Drain)] {
        machine.change(index, "rows_pending", json!(1));
        let reading = read(&gpus[index]).await.expect("a reading");
        assert!(reading.remapping.live().is_some_and(|rows| rows.pending));
        assert_eq!(reading.recovery, expected, "a row that waits for a reset on GPU {index}");
    }
}
