//! Tests of clock limits: they are journaled, set and released, by the next start if the node was killed.

use std::path::Path;
use std::sync::Arc;

use helixflow_actors::{Board, ClockError};
use helixflow_control::ClockLimitMethod;
use helixflow_env::Disk;
use helixflow_env::disk::{MemoryDisk, RealDisk};
use helixflow_model::MegaHertz;
use helixflow_node::device::Gpus;
use serde_json::{Value, json};

use crate::machine::{Machine, TIMEOUTS, within};

/// NVML's code for a missing permission.
const NO_PERMISSION: u32 = 4;

async fn limit(gpus: &Gpus, clock: Option<u32>) -> Result<ClockLimitMethod, ClockError> {
    let board: Arc<dyn Board> = Arc::clone(&gpus.boards()[0]);
    within(board.limit_clock(clock.map(MegaHertz))).await
}

/// Reads the boards' entries of the journal.
fn journal(folder: &Path) -> Value {
    let bytes = RealDisk.read(&folder.join("clocks.json")).unwrap_or_else(|_| b"{\"boards\":{}}".to_vec());
    let file: Value = serde_json::from_slice(&bytes).expect("a journal");
    file["boards"].clone()
}

/// Drops everything without releasing clock limits.
fn kill(gpus: Gpus) {
    drop(gpus);
}

#[tokio::test]
async fn a_clock_lock_is_recorded_set_and_released() {
    let machine = Machine::new(json!([{}]));
    let gpus = machine.gpus().await;
    let boards = gpus.boards();
    let by = within(boards[0].limit_clock(Some(MegaHertz(1200)))).await.expect("a clock that is set");
    assert_eq!(by, ClockLimitMethod::Clock);
    within(boards[0].limit_clock(Some(MegaHertz(900)))).await.expect("another one");
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }));
    within(boards[0].limit_clock(None)).await.expect("a clock that is released");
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
    let gpus = machine.gpus().await;
    limit(&gpus, Some(1200)).await.expect("a clock that is set");
    kill(gpus);
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }));
    let _next = machine.gpus().await;
    assert_eq!(machine.script.set(), ["SetGpuLockedClocks GPU-0 210 1200", "ResetGpuLockedClocks GPU-0"]);
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn a_clock_lock_that_cannot_be_released_stays_in_the_journal() {
    let machine = Machine::new(json!([{}]));
    let gpus = machine.gpus().await;
    limit(&gpus, Some(1200)).await.expect("a clock that is set");
    machine.change(0, "errors", json!({ "nvmlDeviceResetGpuLockedClocks": 999 }));
    let still_set = within(gpus.release()).await;
    assert_eq!(still_set[0].board.as_str(), "GPU-0");
    let error = still_set[0].to_string();
    assert!(error.contains("nvidia-smi -rgc -i GPU-0"), "{error}");
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }));
    machine.change(0, "errors", json!({}));
    assert_eq!(within(gpus.release()).await.len(), 0);
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn a_clock_lock_that_the_start_could_not_release_is_released_by_the_first_request_to() {
    let machine = Machine::new(json!([{}, {}]));
    let gpus = machine.gpus().await;
    limit(&gpus, Some(1200)).await.expect("a clock that is set");
    kill(gpus);
    machine.change(0, "errors", json!({ "nvmlDeviceResetGpuLockedClocks": 999 }));
    let next = machine.gpus().await;
    machine.change(0, "errors", json!({}));
    for board in next.boards() {
        within(board.limit_clock(None)).await.expect("clocks that may be set");
    }
    let set = [
        "SetGpuLockedClocks GPU-0 210 1200",
        "ResetGpuLockedClocks GPU-0",
        "SetPowerManagementLimit GPU-1 700000",
    ];
    assert_eq!(machine.script.set(), set, "the other board has no limit, so only the permission is checked");
    assert_eq!(journal(machine.folder.path()), json!({}));
}

