//! Tests of MIG: the instances are the devices, while temperature and clocks belong to the physical GPU.

use helixflow_model::{Bytes, MilliCelsius, Partition, SensorValue};
use serde_json::{Value, json};

use crate::machine::{Machine, read};

fn with_mig() -> Value {
    json!([{ "mig": [
        { "uuid": "MIG-a", "total": 40_i64 << 30, "used": 1 << 30 },
        null,
        { "uuid": "MIG-b", "total": 20_i64 << 30, "used": 2_i64 << 30 },
    ] }])
}

#[tokio::test]
async fn the_devices_of_a_gpu_with_mig_are_its_instances() {
    let machine = Machine::new(with_mig());
    let hardware = machine.hardware().await;
    let reading = read(&hardware.gpus()[0]).await.expect("a reading");
    let devices: Vec<_> = reading
        .devices
        .iter()
        .map(|device| (device.device.as_str(), device.partition, device.memory_total, device.memory_used))
        .collect();

    let expected = [
        ("MIG-a", Partition::Mig, Bytes(40 << 30), Bytes(1 << 30)),
        ("MIG-b", Partition::Mig, Bytes(20 << 30), Bytes(2 << 30)),
    ];
    assert_eq!(devices, expected);
    assert_eq!(reading.core, SensorValue::Live(MilliCelsius(45_000)));
    assert_eq!(reading.utilization, SensorValue::Unsupported);
}

#[tokio::test]
async fn an_error_does_not_turn_mig_off() {
    let machine = Machine::new(with_mig());
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    machine.change(0, "errors", json!({ "nvmlDeviceGetMigMode": 999 }));
    assert_eq!(read(&gpus[0]).await.expect("a reading").devices.len(), 2);

    machine.change(0, "errors", json!({ "nvmlDeviceGetMaxMigDeviceCount": 999 }));
    assert_eq!(read(&gpus[0]).await.expect("a reading").devices, []);

    machine.change(0, "errors", json!({ "nvmlDeviceGetMigDeviceHandleByIndex": 999 }));
    assert_eq!(read(&gpus[0]).await.expect("a reading").devices, []);
}

#[tokio::test]
async fn mig_can_be_enabled_while_the_node_runs() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    assert_eq!(read(&gpus[0]).await.expect("a reading").devices[0].partition, Partition::Whole);
    machine.change(0, "mig", with_mig()[0]["mig"].clone());
    assert_eq!(read(&gpus[0]).await.expect("a reading").devices[1].partition, Partition::Mig);
}
