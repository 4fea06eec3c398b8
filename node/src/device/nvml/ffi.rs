//! NVML calls that `nvml-wrapper` lacks, or whose results it cuts: it drops the clock reasons that it does not know, and has no signed
//! field values. Calls that NVIDIA has deprecated are only made to a driver without their successors.
#![expect(unsafe_code, reason = "calls into NVML, for which there is no safe wrapper")]

use helixflow_model::RowRemapping;
use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::TemperatureSensor;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper_sys::bindings as sys;
use nvml_wrapper_sys::bindings::{nvmlFieldValue_t, nvmlMarginTemperature_t};

use super::fabric::FabricInfo;

/// `NVML_STRUCT_VERSION` of nvml.h: the struct's size, with the version in the highest byte.
const fn struct_version<T>(version: u32) -> u32 {
    (size_of::<T>() as u32) | (version << 24)
}

/// Returns the result of a call, or that of its predecessor if the driver is too old for it.
fn or_deprecated<T>(
    result: Result<T, NvmlError>,
    predecessor: impl FnOnce() -> Result<T, NvmlError>,
) -> Result<T, NvmlError> {
    match result {
        Err(
            NvmlError::FunctionNotFound
            | NvmlError::FailedToLoadSymbol(_)
            | NvmlError::UnexpectedVariant(sys::nvmlReturn_enum_NVML_ERROR_ARGUMENT_VERSION_MISMATCH),
        ) => predecessor(),
        result => result,
    }
}

/// Returns the temperature of the core in degrees.
pub(super) fn temperature(device: &Device<'static>) -> Result<i64, NvmlError> {
    let current = nvml_sym(device.nvml().lib().nvmlDeviceGetTemperatureV.as_ref()).and_then(|call| {
        let version = struct_version::<sys::nvmlTemperature_v1_t>(1);
        let sensor = TemperatureSensor::Gpu.as_c();
        let mut reading = sys::nvmlTemperature_v1_t { version, sensorType: sensor, temperature: 0 };
        // SAFETY: symbol and handle are from the same library; the struct carries its version.
        nvml_try(unsafe { call(device.handle(), &raw mut reading) })?;
        Ok(reading.temperature.into())
    });
    or_deprecated(current, || device.temperature(TemperatureSensor::Gpu).map(i64::from))
}

/// Returns all bits of the reasons for the present clock. One that a newer driver has added must not look like a locked clock.
pub(super) fn clock_reasons(device: &Device<'static>) -> Result<u64, NvmlError> {
    let read = |call: unsafe extern "C" fn(sys::nvmlDevice_t, *mut u64) -> sys::nvmlReturn_t| {
        let mut reasons = 0;
        // SAFETY: symbol and handle are from the same library; the number outlives the call.
        nvml_try(unsafe { call(device.handle(), &raw mut reasons) }).map(|()| reasons)
    };

    let library = device.nvml().lib();
    let current = nvml_sym(library.nvmlDeviceGetCurrentClocksEventReasons.as_ref()).copied().and_then(read);
    or_deprecated(current, || read(*nvml_sym(library.nvmlDeviceGetCurrentClocksThrottleReasons.as_ref())?))
}

/// Returns the degrees below the slowdown limit; negative above it.
pub(super) fn margin(device: &Device<'static>) -> Result<i32, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetMarginTemperature.as_ref())?;
    let mut margin = nvmlMarginTemperature_t {
        version: struct_version::<nvmlMarginTemperature_t>(1),
        marginTemperature: 0,
    };

    // SAFETY: symbol and handle are from the same library, which is never closed; the struct carries its version.
    nvml_try(unsafe { call(device.handle(), &raw mut margin) })?;
    Ok(margin.marginTemperature)
}

