//! Calls that read a GPU.

use std::ffi::{c_int, c_uint, c_ulonglong};

use nvml_wrapper_sys::bindings::{
    nvmlDevice_t, nvmlFieldValue_t, nvmlGpuFabricInfo_t, nvmlGpuFabricInfo_v3_t, nvmlMarginTemperature_t,
    nvmlMemory_v2_t, nvmlReturn_enum_NVML_ERROR_ARGUMENT_VERSION_MISMATCH,
    nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE, nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT,
    nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED, nvmlReturn_enum_NVML_SUCCESS, nvmlReturn_t,
    nvmlTemperature_v1_t, nvmlUtilization_t, nvmlValue_t, nvmlValueType_enum_NVML_VALUE_TYPE_SIGNED_INT,
    nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_INT,
};

use crate::script::{Gpu, error, stub_gpu_call};

/// Defines calls that return one number, each with the key of its value and the value of a healthy GPU.
macro_rules! numbers {
    ($($call:ident = $key:literal or $default:literal;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $call(device: nvmlDevice_t, value: *mut c_uint) -> nvmlReturn_t {
            stub_gpu_call(stringify!($call), device, |gpu| {
                // SAFETY: the caller passes a pointer to a number.
                unsafe { value.write(gpu.number($key, $default) as c_uint) };
                nvmlReturn_enum_NVML_SUCCESS
            })
        }
    )*};
}

numbers! {
    nvmlDeviceGetPowerUsage = "power" or 300_000;
    nvmlDeviceGetEnforcedPowerLimit = "enforced_power_limit" or 700_000;
    nvmlDeviceGetCurrPcieLinkGeneration = "pcie_generation" or 5;
    nvmlDeviceGetCurrPcieLinkWidth = "pcie_width" or 16;
    nvmlDeviceGetPcieReplayCounter = "pcie_replays" or 2;
    nvmlDeviceGetNumFans = "fans" or 2;
}

/// Defines calls that return one number for a kind. The kind's number is appended to the key, and each kind has its own
/// default.
macro_rules! numbers_of_a_kind {
    ($($call:ident = $key:literal or $default:expr;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $call(device: nvmlDevice_t, kind: c_uint, value: *mut c_uint) -> nvmlReturn_t {
            stub_gpu_call(stringify!($call), device, |gpu| {
                let default = $default.get(kind as usize).copied().unwrap_or_default();
                // SAFETY: the caller passes a pointer to a number.
                unsafe { value.write(gpu.number(&format!("{}{kind}", $key), default) as c_uint) };
                nvmlReturn_enum_NVML_SUCCESS
            })
        }
    )*};
}

