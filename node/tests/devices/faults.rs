//! Tests of fault events (XIDs): each is delivered once, also for a lost GPU and across a hanging process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::Gpu;
use helixflow_model::FaultEvent;
use serde_json::json;

use crate::machine::{Machine, read, read_until_ok, within};

/// Raises faults on the first GPU, one after the other, each after the driver has delivered the previous one.
async fn raise_faults(machine: &Machine, before: &[u32], codes: &[u32]) {
    let delivered = machine.script.events();
    for count in 1..=codes.len() {
        machine.change(0, "xids", [before, &codes[..count]].concat().into());
        within(async {
            while machine.script.events() < delivered + count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }
}

/// Reads until this many faults were delivered; returns the count of each code.
async fn read_faults(gpu: &Arc<dyn Gpu>, total: u32) -> BTreeMap<u32, u32> {
    let mut counts = BTreeMap::new();
    within(async {
        while counts.values().sum::<u32>() < total {
            for FaultEvent { code, count } in read(gpu).await.expect("a reading").faults {
                *counts.entry(code).or_default() += count;
            }
        }
    })
    .await;

    counts
}

#[tokio::test]
async fn each_fault_is_delivered_once_with_its_count_and_by_its_own_gpu() {
    let machine = Machine::new(json!([{ "xids": [13] }, {}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();

    // Only events after the process's start are delivered.
    assert_eq!(read(&gpus[0]).await.expect("a reading").faults, []);

    raise_faults(&machine, &[13], &[63, 48, 63]).await;
    assert_eq!(read_faults(&gpus[0], 3).await, BTreeMap::from([(48, 1), (63, 2)]));
    assert_eq!(read(&gpus[0]).await.expect("a reading").faults, []);
    assert_eq!(read(&gpus[1]).await.expect("a reading").faults, []);
}

#[tokio::test]
async fn the_first_reading_delivers_the_faults_before_it() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    raise_faults(&machine, &[], &[48, 45]).await;
    assert_eq!(read_faults(&hardware.gpus()[0], 2).await, BTreeMap::from([(48, 1), (45, 1)]));
}

#[tokio::test]
async fn faults_between_two_readings_keep_their_own_codes() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    raise_faults(&machine, &[], &[48, 45]).await;

    assert_eq!(
        read_faults(&gpus[0], 2).await,
        BTreeMap::from([(48, 1), (45, 1)]),
        "NVML would report 45 twice"
    );
}

#[tokio::test]
async fn a_fault_in_a_reading_whose_caller_gave_up_is_delivered_by_the_next_one() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    raise_faults(&machine, &[], &[48]).await;
    machine.change(0, "blocked", json!(["nvmlDeviceGetHandleByUUID"]));

    let given_up = tokio::time::timeout(Duration::from_millis(50), gpus[0].read()).await;
    assert!(given_up.is_err(), "a blocked call returned");

    machine.change(0, "blocked", json!([]));
    assert_eq!(read_faults(&gpus[0], 1).await, BTreeMap::from([(48, 1)]));
}

#[tokio::test]
async fn faults_during_a_hanging_call_survive_the_replacement_of_the_process() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    machine.change(0, "blocked", json!(["nvmlDeviceGetHandleByUUID"]));

    let hangs = Arc::clone(&gpus[0]);
    let hangs = tokio::spawn(async move { hangs.read().await.map_err(|error| error.to_string()) });
    raise_faults(&machine, &[], &[119, 120]).await;
    let error = within(hangs).await.expect("no panic").expect_err("a call that hangs");
    assert!(error.contains("was replaced"), "{error}");

    machine.change(0, "blocked", json!([]));
    let faults = read_until_ok(&gpus[0]).await.faults;
    assert_eq!(faults, [119, 120].map(|code| FaultEvent { code, count: 1 }));
    assert_eq!(read(&gpus[0]).await.expect("a reading").faults, [], "each is delivered once");
}

#[tokio::test]
async fn a_fault_during_a_failed_wait_for_events_is_delivered_later() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    machine.script.change(|script| script["errors"] = json!({ "nvmlEventSetWait_v2": 999 }));

    // A wait that is already in progress delivers this event; the next wait fails.
    machine.change(0, "xids", json!([119]));
    within(async {
        while machine.script.failed_waits() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;

    machine.change(0, "xids", json!([119, 119]));
    machine.script.change(|script| script["errors"] = json!({}));
    assert_eq!(read_faults(&gpus[0], 2).await, BTreeMap::from([(119, 2)]));
}

#[tokio::test]
async fn subscribing_to_faults_is_retried() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceRegisterEvents": 999 } }]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    machine.change(0, "errors", json!({}));
    read(&gpus[0]).await.expect("a reading");
    raise_faults(&machine, &[], &[48]).await;
    assert_eq!(read_faults(&gpus[0], 1).await, BTreeMap::from([(48, 1)]));
}

#[tokio::test]
async fn a_gpu_that_falls_off_the_bus_still_delivers_the_fault() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    machine.change(0, "errors", json!({ "nvmlDeviceGetHandleByUUID": 15 }));
    raise_faults(&machine, &[], &[79]).await;
    assert_eq!(read_faults(&gpus[0], 1).await, BTreeMap::from([(79, 1)]));
    assert!(read(&gpus[0]).await.expect("a reading").is_blind());
}

#[tokio::test]
async fn an_unknown_fault_has_a_code_of_its_own() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    read(&gpus[0]).await.expect("a reading");
    raise_faults(&machine, &[], &[999]).await;
    assert_eq!(read_faults(&gpus[0], 1).await, BTreeMap::from([(999, 1)]));
}

#[tokio::test]
async fn an_event_belongs_to_the_gpu_that_it_names_even_if_that_is_lost() {
    let machine = Machine::new(json!([{ "xids_name": 1 }, {}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();

    machine.change(1, "errors", json!({ "nvmlDeviceGetUUID": 15, "nvmlDeviceGetTemperatureV": 15 }));
    machine.change(0, "xids", json!([79]));

    within(async {
        while read(&gpus[1]).await.expect("a reading").faults.is_empty() {
            assert_eq!(read(&gpus[0]).await.expect("a reading").faults, [], "the healthy GPU is blamed");
        }
    })
    .await;
}
