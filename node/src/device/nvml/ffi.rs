//! NVML calls that `nvml-wrapper` lacks: the temperature margin, remapped rows, the fabric state, and field values. The wrapper has a
//! call for field values, but not for every type of value; limits relative to the margin are signed.
#![expect(unsafe_code, reason = "calls into NVML, for which there is no safe wrapper")]

use helixflow_model::RowRemapping;
use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper_sys::bindings as sys;
use nvml_wrapper_sys::bindings::{nvmlFieldValue_t, nvmlMarginTemperature_t};

/// `NVML_STRUCT_VERSION(MarginTemperature, 1)` of nvml.h: the struct's size, with the version in the highest byte.
const MARGIN_VERSION: u32 = (size_of::<nvmlMarginTemperature_t>() as u32) | (1 << 24);

/// Returns the degrees below the slowdown limit; negative above it.
pub(super) fn margin(device: &Device<'static>) -> Result<i32, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetMarginTemperature.as_ref())?;
    let mut margin = nvmlMarginTemperature_t { version: MARGIN_VERSION, marginTemperature: 0 };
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
    let (mut corrected, mut uncorrected, mut pending, mut failed) = (0, 0, 0, 0);
    // SAFETY: symbol and handle are from the same library; each pointer is to a number that outlives the call.
    nvml_try(unsafe {
        call(device.handle(), &raw mut corrected, &raw mut uncorrected, &raw mut pending, &raw mut failed)
    })?;
    Ok(RowRemapping { corrected, uncorrected, pending: pending != 0, failed: failed != 0 })
}

/// Returns whether the GPU waits to be registered with its NVSwitches. CUDA does not start until the fabric manager has done that.
pub(super) fn awaits_fabric(device: &Device<'static>) -> Result<bool, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetGpuFabricInfo.as_ref())?;
    // SAFETY: the struct contains only numbers, for which zero bits are valid.
    let mut info: sys::nvmlGpuFabricInfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: symbol and handle are from the same library; the struct outlives the call.
    nvml_try(unsafe { call(device.handle(), &raw mut info) })?;
    Ok(u32::from(info.state) == sys::NVML_GPU_FABRIC_STATE_IN_PROGRESS)
}