#[tokio::test]
async fn a_clock_lock_that_another_program_took_over_is_not_released_but_a_power_limit_is_restored() {
    let machine = Machine::new(json!([{}, { "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let gpus = machine.gpus().await;
    for board in gpus.boards() {
        within(board.limit_clock(Some(MegaHertz(1095)))).await.expect("a clock that is limited");
        board.forget_clock_limit();
    }
    assert_eq!(within(gpus.release()).await.len(), 0);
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
    let gpus = machine.gpus().await;
    for clock in [None, Some(1200)] {
        let refused = limit(&gpus, clock).await;
        let Err(ClockError::NotPermitted { why }) = refused else { panic!("{clock:?}: {refused:?}") };
        assert!(why.contains("only root"), "{why}");
    }
    assert_eq!((machine.script.set(), journal(machine.folder.path())), (Vec::new(), json!({})));
}

#[tokio::test]
async fn releasing_a_clock_that_is_not_limited_changes_nothing() {
    let machine = Machine::new(json!([{}]));
    let gpus = machine.gpus().await;
    limit(&gpus, None).await.expect("a node that may set clocks");
    assert_eq!(
        machine.script.set(),
        ["SetPowerManagementLimit GPU-0 700000"],
        "the limit that is already set"
    );
}

#[tokio::test]
async fn a_board_without_clock_locks_is_limited_by_its_power_limit() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let gpus = machine.gpus().await;
    let boards = gpus.boards();
    for clock in [1095, 210, 1980] {
        let by = within(boards[0].limit_clock(Some(MegaHertz(clock)))).await.expect("a limit that is set");
        assert_eq!(by, ClockLimitMethod::Power);
    }
    let journalled = journal(machine.folder.path());
    assert_eq!(journalled["GPU-0"]["power-limit"]["before"], 700_000);
    kill(gpus);
    let _next = machine.gpus().await;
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
    let gpus = machine.gpus().await;
    let boards = gpus.boards();
    for clock in [1980, 1891, 1095, 210] {
        within(boards[0].limit_clock(Some(MegaHertz(clock)))).await.expect("a limit that is set");
    }
    let limits = machine.script.set();
    let limits: Vec<_> = limits.iter().filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(limits, ["400000", "389000", "300000", "200000"], "95 % of 700 W would be 675 W");
}

#[tokio::test]
async fn a_power_limit_is_restored_by_the_next_start() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let gpus = machine.gpus().await;
    limit(&gpus, Some(1095)).await.expect("a limit that is set");
    kill(gpus);
    let _next = machine.gpus().await;
    let set = ["SetPowerManagementLimit GPU-0 450000", "SetPowerManagementLimit GPU-0 700000"];
    assert_eq!(machine.script.set(), set);
}

#[tokio::test]
async fn the_error_for_a_power_limit_that_cannot_be_restored_has_manual_instructions() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let gpus = machine.gpus().await;
    limit(&gpus, Some(1095)).await.expect("a limit that is set");
    machine.change(0, "errors", json!({ "nvmlDeviceSetPowerManagementLimit": 999 }));
    let error = within(gpus.release()).await[0].to_string();
    assert!(error.contains("nvidia-smi -i GPU-0 -pl 700") && !error.contains("-rgc"), "{error}");
}

#[tokio::test]
async fn a_recorded_clock_lock_of_a_board_without_clock_locks_is_removed_from_the_journal() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceResetGpuLockedClocks": 3 } }]));
    let written = br#"{"format": 1, "boards": {"GPU-0": "locked-clock"}}"#;
    RealDisk.write_durably(&machine.folder.path().join("clocks.json"), written).expect("a journal");
    let gpus = machine.gpus().await;
    assert_eq!(journal(machine.folder.path()), json!({}));
    assert_eq!(within(gpus.release()).await.len(), 0);
}

#[tokio::test]
async fn a_clock_lock_from_before_a_reboot_is_not_released() {
    let machine = Machine::new(json!([{}]));
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
    let (node, random) = (Path::new("/node"), Path::new("/proc/sys/kernel/random"));
    for folder in [node, random] {
        disk.create_dir_all(folder).expect("a folder");
    }
    let boot = |id: &[u8]| disk.write_durably(&random.join("boot_id"), id).expect("a write");
    let start = async || {
        let gpus = Gpus::find(machine.program(), TIMEOUTS, Arc::clone(&disk), node);
        within(gpus).await.expect("a journal that can be read")
    };
    boot(b"one\n");
    let gpus = start().await;
    limit(&gpus, Some(1200)).await.expect("a clock that is set");
    kill(gpus);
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
async fn the_error_for_a_removed_board_says_how_to_delete_it_from_the_journal() {
    let machine = Machine::new(json!([{}]));
    let written = br#"{"format": 1, "boards": {"GPU-0": "locked-clock", "GPU-1": "locked-clock"}}"#;
    let file = machine.folder.path().join("clocks.json");
    RealDisk.write_durably(&file, written).expect("a journal");
    machine.change(0, "errors", json!({ "nvmlDeviceResetGpuLockedClocks": 999 }));
    let gpus = machine.gpus().await;
    let errors: Vec<String> = within(gpus.release()).await.iter().map(ToString::to_string).collect();
    let [present, removed] = &errors[..] else { panic!("two boards: {errors:?}") };
    assert!(!present.contains("removed from the machine"), "{present}");
    for text in ["removed from the machine", &file.display().to_string()] {
        assert!(removed.contains(text), "{text} in {removed}");
    }
}

#[tokio::test]
async fn a_power_limit_of_another_program_is_neither_changed_nor_restored() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 3 } }]));
    let gpus = machine.gpus().await;
    let boards = gpus.boards();
    within(boards[0].limit_clock(Some(MegaHertz(1095)))).await.expect("a limit that is set");
    machine.change(0, "power_limit_now", json!(600_000));
    for _ in 0..2 {
        let refused = within(boards[0].limit_clock(Some(MegaHertz(500)))).await;
        let Err(ClockError::NotPermitted { why }) = refused else { panic!("{refused:?}") };
        assert!(why.contains("another program"), "{why}");
    }
    assert_eq!(within(gpus.release()).await.len(), 0);
    assert_eq!(machine.script.set(), ["SetPowerManagementLimit GPU-0 450000"]);
}

#[tokio::test]
async fn a_clock_lock_that_fails_stays_in_the_journal_and_can_be_retried() {
    let machine = Machine::new(json!([{ "errors": { "nvmlDeviceSetGpuLockedClocks": 999 } }]));
    let gpus = machine.gpus().await;
    let failed = limit(&gpus, Some(1200)).await;
    assert!(matches!(failed, Err(ClockError::Failed(_))), "{failed:?}");
    assert_eq!(journal(machine.folder.path()), json!({ "GPU-0": "locked-clock" }), "the lock may be set");
    machine.change(0, "errors", json!({}));
    limit(&gpus, Some(1200)).await.expect("a clock that is set");
}
