//! The driver process of these tests: this same test program, which runs one ignored test.
#![expect(clippy::disallowed_methods, reason = "a program replaces its own file on the real disk")]

use std::ffi::{OsStr, OsString};
use std::sync::Arc;

use helixflow_env::disk::RealDisk;
use helixflow_node::device::{DriverPaths, DriverProgram, HardwareGpus, run_driver_process};

use crate::machine::{TIMEOUTS, within};

/// The environment variable that marks the process as a driver process.
const MARK: &str = "HELIXFLOW_TEST_READS_DEVICES";

/// Returns the command line of a driver process with these environment variables.
pub(crate) fn program(environment: &[(&str, &OsStr)]) -> DriverProgram {
    // With one thread, the test program would print the test's name before the process's own output.
    let arguments =
        ["--exact", "driver_process::reads_devices", "--ignored", "--nocapture", "--test-threads=2"];
    let mut program = DriverProgram::this_binary(&arguments).expect("this test program's file");
    let marked = environment.iter().copied().chain([(MARK, OsStr::new("1"))]);
    program.environment = marked.map(|(name, value)| (OsString::from(name), value.to_os_string())).collect();
    program
}

#[test]
#[ignore = "the driver process that the other tests start; `make test-rust TEST=devices` runs them"]
fn reads_devices() {
    if std::env::var_os(MARK).is_some() {
        run_driver_process(DriverPaths::from_environment()).expect("requests that can be read");
    }
}

/// The name of the test below.
pub(crate) const UPGRADED: &str = "driver_process::finds_gpus_after_its_binary_was_replaced";

#[tokio::test]
#[ignore = "replaces its own file; `make test-rust TEST=devices ARGS=of_its_own_build` runs a copy of it"]
async fn finds_gpus_after_its_binary_was_replaced() {
    let program = program(&[]);
    let path = std::env::current_exe().expect("this program's file");
    let folder = path.parent().expect("a folder");
    assert!(folder.starts_with(std::env::temp_dir()), "only a copy may be replaced");

    std::fs::remove_file(&path).expect("the old build is gone");
    std::fs::write(&path, "another build").expect("a file in its place");
    let hardware = within(HardwareGpus::find(program, TIMEOUTS, Arc::new(RealDisk), folder)).await;
    assert_eq!(hardware.expect("an empty journal").gpus().len(), 1);
}
