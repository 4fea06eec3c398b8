//! Tests of clock limits: they are journaled, set and released, by the next start if the node was killed.

use std::path::Path;
use std::sync::Arc;

use helixflow_actors::{ClockError, Gpu};
use helixflow_control::ClockLimitMethod;
use helixflow_env::Disk;
use helixflow_env::disk::{MemoryDisk, RealDisk};
use helixflow_model::MegaHertz;
use helixflow_node::device::HardwareGpus;
use serde_json::{Value, json};

use crate::machine::{Machine, TIMEOUTS, within};

/// NVML's code for a missing permission.
const NO_PERMISSION: u32 = 4;

async fn limit(hardware: &HardwareGpus, clock: Option<u32>) -> Result<ClockLimitMethod, ClockError> {
    let gpu: Arc<dyn Gpu> = Arc::clone(&hardware.gpus()[0]);
    within(gpu.limit_clock(clock.map(MegaHertz))).await
}

/// Reads the GPUs' entries of the journal.
fn journal(folder: &Path) -> Value {
    let bytes = RealDisk.read(&folder.join("clocks.json")).unwrap_or_else(|_| b"{\"boards\":{}}".to_vec());
    let file: Value = serde_json::from_slice(&bytes).expect("a journal");
    file["boards"].clone()
}

/// Drops everything without releasing clock limits.
fn kill(hardware: HardwareGpus) {
    drop(hardware);
}

