//! Offloads CPU-heavy request work to dedicated threads, with bounded concurrency and a lower priority than the
//! engine's, so that it does not delay other requests.

use helixflow_proto::error::{Reason, status};
use tokio::sync::{Semaphore, oneshot};
use tonic::Status;

/// Nice value of the threads. The engine's threads have 10; with the lowest priority, 19, a busy machine would not answer
/// before the gateway's timeout.
const NICENESS: i32 = 15;
/// Nested data and references are followed by recursion.
const STACK_BYTES: usize = 16 << 20;

/// One kind of work, with its bounds on this machine.
pub(super) struct SlowWork {
    /// Who does it: the name of the threads.
    name: &'static str,
    places: Semaphore,
    waiting_kib: Semaphore,
    stack_bytes: usize,
}

impl SlowWork {
    /// Allows this many threads at a time, and this many KiB of input that is worked on or waits.
    pub(super) const fn new(name: &'static str, places: usize, waiting_kib: usize) -> Self {
        Self {
            name,
            places: Semaphore::const_new(places),
            waiting_kib: Semaphore::const_new(waiting_kib),
            stack_bytes: STACK_BYTES,
        }
    }

    /// Sets the size of each thread's stack. Unused stack takes no memory.
    pub(super) const fn with_stack(mut self, bytes: usize) -> Self {
        self.stack_bytes = bytes;
        self
    }

    /// Does work on an input of this many bytes. The work can ask whether its result is still wanted.
    pub(super) async fn run<T: Send + 'static>(
        &'static self,
        bytes: usize,
        work: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let name = self.name;
        let panicked =
            || status(Reason::Internal, format!("the {name} panicked; report this with the request"));
        let is_full = || format!("too much input is waiting for the {name}; try again later");
        let _waiting = u32::try_from(bytes >> 10)
            .ok()
            .and_then(|kib| self.waiting_kib.try_acquire_many(kib).ok())
            .ok_or_else(|| status(Reason::QueueFull, is_full()))?;
        let place = self.places.acquire().await.map_err(|_| panicked())?;
        let (sender, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name(name.to_owned()).stack_size(self.stack_bytes);
        let thread = thread.spawn(move || {
            let _place = place;
            // On Linux, `None` means the calling thread. The work can be done with any priority.
            let _ = rustix::process::setpriority_process(None, NICENESS);
            let result = work(&|| !sender.is_closed());
            // The receiver is gone if the client is.
            let _ = sender.send(result);
        });
        thread.map_err(|error| {
            status(
                Reason::QueueFull,
                format!("cannot start a thread for the {name} ({error}): try again later"),
            )
        })?;
        result.await.map_err(|_| panicked())
    }
}
