//! Dedicated tokio runtimes, which isolate latency-sensitive work from other tasks.

use std::io;
use std::thread;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// A tokio runtime with its own threads, so that tasks of other runtimes cannot delay its tasks.
///
/// It may be dropped anywhere and ends its threads then; tokio's own runtime panics when it is dropped inside another.
#[derive(Debug)]
pub struct DedicatedRuntime {
    handle: Handle,
    /// Its drop ends the thread that owns the runtime.
    _shutdown: oneshot::Sender<()>,
}

impl DedicatedRuntime {
    /// Starts a runtime with one thread.
    pub fn single_threaded(name: &str) -> io::Result<Self> {
        Self::start(name, Builder::new_current_thread().enable_all().build()?)
    }

    /// Starts a runtime with several threads, which may block.
    pub fn multi_threaded(name: &str, threads: usize) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        Self::start(name, builder.worker_threads(threads.max(1)).thread_name(name).enable_all().build()?)
    }

    /// Stands in for one in a simulation, where all tasks run on the caller's runtime.
    pub fn shared() -> Self {
        Self { handle: Handle::current(), _shutdown: oneshot::channel().0 }
    }

    /// Returns the handle that spawns tasks on it.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    fn start(name: &str, runtime: Runtime) -> io::Result<Self> {
        let handle = runtime.handle().clone();
        let (shutdown, dropped) = oneshot::channel::<()>();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            // Nothing is ever sent: this waits until the sender is dropped.
            let _ = runtime.block_on(dropped);
            runtime.shutdown_background();
        })?;

        Ok(Self { handle, _shutdown: shutdown })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    /// The binary has tokio's `test-util` for `helixflow chaos simulate`. A paused clock would jump to the timer of the idle runtime.
    #[tokio::test(start_paused = true)]
    async fn the_clock_of_a_daemon_is_real_even_beside_a_paused_runtime() {
        for runtime in [DedicatedRuntime::single_threaded("one"), DedicatedRuntime::multi_threaded("two", 2)]
        {
            let runtime = runtime.unwrap();
            let tomorrow = runtime.handle().spawn(async { sleep(Duration::from_hours(24)).await });
            thread::park_timeout(Duration::from_millis(100));
            assert!(!tomorrow.is_finished());
        }
    }
}
