//! The XID event listener of one GPU: a thread that waits for fault events.
//!
//! NVML delivers as many events as occurred since the last wait, but all with the code of the last one: "48, then 45"
//! would be read as 45 twice. So a thread waits all the time. It sends each event to the node at once, because this
//! process is likely to be killed after a fault that makes the driver hang.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use helixflow_model::{FaultEvent, GpuId};
use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, EventSet, Nvml};
use parking_lot::Mutex;

use super::ffi;
use crate::device::driver::{FaultSink, sleep};

/// The timeout of one wait, in milliseconds. Any long time will do: the thread ends with the process.
const WAIT_TIMEOUT: u32 = 60_000;
/// Consecutive failed waits before the event set is given up. A fault can keep the driver busy for seconds, and a new
/// set would miss the events that this one keeps between two waits.
const MAX_FAILED_WAITS: u32 = 10;
/// The delay after a failed wait.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The code that the driver gives to an unknown fault.
const UNKNOWN_XID: u32 = 999;

/// The GPUs that have a listener. An event belongs to the GPU that it names, whichever listener gets it. The driver cannot be asked for
/// that GPU's id, since it may just have been lost.
static GPUS_BY_HANDLE: Mutex<BTreeMap<usize, GpuId>> = Mutex::new(BTreeMap::new());

/// Listens to the fault events of one GPU.
#[derive(Default)]
pub(super) struct XidListener {
    thread: Option<JoinHandle<()>>,
}

impl XidListener {
    /// Returns whether its thread runs.
    pub(super) fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Starts its thread, if the driver supports events.
    pub(super) fn start(
        &mut self,
        nvml: &'static Nvml,
        device: &Device<'static>,
        gpu: &GpuId,
        sink: &FaultSink,
    ) {
        self.thread = start_thread(nvml, device, gpu, sink);
    }
}

fn start_thread(
    nvml: &'static Nvml,
    device: &Device<'static>,
    gpu: &GpuId,
    sink: &FaultSink,
) -> Option<JoinHandle<()>> {
    let events = nvml.create_event_set().ok()?;
    let events = device.register_events(EventTypes::CRITICAL_XID_ERROR, events).ok()?;
    let sink = Arc::clone(sink);
    let gpu = gpu.clone();
    GPUS_BY_HANDLE.lock().insert(ffi::handle_number(device), gpu.clone());

    Builder::new().name("xid events".to_owned()).spawn(move || listen(&events, &gpu, &sink)).ok()
}

/// Passes events on until waiting fails for good. The next reading of the GPU then starts a new thread.
fn listen(events: &EventSet<'static>, own: &GpuId, sink: &FaultSink) {
    let mut failed_waits = 0;
    while failed_waits < MAX_FAILED_WAITS {
        match events.wait(WAIT_TIMEOUT) {
            Ok(event) => {
                failed_waits = 0;
                if let Some(code) = event.event_data.as_ref().map(code) {
                    let named = GPUS_BY_HANDLE.lock().get(&ffi::handle_number(&event.device)).cloned();
                    sink(named.unwrap_or_else(|| own.clone()), FaultEvent { code, count: 1 });
                }
            }
            Err(NvmlError::Timeout) => failed_waits = 0,
            Err(_) => {
                failed_waits += 1;
                sleep(RETRY_DELAY);
            }
        }
    }
}

fn code(xid: &XidError) -> u32 {
    match *xid {
        XidError::Value(code) => u32::try_from(code).unwrap_or(UNKNOWN_XID),
        XidError::Unknown => UNKNOWN_XID,
    }
}
