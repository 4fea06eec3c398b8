//! The node's interface to the driver process: calls to GPUs, and the inventory of GPUs.

use helixflow_model::GpuId;
use tokio::sync::{mpsc, oneshot, watch};

use super::DriverSupervisor;
use super::calls::{Call, CallError};
use super::process::Launcher;
use super::timeouts::Timeouts;
use crate::device::protocol::{Inventory, Operation, Response};

/// The capacity of the channel to the supervisor. Each GPU has one call at a time, and no machine has as many GPUs.
const MAX_CALLS: usize = 64;

/// Sends calls to GPUs. Clones share one driver process, which ends with the last of them.
#[derive(Clone, Debug)]
pub(in crate::device) struct DriverClient {
    calls: mpsc::Sender<Call>,
    inventory: watch::Receiver<Option<Inventory>>,
}

impl DriverClient {
    /// Starts a driver process and its supervisor.
    pub(in crate::device) fn start(launcher: impl Launcher, timeouts: Timeouts) -> Self {
        let (calls, incoming) = mpsc::channel(MAX_CALLS);
        let (publish, inventory) = watch::channel(None);
        tokio::spawn(DriverSupervisor::new(Box::new(launcher), timeouts, incoming, publish).run());
        Self { calls, inventory }
    }

    /// Waits for an inventory that satisfies `is_sufficient`. The first one is published once all GPUs are open or
    /// have timed out; `None` if the supervisor has stopped.
    pub(in crate::device) async fn wait_for_inventory(
        &self,
        is_sufficient: impl Fn(&Inventory) -> bool,
    ) -> Option<Inventory> {
        let mut published = self.inventory.clone();
        let inventory = published.wait_for(|inventory| inventory.as_ref().is_some_and(&is_sufficient)).await;
        inventory.ok().and_then(|inventory| inventory.clone())
    }

    /// Returns the inventory that was published last.
    pub(in crate::device) fn inventory(&self) -> Option<Inventory> {
        self.inventory.borrow().clone()
    }

    /// Returns a receiver that changes when another process has opened the GPUs, or when a late GPU is open.
    pub(in crate::device) fn new_processes(&self) -> watch::Receiver<Option<Inventory>> {
        let mut inventory = self.inventory.clone();
        inventory.mark_unchanged();
        inventory
    }

    /// Calls a GPU. Has no timeout of its own: the caller sets one.
    pub(in crate::device) async fn call(
        &self,
        gpu: &GpuId,
        operation: Operation,
    ) -> Result<Response, CallError> {
        let (reply, response) = oneshot::channel();
        let call = Call { gpu: gpu.clone(), operation, reply };
        self.calls.send(call).await.map_err(|_| CallError::Stopped)?;
        response.await.unwrap_or(Err(CallError::Stopped))
    }
}
