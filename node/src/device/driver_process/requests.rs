//! Passes requests to the GPUs' threads, and writes their responses to standard output.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use helixflow_control::ReadDepth;
use helixflow_model::{GpuId, GpuReading, SensorValue};
use parking_lot::Mutex;

use crate::device::driver::{Driver, DriverError, FaultSink};
use crate::device::protocol::{Message, Operation, Response};

/// Requests that may wait for a GPU. The node sends the next one only after a response; the second is for a node that
/// has not read the response yet.
const MAX_WAITING: usize = 2;

/// The requests of one GPU, with their ids.
pub(super) type Requests = Receiver<(u64, Operation)>;

/// The request queue of each GPU.
#[derive(Default)]
pub(super) struct RequestQueues {
    senders: Mutex<BTreeMap<GpuId, SyncSender<(u64, Operation)>>>,
}

impl RequestQueues {
    /// Creates the queue of a GPU; `None` if it has one already.
    pub(super) fn create(&self, gpu: &GpuId) -> Option<Requests> {
        let (sender, requests) = sync_channel(MAX_WAITING);
        match self.senders.lock().entry(gpu.clone()) {
            Entry::Occupied(_) => None,
            Entry::Vacant(entry) => {
                entry.insert(sender);
                Some(requests)
            }
        }
    }

    /// Queues a request for its GPU's thread, without blocking.
    pub(super) fn submit(&self, gpu: &GpuId, id: u64, operation: Operation) -> Result<(), String> {
        match self.senders.lock().get(gpu) {
            None => Err(format!(
                "no driver lists {gpu} now; opening it is retried, and `nvidia-smi` may say more"
            )),
            Some(sender) => sender
                .try_send((id, operation))
                .map_err(|_| format!("{gpu} has not responded to the last request yet")),
        }
    }
}

/// Writes a message to standard output, whole. If the node no longer reads it, the input ends as well, and the process
/// with it.
pub(super) fn send(message: &Message) {
    let Ok(mut line) = serde_json::to_vec(message) else { return };
    line.push(b'\n');
    let mut output = io::stdout().lock();
    if let Err(error) = output.write_all(&line).and_then(|()| output.flush()) {
        tracing::debug!(%error, "message could not be sent to the node");
    }
}

/// Serves the requests of one GPU for as long as the process runs.
pub(super) fn serve_gpu(driver: &mut dyn Driver, requests: &Requests, faults: &FaultSink) {
    let mut last_reading = None;
    while let Ok((id, operation)) = requests.recv() {
        send(&Message::Response(id, perform(driver, operation, faults, &mut last_reading)));
    }
}

/// Reads a GPU, and takes the values beyond the depth from its last reading. A GPU that was unreadable is read in full.
fn read(driver: &mut dyn Driver, depth: ReadDepth, last: &mut Option<GpuReading>) -> GpuReading {
    let mut reading = driver.read(if last.is_some() { depth } else { ReadDepth::Everything });
    if reading.core == SensorValue::Missing && reading.core_clock == SensorValue::Missing {
        *last = None;
        return reading;
    }

    if let Some(last) = last {
        depth.complete(&mut reading, last);
    }

    *last = Some(reading.clone());
    reading
}

fn perform(
    driver: &mut dyn Driver,
    operation: Operation,
    faults: &FaultSink,
    last_reading: &mut Option<GpuReading>,
) -> Response {
    let done = |outcome: Result<(), DriverError>| outcome.map_or_else(Response::Error, |()| Response::Done);
    match operation {
        Operation::Read(depth) => {
            driver.subscribe_faults(faults);
            Response::Reading(Box::new(read(driver, depth, last_reading)))
        }
        Operation::CheckPermission => done(driver.check_permission()),
        Operation::LockClock(max) => done(driver.lock_clock(max)),
        Operation::ResetClock => done(driver.reset_clock()),
        Operation::GetPowerLimit => driver.power_limit().map_or_else(Response::Error, Response::PowerLimit),
        Operation::SetPowerLimit(limit) => done(driver.set_power_limit(limit)),
    }
}
