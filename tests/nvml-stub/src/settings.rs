//! Calls that change a GPU's settings. Each is written to the log. The power limit is read back from there, because a
//! GPU keeps it when the process that set it ends.
#![expect(clippy::disallowed_methods, reason = "the log is on the real disk")]

use std::ffi::c_uint;
use std::fs::OpenOptions;
use std::io::Write;

use nvml_wrapper_sys::bindings::{
    nvmlDevice_t, nvmlReturn_enum_NVML_ERROR_UNKNOWN, nvmlReturn_enum_NVML_SUCCESS, nvmlReturn_t,
};

use crate::script::{Gpu, log_path, stub_gpu_call};

/// The call in the log that sets a power limit.
const SET_POWER: &str = "nvmlDeviceSetPowerManagementLimit";

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceSetGpuLockedClocks(device: nvmlDevice_t, min: c_uint, max: c_uint) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceSetGpuLockedClocks", device, |gpu| {
        record(&format!("nvmlDeviceSetGpuLockedClocks {} {min} {max}", gpu.uuid()))
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceResetGpuLockedClocks(device: nvmlDevice_t) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceResetGpuLockedClocks", device, |gpu| {
        record(&format!("nvmlDeviceResetGpuLockedClocks {}", gpu.uuid()))
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceSetPowerManagementLimit(device: nvmlDevice_t, limit: c_uint) -> nvmlReturn_t {
    stub_gpu_call(SET_POWER, device, |gpu| record(&format!("{SET_POWER} {} {limit}", gpu.uuid())))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetPowerManagementLimit(
    device: nvmlDevice_t,
    limit: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetPowerManagementLimit", device, |gpu| {
        // SAFETY: the caller passes a pointer to a number.
        unsafe { limit.write(gpu.number("power_limit_now", power_limit(gpu)) as c_uint) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

/// Returns the power limit that was set last, or else the default.
fn power_limit(gpu: &Gpu<'_>) -> i64 {
    let log = std::fs::read_to_string(log_path()).unwrap_or_default();
    let prefix = format!("{SET_POWER} {} ", gpu.uuid());
    let set = log.lines().rev().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
    set.unwrap_or(700_000)
}

fn record(line: &str) -> nvmlReturn_t {
    let file = OpenOptions::new().create(true).append(true).open(log_path());
    match file.and_then(|mut file| writeln!(file, "{line}")) {
        Ok(()) => nvmlReturn_enum_NVML_SUCCESS,
        Err(_) => nvmlReturn_enum_NVML_ERROR_UNKNOWN,
    }
}
