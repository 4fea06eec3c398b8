//! NVIDIA GPUs through NVML, which is loaded at run time, so that machines without the driver need no library.
//!
//! The library is opened only in the driver process and stays open until that process ends, because closing it could
//! block like any other call. Each GPU is opened on its own, because the first call to one may hang alone.

mod fabric;
mod ffi;
mod gpu;
mod limits;
mod xid_events;

use std::path::Path;

use helixflow_model::{DeviceKind, GpuId, GpuInfo, MilliCelsius, SensorValue};
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, Nvml};

use super::driver::{Driver, Enumeration, Probe};
use gpu::NvidiaGpu;

/// Opens the library and lists the driver's GPUs. A machine without the library has no GPUs, which is no error.
pub(super) fn open(library: &Path) -> Result<Enumeration, String> {
    let nvml = match Nvml::builder().lib_path(library.as_os_str()).init() {
        Ok(nvml) => nvml,
        Err(NvmlError::LibloadingError(error)) => {
            let absent = Some(format!("no NVIDIA driver: {error}"));
            return Ok(Enumeration { absent, ..Enumeration::default() });
        }
        Err(error) => return Err(format!("does not start: {error}; run `nvidia-smi` for details")),
    };

    // After an error here the library is closed, since the next attempt opens it again. This may block only this
    // thread.
    let count = nvml.device_count().map_err(|error| format!("cannot list its GPUs: {error}"))?;
    let nvml: &'static Nvml = Box::leak(Box::new(nvml));
    let probe =
        |index| Probe { name: format!("NVIDIA GPU {index}"), open: Box::new(move || open_gpu(nvml, index)) };
    Ok(Enumeration { gpus: (0..count).map(probe).collect(), absent: None })
}

fn open_gpu(nvml: &'static Nvml, index: u32) -> Result<Box<dyn Driver>, String> {
    let failed = |error: String| format!("does not answer: {error}");
    let device = nvml.device_by_index(index).map_err(|error| failed(error.to_string()))?;
    if ffi::fabric(&device).is_ok_and(fabric::FabricInfo::is_pending) {
        return Err("waits for the fabric manager: see `systemctl status nvidia-fabricmanager`".to_owned());
    }
    Ok(Box::new(NvidiaGpu::new(nvml, gpu_info(&device).map_err(failed)?, contains_errors(&device))))
}

/// Returns whether the GPU contains memory errors and avoids damaged rows: the chips GA100, GH100 and GB10x do, others of
/// their generations do not ("NVIDIA GPU Memory Error Management", chapter "Supported GPUs").
fn contains_errors(device: &Device<'static>) -> bool {
    let capability = device.cuda_compute_capability().map(|version| (version.major, version.minor));
    matches!(capability, Ok((8, 0) | (9 | 10, _)))
}

fn gpu_info(device: &Device<'static>) -> Result<GpuInfo, String> {
    let uuid = device.uuid().map_err(|error| error.to_string())?;
    let gpu = GpuId::new(uuid).map_err(|error| error.to_string())?;
    // A name is not worth failing for.
    let name = device.name().unwrap_or_else(|_| "NVIDIA GPU".to_owned());
    Ok(GpuInfo { gpu, name, kind: DeviceKind::Nvidia, limits: limits::read(device) })
}

/// Converts the result of a call into a sensor value.
fn sensed<T>(result: Result<T, NvmlError>) -> SensorValue<T> {
    match result {
        Ok(value) => SensorValue::Live(value),
        Err(error) if is_unsupported(&error) => SensorValue::Unsupported,
        Err(_) => SensorValue::Missing,
    }
}

/// Returns whether the GPU or this version of the driver lacks the function.
const fn is_unsupported(error: &NvmlError) -> bool {
    matches!(error, NvmlError::NotSupported | NvmlError::FunctionNotFound | NvmlError::FailedToLoadSymbol(_))
}

fn celsius(degrees: i64) -> MilliCelsius {
    MilliCelsius(i32::try_from(degrees.saturating_mul(1000)).unwrap_or(i32::MAX))
}
