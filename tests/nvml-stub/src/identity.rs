//! Calls that list the driver, the GPUs, and their MIG instances.

use std::ffi::{CStr, c_char, c_uint};

use nvml_wrapper_sys::bindings::{
    nvmlDevice_t, nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE, nvmlReturn_enum_NVML_ERROR_NOT_FOUND,
    nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED, nvmlReturn_enum_NVML_SUCCESS, nvmlReturn_t,
};
use serde_json::Value;

use crate::script::{Script, handle, stub_call, stub_gpu_call};

#[unsafe(no_mangle)]
extern "C" fn nvmlInit_v2() -> nvmlReturn_t {
    stub_call("nvmlInit_v2", |_| nvmlReturn_enum_NVML_SUCCESS)
}

#[unsafe(no_mangle)]
extern "C" fn nvmlShutdown() -> nvmlReturn_t {
    stub_call("nvmlShutdown", |_| nvmlReturn_enum_NVML_SUCCESS)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlSystemGetDriverVersion(version: *mut c_char, length: c_uint) -> nvmlReturn_t {
    stub_call("nvmlSystemGetDriverVersion", |script| {
        // SAFETY: the caller passes a buffer of this length.
        unsafe { write_string(script.text("driver", "570.86.15"), version, length) }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetCount_v2(count: *mut c_uint) -> nvmlReturn_t {
    stub_call("nvmlDeviceGetCount_v2", |script| {
        // SAFETY: the caller passes a pointer to a number.
        unsafe { count.write(script.gpus().len() as c_uint) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetHandleByIndex_v2(index: c_uint, device: *mut nvmlDevice_t) -> nvmlReturn_t {
    let found = handle(index as usize, None);
    stub_gpu_call("nvmlDeviceGetHandleByIndex_v2", found, |_| {
        // SAFETY: the caller passes a pointer to a handle.
        unsafe { device.write(found) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetHandleByUUID(
    uuid: *const c_char,
    device: *mut nvmlDevice_t,
) -> nvmlReturn_t {
    // SAFETY: the caller passes a string that ends in a zero byte.
    let uuid = unsafe { CStr::from_ptr(uuid) }.to_string_lossy();
    let script = Script::read();
    let Some(index) = script.gpus().iter().position(|gpu| gpu["uuid"] == uuid.as_ref()) else {
        return nvmlReturn_enum_NVML_ERROR_NOT_FOUND;
    };

    let found = handle(index, None);
    stub_gpu_call("nvmlDeviceGetHandleByUUID", found, |_| {
        // SAFETY: the caller passes a pointer to a handle.
        unsafe { device.write(found) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetUUID(
    device: nvmlDevice_t,
    uuid: *mut c_char,
    length: c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetUUID", device, |gpu| {
        // SAFETY: the caller passes a buffer of this length.
        unsafe { write_string(gpu.uuid(), uuid, length) }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetName(
    device: nvmlDevice_t,
    name: *mut c_char,
    length: c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetName", device, |gpu| {
        // SAFETY: the caller passes a buffer of this length.
        unsafe { write_string(gpu.gpu["name"].as_str().unwrap_or("Stub H100"), name, length) }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetMigMode(
    device: nvmlDevice_t,
    current: *mut c_uint,
    pending: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetMigMode", device, |gpu| {
        let is_divided = c_uint::from(gpu.gpu["mig"].is_array());
        // SAFETY: the caller passes pointers to numbers.
        unsafe {
            current.write(is_divided);
            pending.write(is_divided);
        }

        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetMaxMigDeviceCount(
    device: nvmlDevice_t,
    count: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetMaxMigDeviceCount", device, |gpu| {
        let Some(instances) = gpu.gpu["mig"].as_array() else {
            return nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED;
        };
        // SAFETY: the caller passes a pointer to a number.
        unsafe { count.write(instances.len() as c_uint) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetMigDeviceHandleByIndex(
    device: nvmlDevice_t,
    index: c_uint,
    instance: *mut nvmlDevice_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetMigDeviceHandleByIndex", device, |gpu| {
        if gpu.gpu["mig"][index as usize] == Value::Null {
            return nvmlReturn_enum_NVML_ERROR_NOT_FOUND;
        }

        let uuid = &gpu.gpu["uuid"];
        let Some(at) = Script::read().gpus().iter().position(|gpu| gpu["uuid"] == *uuid) else {
            return nvmlReturn_enum_NVML_ERROR_NOT_FOUND;
        };

        // SAFETY: the caller passes a pointer to a handle.
        unsafe { instance.write(handle(at, Some(index as usize))) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

/// Writes a string and its zero byte.
///
/// # Safety
/// `into` must point to `length` writable bytes.
unsafe fn write_string(text: &str, into: *mut c_char, length: c_uint) -> nvmlReturn_t {
    if text.len() >= length as usize {
        return nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE;
    }

    // SAFETY: text and zero byte fit, as checked above.
    unsafe {
        into.copy_from_nonoverlapping(text.as_ptr().cast(), text.len());
        into.add(text.len()).write(0);
    }

    nvmlReturn_enum_NVML_SUCCESS
}
