//! Tests of node startup: which GPUs are available, and the effect of a failing or hanging driver.

use std::process::Command;
use std::time::Duration;

use helixflow_node::device::Timeouts;
use serde_json::json;

use crate::driver_process;
use crate::machine::{Machine, TIMEOUTS, read, within};

#[tokio::test]
async fn a_gpu_that_fails_to_open_is_left_out_and_the_others_are_available() {
    for call in ["nvmlDeviceGetHandleByIndex_v2", "nvmlDeviceGetUUID"] {
        let machine = Machine::new(json!([{ "errors": { call: 15 } }, {}]));
        let hardware = machine.hardware().await;
        let ids: Vec<_> = hardware.gpus().iter().map(|gpu| gpu.info().gpu.to_string()).collect();
        assert_eq!(ids, ["GPU-1"], "{call}");
    }
}

#[tokio::test]
async fn limits_that_the_driver_does_not_return_are_unknown() {
    let calls = [
        "nvmlDeviceGetName",
        "nvmlDeviceGetTemperatureThreshold",
        "nvmlDeviceGetPowerManagementLimitConstraints",
        "nvmlDeviceGetSupportedMemoryClocks",
        "nvmlDeviceGetMaxClockInfo",
    ];

    for call in calls {
        // Without the margin, the limits relative to it are unknown as well.
        let errors = json!({ call: 999, "nvmlDeviceGetMarginTemperature": 999 });
        let machine = Machine::new(json!([{ "errors": errors }]));
        let hardware = machine.hardware().await;
        let info = hardware.gpus()[0].info().clone();
        let limits = info.limits;
        match call {
            "nvmlDeviceGetName" => assert_eq!(info.name, "NVIDIA GPU"),
            "nvmlDeviceGetTemperatureThreshold" => {
                assert_eq!((limits.operating, limits.slowdown, limits.memory), (None, None, None));
            }
            "nvmlDeviceGetPowerManagementLimitConstraints" => assert_eq!(limits.min_power, None),
            "nvmlDeviceGetSupportedMemoryClocks" => assert_eq!(limits.min_clock, None),
            _ => assert_eq!(limits.max_clock, None),
        }

        read(&hardware.gpus()[0]).await.expect("a reading");
    }
}

#[tokio::test]
async fn a_gpu_that_hangs_while_opening_does_not_block_the_others() {
    let calls = [
        "nvmlDeviceGetHandleByIndex_v2",
        "nvmlDeviceGetUUID",
        "nvmlDeviceGetName",
        "nvmlDeviceRegisterEvents",
    ];

    for call in calls {
        let machine = Machine::new(json!([{ "blocked": [call] }, {}]));
        let hardware =
            machine.hardware_with(Timeouts { open_remaining: Duration::from_millis(100), ..TIMEOUTS }).await;
        let gpus = hardware.gpus();
        let ids: Vec<_> = gpus.iter().map(|gpu| gpu.info().gpu.to_string()).collect();
        assert_eq!(ids, ["GPU-1"], "{call}");

        read(&gpus[0]).await.expect("a reading");
    }
}

#[tokio::test]
async fn a_driver_that_fails_to_start_is_retried() {
    for call in ["nvmlInit_v2", "nvmlDeviceGetCount_v2"] {
        let machine = Machine::new(json!([{}]));
        machine.script.change(|script| script["errors"] = json!({ call: 9 }));

        let mut hardware = machine.hardware().await;
        assert!(hardware.gpus().is_empty(), "{call}");

        machine.script.change(|script| script["errors"] = json!({}));
        let gpus = within(hardware.wait_for_late_gpus()).await;
        read(&gpus[0]).await.expect("a reading");
    }
}

#[tokio::test]
async fn a_driver_that_blocks_at_the_start_delays_the_node_only_until_the_timeout() {
    let machine = Machine::new(json!([{}]));
    machine.script.change(|script| script["blocked"] = json!(["nvmlInit_v2"]));

    let timeouts = Timeouts { startup: Duration::from_millis(300), ..TIMEOUTS };
    let mut hardware = machine.hardware_with(timeouts).await;
    assert!(hardware.gpus().is_empty());

    machine.script.change(|script| script["blocked"] = json!([]));
    let gpus = within(hardware.wait_for_late_gpus()).await;
    read(&gpus[0]).await.expect("a reading");
}

#[tokio::test]
async fn a_node_that_requires_gpus_waits_for_the_fabric_manager_to_register_all_of_them() {
    let machine = Machine::new(json!([{ "fabric": 2 }, { "fabric": 2 }]));
    let mut hardware = machine.hardware().await;
    let reason = hardware.wait_for_all(Duration::ZERO).await.expect_err("no GPU");
    assert!(reason.contains("NVIDIA GPU 1 waits for the fabric manager"), "{reason}");

    machine.script.change(|script| (0..2).for_each(|gpu| script["gpus"][gpu]["fabric"] = json!(3)));
    assert_eq!(within(hardware.wait_for_all(Duration::from_secs(600))).await, Ok(()));
    assert_eq!(hardware.gpus().len(), 2);
}

#[tokio::test]
async fn a_node_that_requires_gpus_starts_without_a_broken_one_but_not_without_a_driver() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceGetUUID": 15 } }, {}]));
    assert_eq!(machine.hardware().await.wait_for_all(Duration::ZERO).await, Ok(()));
    machine.script.change(|script| script["errors"] = json!({ "nvmlInit_v2": 9 }));
    let reason = machine.hardware().await.wait_for_all(Duration::ZERO).await.expect_err("no GPU");
    assert!(reason.contains("run `nvidia-smi`"), "{reason}");
}

#[tokio::test]
async fn a_driver_process_that_never_opens_the_drivers_is_replaced() {
    let machine = Machine::new(json!([{}]));
    machine.script.change(|script| script["held"] = json!(["nvmlInit_v2"]));

    let timeouts = Timeouts { startup: Duration::from_millis(100), open: Duration::from_secs(2), ..TIMEOUTS };
    let mut hardware = machine.hardware_with(timeouts).await;

    // The first process hangs for good, whatever the script says from now on, unless it has yet to start.
    machine.script.change(|script| script["held"] = json!([]));
    let gpus = within(hardware.wait_for_late_gpus()).await;
    read(&gpus[0]).await.expect("a reading");
}

#[test]
fn a_node_whose_binary_was_replaced_starts_a_driver_process_of_its_own_build() {
    let machine = Machine::new(json!([{}]));
    let copy = machine.folder.path().join("node");
    let this = std::env::current_exe().expect("this test program's file");
    std::fs::copy(this, &copy).expect("a copy");

    let mut command = Command::new(copy);
    command.args(["--exact", driver_process::UPGRADED, "--ignored"]).envs(machine.program().environment);
    let output = command.output().expect("a program that runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[tokio::test]
async fn a_machine_without_gpus_has_no_gpus() {
    let machine = Machine::new(json!([]));
    let hardware = machine.hardware().await;
    assert!(hardware.gpus().is_empty());
}