/// Returns a field value, in the unit that nvml.h documents.
pub(super) fn field(device: &Device<'static>, id: u32) -> Result<i64, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetFieldValues.as_ref())?;

    // SAFETY: the struct contains only numbers, for which zero bits are valid.
    let mut field: nvmlFieldValue_t = unsafe { std::mem::zeroed() };
    field.fieldId = id;

    // SAFETY: symbol and handle are from the same library; the array has one element.
    nvml_try(unsafe { call(device.handle(), 1, &raw mut field) })?;
    nvml_try(field.nvmlReturn)?;
    let value = field.value;

    // SAFETY: any bits are valid for each of these number types, and `valueType` says which one was written.
    Ok(unsafe {
        match field.valueType {
            sys::nvmlValueType_enum_NVML_VALUE_TYPE_DOUBLE => value.dVal as i64,
            sys::nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_INT => value.uiVal.into(),
            sys::nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_LONG => saturate(value.ulVal),
            sys::nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_LONG_LONG => saturate(value.ullVal),
            sys::nvmlValueType_enum_NVML_VALUE_TYPE_SIGNED_LONG_LONG => value.sllVal,
            sys::nvmlValueType_enum_NVML_VALUE_TYPE_SIGNED_INT => value.siVal.into(),
            sys::nvmlValueType_enum_NVML_VALUE_TYPE_UNSIGNED_SHORT => value.usVal.into(),
            other => return Err(NvmlError::UnexpectedVariant(other)),
        }
    })
}

fn saturate(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Returns the memory rows that were remapped to spare ones.
pub(super) fn remapped_rows(device: &Device<'static>) -> Result<RowRemapping, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetRemappedRows.as_ref())?;
    let mut corrected = 0;
    let mut uncorrected = 0;
    let mut pending = 0;
    let mut failed = 0;

    // SAFETY: symbol and handle are from the same library; each pointer is to a number that outlives the call.
    nvml_try(unsafe {
        call(device.handle(), &raw mut corrected, &raw mut uncorrected, &raw mut pending, &raw mut failed)
    })?;
    Ok(RowRemapping { corrected, uncorrected, pending: pending != 0, failed: failed != 0 })
}

/// Returns whether the SRAM has had so many uncorrected errors that NVIDIA replaces the GPU.
pub(super) fn exceeds_sram_threshold(device: &Device<'static>) -> Result<bool, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetSramEccErrorStatus.as_ref())?;

    // SAFETY: the struct contains only numbers, for which zero bits are valid.
    let mut status: sys::nvmlEccSramErrorStatus_t = unsafe { std::mem::zeroed() };
    status.version = struct_version::<sys::nvmlEccSramErrorStatus_t>(1);

    // SAFETY: symbol and handle are from the same library; the struct carries its version.
    nvml_try(unsafe { call(device.handle(), &raw mut status) })?;
    Ok(status.bThresholdExceeded != 0)
}

/// Returns a device's handle as a number, which tells two devices apart without a call to the driver.
pub(super) fn handle_number(device: &Device<'_>) -> usize {
    // SAFETY: the handle is only compared.
    unsafe { device.handle() }.addr()
}

/// Returns the state of the GPU's registration with its NVSwitches.
pub(super) fn fabric(device: &Device<'static>) -> Result<FabricInfo, NvmlError> {
    let library = device.nvml().lib();
    let current = nvml_sym(library.nvmlDeviceGetGpuFabricInfoV.as_ref()).and_then(|call| {
        // SAFETY: the struct contains only numbers, for which zero bits are valid.
        let mut info: sys::nvmlGpuFabricInfo_v3_t = unsafe { std::mem::zeroed() };
        info.version = struct_version::<sys::nvmlGpuFabricInfo_v3_t>(3);
        // SAFETY: symbol and handle are from the same library; the struct carries its version.
        nvml_try(unsafe { call(device.handle(), &raw mut info) })?;
        Ok(FabricInfo {
            state: info.state.into(),
            status: info.status,
            health_mask: info.healthMask,
            health_summary: info.healthSummary.into(),
        })
    });

    or_deprecated(current, || {
        let call = nvml_sym(library.nvmlDeviceGetGpuFabricInfo.as_ref())?;
        // SAFETY: the struct contains only numbers, for which zero bits are valid.
        let mut info: sys::nvmlGpuFabricInfo_t = unsafe { std::mem::zeroed() };
        // SAFETY: symbol and handle are from the same library; the struct outlives the call.
        nvml_try(unsafe { call(device.handle(), &raw mut info) })?;
        Ok(FabricInfo { state: info.state.into(), status: info.status, health_mask: 0, health_summary: 0 })
    })
}
