//! The protocol between a node and its driver process: one JSON object per line.
//!
//! Both ends are the same build, so the protocol has no versions. The driver process sends its whole inventory each
//! time that it changes, and one response to each request, in any order. Fault events are sent as they occur: an event
//! that explains a hang must not wait behind the call that hangs.

use std::collections::BTreeMap;

use helixflow_control::ReadDepth;
use helixflow_model::{FaultEvent, GpuId, GpuInfo, GpuReading, MegaHertz, MilliWatts};
use serde::{Deserialize, Serialize};

use super::driver::DriverError;
use super::topology::GpuLinks;

/// The longest line, in bytes. A reading takes about two thousand; an inventory grows with the number of GPUs.
pub(super) const MAX_LINE: usize = 1 << 20;

/// A request to the driver process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    /// Repeated in the response.
    pub(super) id: u64,
    /// The GPU that the request is for.
    pub(super) gpu: GpuId,
    /// What to do.
    pub(super) operation: Operation,
}

/// An operation on one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Operation {
    /// Read the values up to a depth, and repeat the others.
    Read(ReadDepth),
    /// Check whether settings may be changed.
    CheckPermission,
    /// Lock the clock at or below this one.
    LockClock(MegaHertz),
    /// Remove the clock lock.
    ResetClock,
    /// Return the power limit.
    GetPowerLimit,
    /// Set the power limit.
    SetPowerLimit(MilliWatts),
}

/// A message from the driver process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Message {
    /// The whole inventory, each time that it changes.
    Inventory(Inventory),
    /// The response to the request with this id.
    Response(u64, Response),
    /// The request with this id did not reach a driver, for this reason.
    Rejected(u64, String),
    /// A fault event of a GPU. Each is sent once; readings carry none.
    Fault(GpuId, FaultEvent),
}

/// The GPUs of the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inventory {
    /// GPUs that are open.
    pub(super) gpus: Vec<GpuInfo>,
    /// Their links.
    #[serde(default)]
    pub(super) links: BTreeMap<GpuId, GpuLinks>,
    /// Why drivers have no GPUs: they are not installed, or list none that can be used. These are no errors.
    pub(super) absent: Vec<String>,
    /// Drivers and GPUs that failed to open.
    pub(super) errors: Vec<String>,
    /// Drivers and GPUs that are still opening.
    pub(super) opening: Vec<String>,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Response {
    /// The sensors' values.
    Reading(Box<GpuReading>),
    /// The power limit.
    PowerLimit(MilliWatts),
    /// The operation succeeded and returns nothing.
    Done,
    /// The operation failed.
    Error(DriverError),
}