numbers_of_a_kind! {
    nvmlDeviceGetTemperature = "temperature" or [45];
    // Shutdown, slowdown, memory, operating.
    nvmlDeviceGetTemperatureThreshold = "threshold" or [92, 89, 95, 87];
    // Graphics, SM, memory.
    nvmlDeviceGetClockInfo = "clock" or [1500, 1500, 2619];
    nvmlDeviceGetMaxClockInfo = "most_clock" or [1980, 1980, 2619];
    nvmlDeviceGetFanSpeed_v2 = "fan" or [40, 35];
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetMarginTemperature(
    device: nvmlDevice_t,
    margin: *mut nvmlMarginTemperature_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetMarginTemperature", device, |gpu| {
        // SAFETY: the caller passes a pointer to a valid struct.
        let margin = unsafe { &mut *margin };
        if margin.version != 0x0100_0008 {
            return nvmlReturn_enum_NVML_ERROR_ARGUMENT_VERSION_MISMATCH;
        }

        margin.marginTemperature = gpu.number("margin", 42) as c_int;
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetUtilizationRates(
    device: nvmlDevice_t,
    rates: *mut nvmlUtilization_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetUtilizationRates", device, |gpu| {
        if gpu.gpu["mig"].is_array() {
            return nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED;
        }
        // SAFETY: the caller passes a pointer to a valid struct.
        unsafe { rates.write(nvmlUtilization_t { gpu: gpu.number("busy", 37) as c_uint, memory: 20 }) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetMemoryInfo_v2(
    device: nvmlDevice_t,
    memory: *mut nvmlMemory_v2_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetMemoryInfo_v2", device, |gpu| {
        let total = gpu.number("total", 80 << 30) as u64;
        let used = gpu.number("used", 10 << 30) as u64;

        // SAFETY: the caller passes a pointer to a valid struct.
        let memory = unsafe { &mut *memory };
        memory.total = total;
        memory.used = used;
        memory.free = total.saturating_sub(used);
        nvmlReturn_enum_NVML_SUCCESS
    })
}

/// The first `nvlinks` of twelve links are active. A GPU without that key has none.
#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetNvLinkState(
    device: nvmlDevice_t,
    link: c_uint,
    is_active: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetNvLinkState", device, |gpu| {
        let active = gpu.number("nvlinks", -1);
        if active < 0 {
            return nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED;
        }
        if link >= 12 {
            return nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT;
        }

        // SAFETY: the caller passes a pointer to a number.
        unsafe { is_active.write((i64::from(link) < active).into()) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetGpuFabricInfo(
    device: nvmlDevice_t,
    info: *mut nvmlGpuFabricInfo_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetGpuFabricInfo", device, |gpu| {
        // SAFETY: the caller passes a pointer to a valid struct.
        unsafe { &mut *info }.state = gpu.number("fabric", 0) as u8;
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetGpuFabricInfoV(
    device: nvmlDevice_t,
    info: *mut nvmlGpuFabricInfo_v3_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetGpuFabricInfoV", device, |gpu| {
        // SAFETY: the caller passes a pointer to a valid struct.
        let info = unsafe { &mut *info };
        if info.version != 0x0300_0028 {
            return nvmlReturn_enum_NVML_ERROR_ARGUMENT_VERSION_MISMATCH;
        }

        info.state = gpu.number("fabric", 0) as u8;
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetTemperatureV(
    device: nvmlDevice_t,
    reading: *mut nvmlTemperature_v1_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetTemperatureV", device, |gpu| {
        // SAFETY: the caller passes a pointer to a valid struct.
        let reading = unsafe { &mut *reading };
        if reading.version != 0x0100_000c {
            return nvmlReturn_enum_NVML_ERROR_ARGUMENT_VERSION_MISMATCH;
        }

        reading.temperature = gpu.number(&format!("temperature{}", reading.sensorType), 45) as c_int;
        nvmlReturn_enum_NVML_SUCCESS
    })
}

/// Defines the call for the clock reasons under each of its names.
macro_rules! clock_reasons {
    ($($call:ident),*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $call(device: nvmlDevice_t, reasons: *mut c_ulonglong) -> nvmlReturn_t {
            stub_gpu_call(stringify!($call), device, |gpu| {
                // SAFETY: the caller passes a pointer to a number.
                unsafe { reasons.write(gpu.number("reasons", 4) as c_ulonglong) };
                nvmlReturn_enum_NVML_SUCCESS
            })
        }
    )*};
}

clock_reasons!(nvmlDeviceGetCurrentClocksEventReasons, nvmlDeviceGetCurrentClocksThrottleReasons);

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetTotalEccErrors(
    device: nvmlDevice_t,
    kind: c_uint,
    _counter: c_uint,
    count: *mut c_ulonglong,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetTotalEccErrors", device, |gpu| {
        let default = if kind == 0 { 3 } else { 0 };
        // SAFETY: the caller passes a pointer to a number.
        unsafe { count.write(gpu.number(&format!("ecc{kind}"), default) as c_ulonglong) };
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetRemappedRows(
    device: nvmlDevice_t,
    corrected: *mut c_uint,
    uncorrected: *mut c_uint,
    pending: *mut c_uint,
    failed: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetRemappedRows", device, |gpu| {
        // SAFETY: the caller passes pointers to numbers.
        unsafe {
            corrected.write(gpu.number("rows_corrected", 1) as c_uint);
            uncorrected.write(gpu.number("rows_uncorrected", 0) as c_uint);
            pending.write(gpu.number("rows_pending", 0) as c_uint);
            failed.write(gpu.number("rows_failed", 0) as c_uint);
        }
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetCudaComputeCapability(
    device: nvmlDevice_t,
    major: *mut c_int,
    minor: *mut c_int,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetCudaComputeCapability", device, |gpu| {
        // SAFETY: the caller passes pointers to numbers.
        unsafe {
            major.write(gpu.number("capability_major", 9) as c_int);
            minor.write(gpu.number("capability_minor", 0) as c_int);
        }
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetPowerManagementLimitConstraints(
    device: nvmlDevice_t,
    min: *mut c_uint,
    max: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetPowerManagementLimitConstraints", device, |gpu| {
        // SAFETY: the caller passes pointers to numbers.
        unsafe {
            min.write(gpu.number("least_power", 200_000) as c_uint);
            max.write(gpu.number("most_power", 700_000) as c_uint);
        }
        nvmlReturn_enum_NVML_SUCCESS
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetSupportedMemoryClocks(
    device: nvmlDevice_t,
    count: *mut c_uint,
    clocks: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetSupportedMemoryClocks", device, |_| {
        // SAFETY: the caller passes an array and its length.
        unsafe { write_list(&[2619, 1593], count, clocks) }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetSupportedGraphicsClocks(
    device: nvmlDevice_t,
    _memory: c_uint,
    count: *mut c_uint,
    clocks: *mut c_uint,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetSupportedGraphicsClocks", device, |_| {
        // SAFETY: the caller passes an array and its length.
        unsafe { write_list(&[1980, 1500, 1005, 210], count, clocks) }
    })
}

/// Writes numbers into an array of the caller.
///
/// # Safety
/// `into` must point to as many writable numbers as `count` says.
unsafe fn write_list(numbers: &[c_uint], count: *mut c_uint, into: *mut c_uint) -> nvmlReturn_t {
    // SAFETY: the caller passes a pointer to a number.
    let capacity = unsafe { count.replace(numbers.len() as c_uint) };
    if (capacity as usize) < numbers.len() {
        return nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE;
    }

    // SAFETY: the numbers fit, as checked above.
    unsafe { into.copy_from_nonoverlapping(numbers.as_ptr(), numbers.len()) };
    nvmlReturn_enum_NVML_SUCCESS
}

/// Each field can have an error of its own, with the key `nvmlDeviceGetFieldValues:` and the field's number.
#[unsafe(no_mangle)]
unsafe extern "C" fn nvmlDeviceGetFieldValues(
    device: nvmlDevice_t,
    count: c_int,
    values: *mut nvmlFieldValue_t,
) -> nvmlReturn_t {
    stub_gpu_call("nvmlDeviceGetFieldValues", device, |gpu| {
        let count = usize::try_from(count).unwrap_or_default();
        // SAFETY: the caller passes an array of this length.
        for value in unsafe { std::slice::from_raw_parts_mut(values, count) } {
            fill(gpu, value);
        }
        nvmlReturn_enum_NVML_SUCCESS
    })
}

fn fill(gpu: &Gpu<'_>, value: &mut nvmlFieldValue_t) {
    let unsigned = nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_INT;
    let signed = nvmlValueType_enum_NVML_VALUE_TYPE_SIGNED_INT;
    let (key, default, kind) = match value.fieldId {
        82 => ("memory_temperature", 50, unsigned),
        186 => ("power_instant", 310_000, unsigned),
        193 => ("shutdown_limit", -5, signed),
        194 => ("slowdown_limit", -2, signed),
        196 => ("operating_limit", 0, signed),
        230 => ("recovery_action", 0, unsigned),
        _ => {
            value.nvmlReturn = nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT;
            return;
        }
    };

    value.nvmlReturn = error(gpu.gpu, &format!("nvmlDeviceGetFieldValues:{}", value.fieldId))
        .unwrap_or(nvmlReturn_enum_NVML_SUCCESS);
    value.valueType = kind;

    // A signed number has the same bits.
    value.value = nvmlValue_t { uiVal: gpu.number(key, default) as c_uint };
}
