//! Offloads CPU-heavy request work to dedicated threads, with bounded concurrency and a lower priority than the
//! engine's, so that it does not delay other requests.

mod thread_cache;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use helixflow_engine::kv::CacheSalt;
use helixflow_model::FairLimit;
use helixflow_proto::error::{Reason, status};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tonic::Status;

use thread_cache::ThreadCache;

/// Nice value of the threads. The engine's threads have 10; with the lowest priority, 19, a busy machine would not answer
/// before the gateway's timeout.
const NICENESS: i32 = 15;
/// Nested data and references are followed by recursion.
const STACK_BYTES: usize = 16 << 20;

/// One kind of work, with its bounds on this machine.
pub(super) struct SlowWork {
    /// The name of the threads.
    name: &'static str,
    threads: usize,
    idle_threads: ThreadCache,
    places: Semaphore,
    /// Each tenant waits for `places` with at most one job for each thread, so its backlog is not ahead of other tenants.
    turns: Mutex<BTreeMap<CacheSalt, Weak<Semaphore>>>,
    waiting_kib: FairLimit<CacheSalt>,
    stack_bytes: usize,
    has_low_priority: bool,
}

impl SlowWork {
    /// Allows this many threads at a time, and this many KiB of input that is worked on or waits.
    pub(super) fn new(name: &'static str, places: usize, waiting_kib: usize) -> Self {
        Self {
            name,
            threads: places,
            idle_threads: ThreadCache::default(),
            places: Semaphore::new(places),
            turns: Mutex::default(),
            waiting_kib: FairLimit::new(waiting_kib),
            stack_bytes: STACK_BYTES,
            has_low_priority: true,
        }
    }

    /// Sets the size of each thread's stack. Unused stack takes no memory.
    pub(super) const fn with_stack(mut self, bytes: usize) -> Self {
        self.stack_bytes = bytes;
        self
    }

    /// Keeps the priority of the caller, for work that is usually brief.
    pub(super) const fn with_usual_priority(mut self) -> Self {
        self.has_low_priority = false;
        self
    }

    fn turns_of(&self, tenant: CacheSalt) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        turns.retain(|_, own| own.strong_count() > 0);

        let own = turns
            .get(&tenant)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(Semaphore::new(self.threads)));
        turns.insert(tenant, Arc::downgrade(&own));
        own
    }

    /// Does work on an input of this many bytes. The work can ask whether its result is still wanted.
    pub(super) async fn run<T: Send + 'static>(
        &'static self,
        tenant: CacheSalt,
        bytes: usize,
        work: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let name = self.name;
        let panicked =
            || status(Reason::Internal, format!("the {name} panicked; report this with the request"));
        let is_full = || format!("too much input is waiting for the {name}; try again later");
        let _waiting = self
            .waiting_kib
            .try_acquire(&tenant, bytes >> 10)
            .ok_or_else(|| status(Reason::QueueFull, is_full()))?;

        let turn = self.turns_of(tenant).acquire_owned().await.map_err(|_| panicked())?;
        let place = self.places.acquire().await.map_err(|_| panicked())?;
        let (sender, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name(name.to_owned()).stack_size(self.stack_bytes);
        let job = Box::new(move || {
            let _held = (place, turn);
            if self.has_low_priority {
                // On Linux, `None` means the calling thread. The work can be done with any priority.
                let _ = rustix::process::setpriority_process(None, NICENESS);
            }

            let result = work(&|| !sender.is_closed());
            // The receiver is gone if the client is.
            let _ = sender.send(result);
        });

        self.idle_threads.run(thread, job).map_err(|error| {
            status(
                Reason::QueueFull,
                format!("cannot start a thread for the {name} ({error}): try again later"),
            )
        })?;

        result.await.map_err(|_| panicked())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn the_backlog_of_a_tenant_neither_delays_nor_excludes_another() {
        static WORK: LazyLock<SlowWork> = LazyLock::new(|| SlowWork::new("test", 1, 8));

        let order = Arc::new(Mutex::new(Vec::new()));
        let run = |tenant| {
            let order = Arc::clone(&order);
            WORK.run(CacheSalt(tenant), 1 << 10, move |_| order.lock().push(tenant))
        };

        // No job ends before all have been submitted.
        let submitted = WORK.places.acquire().await;
        let mut jobs = Box::pin(join_all([1; 9].into_iter().chain([2]).map(run)));
        assert!(futures::poll!(&mut jobs).is_pending());

        drop(submitted);
        let refused: Vec<bool> = jobs.await.iter().map(Result::is_err).collect();
        assert_eq!((&refused[7..], &order.lock()[..3]), (&[false, true, false][..], &[1, 2, 1][..]));
    }
}