#[tokio::test]
async fn a_clock_lock_is_recorded_set_and_released() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    let by = within(gpus[0].limit_clock(Some(MegaHertz(1200)))).await.expect("a clock that is set");
    assert_eq!(by, ClockLimitMethod::Clock);

    within(gpus[0].limit_clock(Some(MegaHertz(900)))).await.expect("another one");
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }));
    within(gpus[0].limit_clock(None)).await.expect("a clock that is released");

    let set = [
        "SetGpuLockedClocks GPU-0 210 1200",
        "SetGpuLockedClocks GPU-0 210 900",
        "ResetGpuLockedClocks GPU-0",
    ];
    assert_eq!(machine.script.set(), set);
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn the_next_start_releases_the_clock_lock_of_a_killed_node() {
    let machine = Machine::new(json!([{}, {}]));
    let hardware = machine.hardware().await;
    limit(&hardware, Some(1200)).await.expect("a clock that is set");
    kill(hardware);
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }));

    let _next = machine.hardware().await;
    assert_eq!(machine.script.set(), ["SetGpuLockedClocks GPU-0 210 1200", "ResetGpuLockedClocks GPU-0"]);
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn a_clock_lock_that_cannot_be_released_stays_in_the_journal() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    limit(&hardware, Some(1200)).await.expect("a clock that is set");
    machine.change(0, "errors", json!({ "nvmlDeviceResetGpuLockedClocks": 999 }));

    let still_set = within(hardware.release()).await;
    assert_eq!(still_set[0].gpu.as_str(), "GPU-0");

    let error = still_set[0].to_string();
    assert!(error.contains("nvidia-smi -rgc -i GPU-0"), "{error}");
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }));

    machine.change(0, "errors", json!({}));
    assert_eq!(within(hardware.release()).await.len(), 0);
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn a_clock_lock_that_the_start_could_not_release_is_released_by_the_first_request_to() {
    let machine = Machine::new(json!([{}, {}]));
    let hardware = machine.hardware().await;
    limit(&hardware, Some(1200)).await.expect("a clock that is set");
    kill(hardware);
    machine.change(0, "errors", json!({ "nvmlDeviceResetGpuLockedClocks": 999 }));

    let next = machine.hardware().await;
    machine.change(0, "errors", json!({}));
    for gpu in next.gpus() {
        within(gpu.limit_clock(None)).await.expect("clocks that may be set");
    }

    let set = [
        "SetGpuLockedClocks GPU-0 210 1200",
        "ResetGpuLockedClocks GPU-0",
        "SetPowerManagementLimit GPU-1 700000",
    ];
    assert_eq!(machine.script.set(), set, "the other GPU has no limit, so only the permission is checked");
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn a_clock_lock_that_another_program_took_over_is_not_released_but_a_power_limit_is_restored() {
    let machine = Machine::new(json!([{}, { "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let hardware = machine.hardware().await;
    for gpu in hardware.gpus() {
        within(gpu.limit_clock(Some(MegaHertz(1095)))).await.expect("a clock that is limited");
        gpu.forget_clock_limit();
    }

    assert_eq!(within(hardware.release()).await.len(), 0);

    let set = [
        "SetGpuLockedClocks GPU-0 210 1095",
        "SetPowerManagementLimit GPU-1 450000",
        "SetPowerManagementLimit GPU-1 700000",
    ];
    assert_eq!(machine.script.set(), set);
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn without_permission_nothing_is_set_and_the_error_says_why() {
    let machine = Machine::new(json!([{}]));
    let errors = [
        ("nvmlDeviceSetGpuLockedClocks", NO_PERMISSION),
        ("nvmlDeviceResetGpuLockedClocks", NO_PERMISSION),
        ("nvmlDeviceSetPowerManagementLimit", NO_PERMISSION),
    ];

    machine.change(
        0,
        "errors",
        Value::Object(errors.map(|(call, code)| (call.into(), code.into())).into_iter().collect()),
    );

    let hardware = machine.hardware().await;
    for clock in [None, Some(1200)] {
        let refused = limit(&hardware, clock).await;
        let Err(ClockError::NotPermitted { why }) = refused else { panic!("{clock:?}: {refused:?}") };
        assert!(why.contains("only root"), "{why}");
    }

    assert_eq!((machine.script.set(), journal(machine.folder.path())), (Vec::new(), json!({})));
}

#[tokio::test]
async fn releasing_a_clock_that_is_not_limited_changes_nothing() {
    let machine = Machine::new(json!([{}]));
    let hardware = machine.hardware().await;
    limit(&hardware, None).await.expect("a node that may set clocks");
    assert_eq!(
        machine.script.set(),
        ["SetPowerManagementLimit GPU-0 700000"],
        "the limit that is already set"
    );
}

#[tokio::test]
async fn a_gpu_without_clock_locks_is_limited_by_its_power_limit() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    for clock in [1095, 210, 1980] {
        let by = within(gpus[0].limit_clock(Some(MegaHertz(clock)))).await.expect("a limit that is set");
        assert_eq!(by, ClockLimitMethod::Power);
    }

    let journalled = journal(machine.folder.path());
    assert_eq!(journalled["GPU-0"]["power-limit"]["before"], 700_000);

    kill(hardware);
    let _next = machine.hardware().await;
    let limits: Vec<_> =
        machine.script.set().iter().filter_map(|line| line.rsplit(' ').next().map(str::to_owned)).collect();
    assert_eq!(
        limits,
        ["450000", "200000", "700000"],
        "the last one is the original limit, which needs no restoring"
    );

    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn a_power_limit_that_an_operator_has_lowered_is_never_raised() {
    let errors = json!({ "nvmlDeviceSetGpuLockedClocks": 3 });
    let machine = Machine::new(json!([{ "errors": errors, "power_limit_now": 400_000 }]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    for clock in [1980, 1891, 1095, 210] {
        within(gpus[0].limit_clock(Some(MegaHertz(clock)))).await.expect("a limit that is set");
    }

    let limits = machine.script.set();
    let limits: Vec<_> = limits.iter().filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(limits, ["400000", "389000", "300000", "200000"], "95 % of 700 W would be 675 W");
}

#[tokio::test]
async fn a_power_limit_is_restored_by_the_next_start() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let hardware = machine.hardware().await;
    limit(&hardware, Some(1095)).await.expect("a limit that is set");
    kill(hardware);

    let _next = machine.hardware().await;
    let set = ["SetPowerManagementLimit GPU-0 450000", "SetPowerManagementLimit GPU-0 700000"];
    assert_eq!(machine.script.set(), set);
}

#[tokio::test]
async fn the_error_for_a_power_limit_that_cannot_be_restored_has_manual_instructions() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let hardware = machine.hardware().await;
    limit(&hardware, Some(1095)).await.expect("a limit that is set");
    machine.change(0, "errors", json!({ "nvmlDeviceSetPowerManagementLimit": 999 }));
    let error = within(hardware.release()).await[0].to_string();
    assert!(error.contains("nvidia-smi -i GPU-0 -pl 700") && !error.contains("-rgc"), "{error}");
}

#[tokio::test]
async fn a_recorded_clock_lock_of_a_gpu_without_clock_locks_is_removed_from_the_journal() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceResetGpuLockedClocks": 3 } }]));
    let written = br#"{"format": 1, "boards": {"GPU-0": "locked-clock"}}"#;
    RealDisk.write_durably(&machine.folder.path().join("clocks.json"), written).expect("a journal");
    let hardware = machine.hardware().await;
    assert_eq!(journal(machine.folder.path()), json!({}));
    assert_eq!(within(hardware.release()).await.len(), 0);
}

#[tokio::test]
async fn a_clock_lock_from_before_a_reboot_is_not_released() {
    let machine = Machine::new(json!([{}]));
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
    let node = Path::new("/node");
    let random = Path::new("/proc/sys/kernel/random");
    for folder in [node, random] {
        disk.create_dir_all(folder).expect("a folder");
    }

    let boot = |id: &[u8]| disk.write_durably(&random.join("boot_id"), id).expect("a write");
    let start = async || {
        let hardware = HardwareGpus::find(machine.program(), TIMEOUTS, Arc::clone(&disk), node);
        within(hardware).await.expect("a journal that can be read")
    };
    boot(b"one\n");

    let hardware = start().await;
    limit(&hardware, Some(1200)).await.expect("a clock that is set");
    kill(hardware);
    boot(b"two\n");

    let next = start().await;
    assert_eq!(within(next.release()).await.len(), 0);
    assert_eq!(machine.script.set(), ["SetGpuLockedClocks GPU-0 210 1200"]);

    limit(&next, Some(1200)).await.expect("a clock that is set");
    kill(next);

    let _same_boot = start().await;
    assert_eq!(machine.script.set().last().map(String::as_str), Some("ResetGpuLockedClocks GPU-0"));
}

#[tokio::test]
async fn the_error_for_a_removed_gpu_says_how_to_delete_it_from_the_journal() {
    let machine = Machine::new(json!([{}]));
    let written = br#"{"format": 1, "boards": {"GPU-0": "locked-clock", "GPU-1": "locked-clock"}}"#;
    let file = machine.folder.path().join("clocks.json");
    RealDisk.write_durably(&file, written).expect("a journal");
    machine.change(0, "errors", json!({ "nvmlDeviceResetGpuLockedClocks": 999 }));

    let hardware = machine.hardware().await;
    let errors: Vec<String> = within(hardware.release()).await.iter().map(ToString::to_string).collect();
    let [present, removed] = &errors[..] else { panic!("two GPUs: {errors:?}") };
    assert!(!present.contains("removed from the machine"), "{present}");

    for text in ["removed from the machine", &file.display().to_string()] {
        assert!(removed.contains(text), "{text} in {removed}");
    }
}

#[tokio::test]
async fn a_power_limit_of_another_program_is_neither_changed_nor_restored() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let hardware = machine.hardware().await;
    let gpus = hardware.gpus();
    within(gpus[0].limit_clock(Some(MegaHertz(1095)))).await.expect("a limit that is set");
    machine.change(0, "power_limit_now", json!(600_000));

    for _ in 0..2 {
        let refused = within(gpus[0].limit_clock(Some(MegaHertz(500)))).await;
        let Err(ClockError::NotPermitted { why }) = refused else { panic!("{refused:?}") };
        assert!(why.contains("another program"), "{why}");
    }

    assert_eq!(within(hardware.release()).await.len(), 0);
    assert_eq!(machine.script.set(), ["SetPowerManagementLimit GPU-0 450000"]);
}

#[tokio::test]
async fn a_clock_lock_that_fails_stays_in_the_journal_and_can_be_retried() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 999 } }]));
    let hardware = machine.hardware().await;
    let failed = limit(&hardware, Some(1200)).await;
    assert!(matches!(failed, Err(ClockError::Failed(_))), "{failed:?}");
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }), "the lock may be set");

    machine.change(0, "errors", json!({}));
    limit(&hardware, Some(1200)).await.expect("a clock that is set");
}
