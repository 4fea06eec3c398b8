//! The exported metrics, and the page that documents them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::channel::mpsc;
use helixflow_model::{
    Band, Bytes, ClockControl, ClockReasons, DeviceId, DeviceKind, DeviceReading, EccErrors, Epoch,
    FaultEvent, GpuAssessment, GpuId, GpuInfo, GpuLimits, GpuReading, GpuReport, LoadReport, MegaHertz,
    MilliCelsius, MilliWatts, ModelId, NodeId, Partition, PcieLink, Permille, RecoveryAction, Region,
    ReplicaId, RowRemapping, SchedulingState, SensorValue,
};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;

/// Returns a GPU with every sensor.
fn gpu() -> GpuReport {
    let reading = GpuReading {
        hardware: helixflow_model::HardwareHealth::default(),
        core: SensorValue::Live(MilliCelsius(81_000)),
        memory: SensorValue::Live(MilliCelsius(90_000)),
        margin: SensorValue::Live(MilliCelsius(6_000)),
        power: SensorValue::Live(MilliWatts(640_000)),
        power_limit: SensorValue::Live(MilliWatts(700_000)),
        core_clock: SensorValue::Live(MegaHertz(1500)),
        memory_clock: SensorValue::Live(MegaHertz(2619)),
        utilization: SensorValue::Live(Permille(970)),
        fan: SensorValue::Live(Permille(300)),
        reasons: SensorValue::Live(ClockReasons::SOFTWARE_THERMAL),
        ecc: SensorValue::Live(EccErrors { corrected: 3, uncorrected: 1 }),
        remapping: SensorValue::Live(RowRemapping { pending: true, ..RowRemapping::default() }),
        pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays: 7 }),
        recovery: RecoveryAction::default(),
        faults: vec![FaultEvent { code: 63, count: 2 }],
        devices: vec![DeviceReading {
            device: DeviceId::new("GPU-1").expect("a valid name"),
            partition: Partition::Whole,
            memory_total: Bytes(80 << 30),
            memory_used: Bytes(2 << 30),
        }],
    };

    let limits = GpuLimits {
        slowdown: Some(MilliCelsius(87_000)),
        max_clock: Some(MegaHertz(1980)),
        ..GpuLimits::default()
    };

    let assessment = GpuAssessment {
        band: Band::Hot,
        scheduling: SchedulingState::Cordoned,
        control: ClockControl::Governed,
        target_clock: Some(MegaHertz(1450)),
        withheld_clock: None,
        forecast: Some(MilliCelsius(84_000)),
        headroom: Some(MilliCelsius(-1_000)),
        speed: Permille(820),
        weight: Permille(1000),
        is_occupied: false,
        finding: None,
    };

    let id = GpuId::new("GPU-1").expect("a valid name");
    let info = GpuInfo { gpu: id, name: "H100".to_owned(), kind: DeviceKind::Nvidia, limits };
    GpuReport { info, reading, age: Duration::ZERO, assessment }
}

fn replica() -> ShardReport {
    ShardReport {
        epoch: Epoch(7),
        data_ranks: vec![Default::default(); 2],
        load: LoadReport { queued: 1, active: 2, busy_milli: 2500, ..LoadReport::default() },
        ..ShardReport::fixture(ModelId::new("m").expect("a valid name"), ReplicaId(1))
    }
}

pub(crate) fn report(sequence: u64, gpus: Vec<GpuReport>) -> NodeReport {
    NodeReport {
        advertise: "127.0.0.1:7001".to_owned(),
        sequence,
        gpus,
        replicas: vec![replica()],
        ..NodeReport::fixture(NodeId(1), Region::new("eu-1").expect("a valid name"))
    }
}

fn supervisor() -> ActorReport {
    ActorReport {
        kind: ActorKind::Supervisor,
        name: String::new(),
        state: helixflow_actors::ActorState::Running,
        doing: String::new(),
        doing_for_ms: 0,
        mailbox: 0,
        restarts: None,
        children: Vec::new(),
    }
}

