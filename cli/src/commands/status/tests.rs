//! A GPU's keys and values in `status --json`, and its notes.

use helixflow_proto::shown::{ShownGpu, ShownNode};
use helixflow_proto::v1;
use serde_json::json;

use super::samples;

/// Returns a GPU of a node that reported so long ago.
fn shown(gpu: v1::BoardReport, report_age_ms: Option<u64>) -> ShownGpu {
    let node = samples::node(1, "eu-1", vec![gpu], vec![]);
    ShownNode::from(v1::NodeStatus { report_age_ms, ..node }).gpus.remove(0)
}

#[test]
fn a_gpu_has_every_sensor_limit_and_assessment() {
    let gpu = shown(samples::hot_gpu(), Some(250));
    let json = serde_json::to_value(&gpu).expect("JSON");
    for (field, value) in [
        ("temperature_celsius", json!(86.5)),
        ("memory_temperature_celsius", json!(94.0)),
        ("power_watts", json!(640.0)),
        ("power_limit_watts", json!(700.0)),
        ("core_clock_mhz", json!(1500)),
        ("target_clock_mhz", json!(1450)),
        ("utilization", json!(0.97)),
        ("reasons", json!(["requested", "software-thermal"])),
        ("band", json!("hot")),
        ("duty", json!("no-new-shards")),
        ("clock_control", json!("governed")),
        ("headroom_celsius", json!(-1.0)),
        ("speed", json!(0.82)),
        ("weight", json!(1.0)),
        ("missing", json!(["fan"])),
        ("frozen", json!(["margin"])),
        ("faults", json!([{ "code": 63, "count": 1 }])),
        ("memory_total_bytes", json!(80_000_000_000_u64)),
    ] {
        assert_eq!(json[field], value, "{field}");
    }

    assert_eq!(json["limits"]["slowdown_celsius"], json!(90.0));
    assert_eq!(json["devices"][0]["partition"], json!("whole"));
}

#[test]
fn the_age_of_a_reading_includes_the_age_of_the_report() {
    assert_eq!(shown(samples::hot_gpu(), Some(250)).reading_age_ms, Some(250 + 120));
    assert_eq!(shown(samples::hot_gpu(), None).reading_age_ms, None);
}

#[test]
fn missing_values_are_null_and_missing_assessments_are_unknown() {
    let json = serde_json::to_value(shown(v1::BoardReport::default(), Some(1))).expect("JSON");
    for field in ["temperature_celsius", "margin_celsius", "reasons", "ecc", "remapping", "pcie", "fan"] {
        assert_eq!(json[field], json!(null), "{field}");
    }

    for field in ["memory_total_bytes", "memory_used_bytes"] {
        assert_eq!(json[field], json!(null), "{field} of no device");
    }
    for field in ["kind", "band", "duty", "clock_control"] {
        assert_eq!(json[field], json!("unknown"), "{field}");
    }
}

#[test]
fn a_hot_gpu_has_notes_on_its_state_reasons_sensors_and_faults() {
    let notes = shown(samples::hot_gpu(), None).notes();
    let expected =
        ["no-new-shards", "requested, software-thermal", "missing fan", "frozen margin", "XID 63 ×1"];
    assert_eq!(notes, expected);
}

#[test]
fn a_cool_gpu_has_no_notes() {
    assert_eq!(shown(samples::cool_gpu("simulated-0", 40_000), None).notes(), [""; 0]);
}
