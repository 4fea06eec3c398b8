//! The node's interface to the driver process: calls to GPUs, and the inventory of GPUs.

use std::time::Duration;

use helixflow_control::Backoff;
use helixflow_model::GpuId;
use tokio::sync::{mpsc, oneshot, watch};

use super::DriverSupervisor;
use super::calls::Call;
use super::process::Launcher;
use crate::device::protocol::{Inventory, Operation, Response};

/// The capacity of the channel to the supervisor. Each GPU has one call at a time, and no machine has as many GPUs.
const MAX_CALLS: usize = 64;

/// How long the drivers may take, and how many hung driver processes may remain.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a node waits for its GPUs when it starts. After that it starts without them, and needs a restart to use
    /// them. Eight GPUs without the persistence daemon take about 20 s.
    pub startup: Duration,
    /// How long a driver process may take to open its drivers: many seconds for several GPUs without the persistence
    /// daemon.
    pub open: Duration,
    /// How long the remaining GPUs may take to open once one is open; after that the node starts without them and adds
    /// them later. Less than `startup`, so that one hanging GPU does not cost a node all of them, and more than eight
    /// GPUs take.
    pub open_remaining: Duration,
    /// How long all GPUs may fail to respond before the process is replaced: the driver hangs, and a new process may
    /// help.
    pub all_gpus: Duration,
    /// How long one GPU may fail to respond while others do. A replacement interrupts the others, and calls are known
    /// to have returned after 45 s, so this is far longer. It doubles each time that a new process did not help the
    /// GPU.
    pub one_gpu: Duration,
    /// The delays between processes.
    pub backoff: Backoff,
    /// How many killed processes may remain before no new one is started. Each holds a few megabytes and whatever the
    /// driver gave it; more of them would hang as well.
    pub max_abandoned: usize,
    /// How long one clock limit may take to be released when a node starts or stops, or by a command.
    pub release: Duration,
}

impl Timeouts {
    /// The timeouts of a node.
    pub const DEFAULT: Self = Self {
        startup: Duration::from_secs(30),
        open: Duration::from_secs(60),
        open_remaining: Duration::from_secs(25),
        all_gpus: Duration::from_secs(10),
        one_gpu: Duration::from_secs(120),
        backoff: Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(60) },
        max_abandoned: 4,
        release: Duration::from_secs(5),
    };
}

/// Why a call has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::device) enum CallError {
    /// The process exited.
    #[error("the driver process exited and is being restarted")]
    Exited,
    /// The process was replaced because a driver hung.
    #[error(
        "the driver did not respond, and the driver process was replaced; run `nvidia-smi` to see whether the driver hangs"
    )]
    Replaced,
    /// The process could not be started.
    #[error("the driver process cannot be started: {0}")]
    Start(String),
    /// Too many killed processes remain.
    #[error(
        "{0} driver processes hang and cannot be killed; reset the GPU (`nvidia-smi --gpu-reset`), or restart the machine"
    )]
    TooManyHung(usize),
    /// Too many calls wait.
    #[error("too many calls are queued for this GPU")]
    Busy,
    /// The supervisor has stopped.
    #[error("GPUs are no longer read: the node is stopping, or the drivers found no GPU")]
    Stopped,
}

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