/// Returns the text of `/metrics` after these reports. All times, including that of the scrape, are relative to the
/// start.
fn scrape(reports: &[(Duration, NodeReport)], scraped: Duration) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    let handle = recorder.handle();
    let start = Instant::now();
    metrics::with_local_recorder(&recorder, || {
        let meter = NodeMetrics::default();
        for (time, report) in reports {
            meter.count(report, start + *time);
        }

        let (_, latest) = reports.last().expect("a report");
        meter.export(latest, start + scraped);
        export_mailbox_depths(&supervisor());
        crate::shard::record_everything(&ModelId::new("m").expect("a valid name"));
    });

    handle.render()
}

fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

/// Returns a report with a modified GPU.
fn changed(sequence: u64, change: impl FnOnce(&mut GpuReport)) -> NodeReport {
    let mut gpu = gpu();
    change(&mut gpu);
    report(sequence, vec![gpu])
}

/// Returns the value of a GPU's series. `more` are the labels beside `gpu` and `name`.
fn value(text: &str, name: &str, more: &str) -> Option<f64> {
    let series = format!("{name}{{board=\"GPU-1\",name=\"H100\"{more}}} ");
    text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
}

fn throttled(text: &str, reason: &str) -> Option<f64> {
    value(text, "helixflow_gpu_throttle_seconds_total", &format!(",reason=\"{reason}\""))
}

#[test]
fn every_documented_metric_is_exported_and_every_exported_one_is_documented() {
    let text = scrape(&[(Duration::ZERO, report(1, vec![gpu()]))], Duration::ZERO);
    let exported: BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();

    let page = include_str!("../../../docs/reference/metrics.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Nodes"));
    let rows = section.expect("a section on nodes").lines();
    let documented: BTreeSet<&str> =
        rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
    assert!(exported.len() > 40, "{text}");
    assert_eq!(exported, documented);
    assert_eq!(exported, HELP.iter().map(|(name, _)| *name).collect::<BTreeSet<_>>());
}

#[test]
fn every_label_value_is_documented() {
    let text = scrape(&[(Duration::ZERO, report(1, vec![gpu()]))], Duration::ZERO);
    let page = include_str!("../../../docs/reference/metrics.md");
    for label in ["reason", "band", "duty", "control", "state", "kind"] {
        let start = format!(",{label}=\"");
        let values: BTreeSet<&str> =
            text.lines().filter_map(|line| line.split_once(&start)?.1.split('"').next()).collect();
        assert!(!values.is_empty(), "{label}");

        for value in values {
            assert!(page.contains(value), "{label} {value}");
        }
    }
}

#[test]
fn a_hot_gpu_is_exported_with_its_sensors_and_states() {
    let text = scrape(&[(Duration::ZERO, report(1, vec![gpu()]))], seconds(1.5));
    for (name, more, expected) in [
        ("helixflow_gpu_temperature_celsius", "", 81.0),
        ("helixflow_gpu_memory_temperature_celsius", "", 90.0),
        ("helixflow_gpu_core_clock_hertz", "", 1.5e9),
        ("helixflow_gpu_core_clock_target_hertz", "", 1.45e9),
        ("helixflow_gpu_headroom_celsius", "", -1.0),
        ("helixflow_gpu_band", ",band=\"hot\"", 1.0),
        ("helixflow_gpu_band", ",band=\"cool\"", 0.0),
        ("helixflow_gpu_duty", ",duty=\"no-new-shards\"", 1.0),
        ("helixflow_gpu_clock_control", ",control=\"governed\"", 1.0),
        ("helixflow_gpu_faults_total", ",code=\"63\"", 2.0),
        ("helixflow_gpu_reading_age_seconds", "", 1.5),
    ] {
        assert_eq!(value(&text, name, more), Some(expected), "{name}{more} in\n{text}");
    }
}

#[test]
fn a_missing_sensor_is_nan_and_an_unsupported_one_has_no_series() {
    let lost = changed(2, |gpu| {
        gpu.reading.core = SensorValue::Missing;
        gpu.reading.power = SensorValue::Frozen(MilliWatts(1));
        gpu.reading.fan = SensorValue::Unsupported;
    });

    let text = scrape(&[(Duration::ZERO, lost)], Duration::ZERO);
    for name in ["helixflow_gpu_temperature_celsius", "helixflow_gpu_power_watts"] {
        assert!(value(&text, name, "").is_some_and(f64::is_nan), "{name} in\n{text}");
    }
    assert_eq!(value(&text, "helixflow_gpu_fan_ratio", ""), None);

    for state in ["missing", "frozen"] {
        let more = format!(",state=\"{state}\"");
        assert_eq!(value(&text, "helixflow_gpu_faulty_sensors", &more), Some(1.0), "{state}");
    }
}

