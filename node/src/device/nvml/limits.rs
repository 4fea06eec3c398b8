//! The limits of a GPU, read from the driver because products differ.

use helixflow_model::{GpuLimits, MegaHertz, MilliCelsius, MilliWatts};
use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::{Clock, TemperatureThreshold};
use nvml_wrapper::sys_exports::field_id;

use super::{celsius, ffi};

/// Reads the limits. One that the driver does not return is `None`.
pub(super) fn read(device: &Device<'static>) -> GpuLimits {
    let power = device.power_management_limit_constraints().ok();
    GpuLimits {
        operating: threshold(
            device,
            TemperatureThreshold::GpuMax,
            field_id::NVML_FI_DEV_TEMPERATURE_GPU_MAX_TLIMIT,
        ),
        slowdown: threshold(
            device,
            TemperatureThreshold::Slowdown,
            field_id::NVML_FI_DEV_TEMPERATURE_SLOWDOWN_TLIMIT,
        ),
        shutdown: threshold(
            device,
            TemperatureThreshold::Shutdown,
            field_id::NVML_FI_DEV_TEMPERATURE_SHUTDOWN_TLIMIT,
        ),
        // Newer drivers have it only as a margin, which is the GPU's and says nothing of the memory's temperature. Then the
        // default for memory applies, and the limits above, whose margin includes the memory.
        memory: absolute(device, TemperatureThreshold::MemoryMax),
        min_power: power.as_ref().map(|limits| MilliWatts(limits.min_limit)),
        max_power: power.as_ref().map(|limits| MilliWatts(limits.max_limit)),
        min_clock: min_clock(device),
        max_clock: device.max_clock_info(Clock::SM).ok().map(MegaHertz),
    }
}

/// Reads a temperature limit. Newer drivers return some limits only as a value of the margin, which falls as the GPU
/// warms up: the limit is the temperature at which the margin is `relative` (`NVML_FI_DEV_TEMPERATURE_*_TLIMIT` in
/// nvml.h).
fn threshold(device: &Device<'static>, kind: TemperatureThreshold, relative: u32) -> Option<MilliCelsius> {
    if let Some(limit) = absolute(device, kind) {
        return Some(limit);
    }

    let core = ffi::temperature(device).ok()?;
    let margin = i64::from(ffi::margin(device).ok()?);
    let relative = ffi::field(device, relative).ok()?;
    Some(celsius(core.saturating_add(margin).saturating_sub(relative)))
}

/// Reads a temperature limit in degrees. A driver that has withdrawn one may return zero instead of an error.
fn absolute(device: &Device<'static>, kind: TemperatureThreshold) -> Option<MilliCelsius> {
    device
        .temperature_threshold(kind)
        .ok()
        .filter(|degrees| *degrees > 0)
        .map(|degrees| celsius(degrees.into()))
}

/// Reads the lowest clock that is supported while the memory runs at its highest.
fn min_clock(device: &Device<'static>) -> Option<MegaHertz> {
    let memory = device.supported_memory_clocks().ok()?.into_iter().max()?;
    device.supported_graphics_clocks(memory).ok()?.into_iter().min().map(MegaHertz)
}
