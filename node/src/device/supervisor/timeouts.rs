//! Timeouts for the GPU drivers and the driver process.

use std::time::Duration;

use helixflow_model::Backoff;

/// How long the drivers may take, and how many hung driver processes may remain.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a node waits for its GPUs when it starts. After that, one that does not require GPUs starts without them, and needs a
    /// restart to use them. Eight GPUs without the persistence daemon take about 20 s.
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