#[test]
fn throttled_time_and_energy_add_up_from_reading_to_reading() {
    // Thermal throttling for 1.2 s, then 1 s at a power cap and half the power, then idle.
    let capped = changed(2, |gpu| {
        gpu.reading.reasons = SensorValue::Live(ClockReasons::POWER_CAP);
        gpu.reading.power = SensorValue::Live(MilliWatts(320_000));
    });

    let free = changed(3, |gpu| gpu.reading.reasons = SensorValue::Live(ClockReasons::IDLE));
    let reports = [(Duration::ZERO, report(1, vec![gpu()])), (seconds(1.2), capped), (seconds(2.2), free)];
    let text = scrape(&reports, seconds(60.0));
    assert_eq!(throttled(&text, "software-thermal"), Some(1.0), "1.2 s is exported as whole seconds");
    assert_eq!(throttled(&text, "power-cap"), Some(1.0));
    assert_eq!(throttled(&text, "hardware-thermal"), Some(0.0), "the series exists before the first event");
    assert_eq!(throttled(&text, "idle"), None);
    assert_eq!(value(&text, "helixflow_gpu_energy_joules_total", ""), Some(f64::from(768 + 320)));
}

#[test]
fn fractions_of_seconds_add_up() {
    let reports: Vec<_> = (0..=40).map(|n| (seconds(0.1) * n, report(n.into(), vec![gpu()]))).collect();
    assert_eq!(throttled(&scrape(&reports, seconds(4.0)), "software-thermal"), Some(4.0));
}

#[test]
fn a_reading_counts_for_five_seconds_at_most() {
    let reports = [(Duration::ZERO, report(1, vec![gpu()])), (seconds(600.0), report(2, vec![gpu()]))];
    assert_eq!(throttled(&scrape(&reports, seconds(600.0)), "software-thermal"), Some(5.0));
}

#[test]
fn a_reading_that_is_reported_again_is_counted_once() {
    let again = changed(2, |gpu| gpu.age = seconds(0.25));
    let reports = [(Duration::ZERO, report(1, vec![gpu()])), (seconds(0.25), again)];
    let text = scrape(&reports, seconds(0.25));
    assert_eq!(value(&text, "helixflow_gpu_faults_total", ",code=\"63\""), Some(2.0));

    let next = changed(3, |gpu| gpu.age = seconds(0.1));
    let text = scrape(&[&reports[..], &[(seconds(1.1), next)]].concat(), seconds(1.1));
    assert_eq!(
        value(&text, "helixflow_gpu_faults_total", ",code=\"63\""),
        Some(4.0),
        "a new reading with the same values"
    );
    assert_eq!(throttled(&text, "software-thermal"), Some(1.0));
}

#[test]
fn fault_codes_beyond_the_limit_are_counted_together() {
    let faults = (0..100).map(|code| FaultEvent { code, count: 1 }).collect();
    let many = changed(1, |gpu| gpu.reading.faults = faults);
    let text = scrape(&[(Duration::ZERO, many)], Duration::ZERO);
    let series = text.lines().filter(|line| line.starts_with("helixflow_gpu_faults_total{")).count();
    assert_eq!(series, 65);
    assert_eq!(value(&text, "helixflow_gpu_faults_total", ",code=\"other\""), Some(36.0));
}

#[tokio::test]
async fn reports_are_counted_between_scrapes() {
    let (sender, reports) = mpsc::unbounded();
    let meter = NodeMetrics::default();
    let following = {
        let meter = meter.clone();
        tokio::spawn(async move { meter.count_all(reports).await })
    };

    for sequence in 1..=3 {
        sender.unbounded_send(report(sequence, vec![gpu()])).expect("a receiver");
        let counted = || meter.0.lock().last_counted.map(|(sequence, _)| sequence);
        while counted() != Some(sequence) {
            tokio::task::yield_now().await;
        }
    }

    drop(sender);
    following.await.expect("no panic");
}
