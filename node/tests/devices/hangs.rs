//! Tests of hanging driver calls (one or all), and of GPUs that are missing after the driver process is replaced.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::Gpu;
use helixflow_node::device::Timeouts;
use serde_json::json;

use crate::machine::{Machine, TIMEOUTS, read, read_until_ok, within};

/// Longer than any test runs, so that the process is not replaced for a single GPU.
const NEVER: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_gpu_whose_call_blocks_delays_no_other_and_recovers() {
    let machine = Machine::new(json!([{}, {}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    machine.change(0, "blocked", json!(["nvmlDeviceGetTemperatureV"]));

    let late = Arc::clone(&gpus[0]);
    let late = tokio::spawn(async move { late.read().await.map_err(|error| error.to_string()) });
    for _ in 0..20 {
        read(&gpus[1]).await.expect("a reading of the other GPU");
    }

    assert!(!late.is_finished(), "a blocked call returned");
    machine.change(0, "blocked", json!([]));
    within(late).await.expect("no panic").expect("the response to the same call, from the same process");
}

#[tokio::test]
async fn readings_whose_callers_gave_up_are_not_queued() {
    let machine = Machine::new(json!([{}, {}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    machine.change(0, "blocked", json!(["nvmlDeviceGetTemperatureV"]));

    for _ in 0..50 {
        let given_up = tokio::time::timeout(Duration::from_millis(1), gpus[0].read()).await;
        assert!(given_up.is_err(), "a blocked call returned");
    }

    machine.change(0, "blocked", json!([]));
    read(&gpus[0]).await.expect("a reading, since the earlier calls are no longer queued");
}

#[tokio::test]
async fn a_driver_process_whose_calls_all_hang_is_replaced() {
    let machine = Machine::new(json!([{}, {}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    machine.script.change(|script| script["held"] = json!(["nvmlDeviceGetTemperatureV"]));

    let both = within(async { tokio::join!(gpus[0].read(), gpus[1].read()) }).await;
    for outcome in [both.0, both.1] {
        let error = outcome.expect_err("a call that hangs").to_string();
        assert!(error.contains("was replaced"), "{error}");
    }

    machine.script.change(|script| script["held"] = json!([]));
    for gpu in &gpus {
        assert!(!read_until_ok(gpu).await.is_blind());
    }
}

#[tokio::test]
async fn a_driver_process_that_crashes_is_restarted() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    machine.script.change(|script| script["crash"] = json!(["nvmlDeviceGetTemperatureV"]));

    for _ in 0..3 {
        let error = read(&gpus[0]).await.expect_err("a process that crashes").to_string();
        assert!(error.contains("being restarted"), "{error}");
    }

    machine.script.change(|script| script["crash"] = json!([]));
    assert!(!read_until_ok(&gpus[0]).await.is_blind());

    within(async {
        while !gpus[0].may_have_forgotten_limit() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;

    assert!(!gpus[0].may_have_forgotten_limit(), "it is told once");
}

/// Makes the driver process crash in a reading of the second GPU.
async fn crash(machine: &Machine, gpus: &[Arc<dyn Gpu>]) {
    machine.change(1, "crash", json!(["nvmlDeviceGetTemperatureV"]));
    let error = read(&gpus[1]).await.expect_err("a process that crashes").to_string();
    assert!(error.contains("being restarted"), "{error}");
    machine.change(1, "crash", json!([]));
}

#[tokio::test]
async fn a_gpu_that_does_not_open_in_a_new_process_affects_no_other_and_is_read_once_it_opens() {
    let machine = Machine::new(json!([{}, {}]));
    let timeouts = Timeouts { open_remaining: Duration::from_secs(1), one_gpu: NEVER, ..TIMEOUTS };
    let hardware = machine.hardware_with(timeouts).await;
    let gpus = hardware.gpus();
    read_until_ok(&gpus[0]).await;
    machine.change(0, "blocked", json!(["nvmlDeviceGetHandleByIndex_v2"]));
    crash(&machine, &gpus).await;
    assert!(!read_until_ok(&gpus[1]).await.is_blind());

    let why = read(&gpus[0]).await.expect_err("a GPU that is not open").to_string();
    assert!(why.contains("no driver lists GPU-0 now"), "{why}");

    machine.change(0, "blocked", json!([]));
    assert!(!read_until_ok(&gpus[0]).await.is_blind());
}

#[tokio::test]
async fn a_gpu_that_fails_to_open_in_a_new_process_is_retried_until_it_opens() {
    for call in ["nvmlDeviceGetHandleByIndex_v2", "nvmlDeviceGetUUID"] {
        let machine = Machine::new(json!([{}, {}]));
        let hardware = machine.hardware_with(Timeouts { one_gpu: NEVER, ..TIMEOUTS }).await;
        let gpus = hardware.gpus();
        machine.change(0, "errors", json!({ call: 15 }));
        crash(&machine, &gpus).await;
        assert!(!read_until_ok(&gpus[1]).await.is_blind());

        let why = read(&gpus[0]).await.expect_err("a missing GPU").to_string();
        assert!(why.contains("no driver lists GPU-0 now"), "{why}");

        machine.change(0, "errors", json!({}));
        assert!(!read_until_ok(&gpus[0]).await.is_blind());
    }
}

#[tokio::test]
async fn a_gpu_that_the_driver_no_longer_lists_is_found_again_by_a_later_process() {
    let machine = Machine::new(json!([{}, {}]));
    let hardware = machine.hardware_with(Timeouts { one_gpu: Duration::from_millis(500), ..TIMEOUTS }).await;
    let gpus = hardware.gpus();
    let mut removed = json!(null);
    machine.script.change(|script| removed = script["gpus"].as_array_mut().and_then(Vec::pop).into());

    machine.change(0, "crash", json!(["nvmlDeviceGetTemperatureV"]));
    read(&gpus[0]).await.expect_err("a process that crashes");
    machine.change(0, "crash", json!([]));
    assert!(!read_until_ok(&gpus[0]).await.is_blind());

    read(&gpus[1]).await.expect_err("a missing GPU");
    machine.script.change(|script| script["gpus"].as_array_mut().expect("a list of GPUs").push(removed));
    assert!(!read_until_ok(&gpus[1]).await.is_blind());
}
