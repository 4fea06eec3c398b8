//! Fault events. A GPU's `xids` are all events so far, in order; an event set delivers those that came after it was
//! created. With `xids_name`, they name the GPU with that index instead.

use std::ffi::{c_uint, c_ulonglong};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nvml_wrapper_sys::bindings::{
    nvmlDevice_t, nvmlEventData_t, nvmlEventSet_t, nvmlEventTypeXidCriticalError,
    nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT, nvmlReturn_enum_NVML_ERROR_TIMEOUT,
    nvmlReturn_enum_NVML_SUCCESS, nvmlReturn_t,
};
use serde_json::Value;

use crate::script::{Script, handle, record_event, record_failed_wait, sleep, stub_call, stub_gpu_call};

/// An event set: the handle of its GPU as a number, and how many of the GPU's events it has delivered.
#[derive(Default)]
struct Set {
    device: usize,
    delivered: usize,
}

/// All event sets. A handle is the index of one, counted from 1.
static SETS: Mutex<Vec<Set>> = Mutex::new(Vec::new());

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlEventSetCreate(set: *mut nvmlEventSet_t) -> nvmlReturn_t {
    stub_call("nvmlEventSetCreate", |_| {
        let mut sets = SETS.lock().unwrap_or_else(PoisonError::into_inner);
        sets.push(Set::default());
        // SAFETY: the caller passes a pointer to a handle.
        unsafe { set.write(std::ptr::without_provenance_mut(sets.len())) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceRegisterEvents(
    device: nvmlDevice_t,
    _types: c_ulonglong,
    set: nvmlEventSet_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceRegisterEvents", device, |gpu| {
        let delivered = gpu.gpu["xids"].as_array().map_or(0, Vec::len);
        let mut sets = SETS.lock().unwrap_or_else(PoisonError::into_inner);
        match set.addr().checked_sub(1).and_then(|at| sets.get_mut(at)) {
            Some(set) => *set = Set { device: device.addr(), delivered },
            None => return nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT,
        }

        nvmlReturn_enum_NVML_SUCCESS
    })
}

/// Waits for an event until the timeout, like NVML: if several events came before the call, all of them carry the code
/// of the last one.
#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlEventSetWait_v2(
    set: nvmlEventSet_t,
    data: *mut nvmlEventData_t,
    timeout: c_uint,
) -> nvmlReturn_t {
    let outcome = stub_call("nvmlEventSetWait_v2", |_| {
        let mut waited = Duration::ZERO;
        loop {
            match next(set) {
                Err(error) => return error,
                Ok(Some((device, code))) => {
                    record_event(code);

                    // SAFETY: the caller passes a pointer to a valid struct.
                    let data = unsafe { &mut *data };
                    data.device = device;
                    data.eventType = c_ulonglong::from(nvmlEventTypeXidCriticalError);
                    data.eventData = code;
                    return nvmlReturn_enum_NVML_SUCCESS;
                }
                Ok(None) if waited >= Duration::from_millis(timeout.into()) => {
                    return nvmlReturn_enum_NVML_ERROR_TIMEOUT;
                }
                Ok(None) => waited += sleep(),
            }
        }
    });

    if ![nvmlReturn_enum_NVML_SUCCESS, nvmlReturn_enum_NVML_ERROR_TIMEOUT].contains(&outcome) {
        record_failed_wait(outcome);
    }

    outcome
}

#[unsafe(no_mangle)]
extern "C" fn nvmlEventSetFree(_set: nvmlEventSet_t) -> nvmlReturn_t {
    stub_call("nvmlEventSetFree", |_| nvmlReturn_enum_NVML_SUCCESS)
}

/// Returns the next event of a set: the GPU's handle, and the latest code of the GPU.
fn next(set: nvmlEventSet_t) -> Result<Option<(nvmlDevice_t, c_ulonglong)>, nvmlReturn_t> {
    let mut sets = SETS.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(set) = set.addr().checked_sub(1).and_then(|at| sets.get_mut(at)) else {
        return Err(nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT);
    };

    let device: nvmlDevice_t = std::ptr::without_provenance_mut(set.device);
    let script = Script::read();
    let xids = script.gpu(device).and_then(|gpu| gpu.gpu["xids"].as_array());
    let Some(xids) = xids.filter(|xids| xids.len() > set.delivered) else { return Ok(None) };
    set.delivered += 1;

    let named = script.gpu(device).and_then(|gpu| gpu.gpu["xids_name"].as_u64());
    let device = named.map_or(device, |index| handle(index as usize, None));
    Ok(xids.last().and_then(Value::as_u64).map(|code| (device, code)))
}
