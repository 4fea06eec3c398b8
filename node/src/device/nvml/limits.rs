//! The limits of a GPU, read from the driver because products differ.

use helixflow_model::{GpuLimits, MegaHertz, MilliCelsius, MilliWatts};
use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::{Clock, TemperatureThreshold};

use super::celsius;

/// Reads the limits. One that the driver does not return is `None`. Newer drivers give temperature limits only relative to the margin,
/// which the governor then controls alone.
pub(super) fn read(device: &Device<'static>) -> GpuLimits {
    let power = device.power_management_limit_constraints().ok();
    GpuLimits {
        operating: absolute(device, TemperatureThreshold::GpuMax),
        slowdown: absolute(device, TemperatureThreshold::Slowdown),
        shutdown: absolute(device, TemperatureThreshold::Shutdown),
        memory: absolute(device, TemperatureThreshold::MemoryMax),
        min_power: power.as_ref().map(|limits| MilliWatts(limits.min_limit)),
        max_power: power.as_ref().map(|limits| MilliWatts(limits.max_limit)),
        min_clock: min_clock(device),
        max_clock: device.max_clock_info(Clock::SM).ok().map(MegaHertz),
    }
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
