//! Runs the in-memory store on tokio's blocking pool, because a scan takes up to tens of milliseconds.

use std::num::NonZero;
use std::sync::Arc;
use std::thread::available_parallelism;

use tokio::sync::Semaphore;

use crate::CacheError;
use crate::memory::MemoryStore;

/// Even on one core, a short scan can overtake a long one.
const MIN_READERS: usize = 2;

/// Bounds the threads that the store takes. Callers wait for a permit asynchronously, so a lookup that times out there never runs.
pub(crate) struct PooledStore {
    store: Arc<MemoryStore>,
    readers: Arc<Semaphore>,
    writers: Arc<Semaphore>,
}

impl PooledStore {
    pub(crate) fn new(store: MemoryStore) -> Self {
        // The other half of the cores is left to the gateway and Raft.
        let readers = MIN_READERS.max(available_parallelism().map_or(1, NonZero::get) / 2);
        let [readers, writers] = [readers, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        Self { store: Arc::new(store), readers, writers }
    }

    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&MemoryStore) -> T + Send + 'static,
    ) -> Result<T, CacheError> {
        self.run(&self.readers, work).await
    }

    pub(crate) async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce(&MemoryStore) -> T + Send + 'static,
    ) -> Result<T, CacheError> {
        self.run(&self.writers, work).await
    }

    pub(crate) fn bytes(&self) -> usize {
        self.store.bytes()
    }

    #[expect(clippy::disallowed_methods, reason = "no simulation has a semantic cache")]
    async fn run<T: Send + 'static>(
        &self,
        permits: &Arc<Semaphore>,
        work: impl FnOnce(&MemoryStore) -> T + Send + 'static,
    ) -> Result<T, CacheError> {
        // The semaphores are never closed.
        let permit = Arc::clone(permits).acquire_owned().await;
        let store = Arc::clone(&self.store);
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&store)
        });
        task.await.map_err(|error| CacheError::Stopped(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    /// The runtime has one thread, so the second read runs only if the first one does not block that thread.
    #[tokio::test]
    async fn a_long_scan_blocks_neither_the_runtime_nor_another_scan() {
        let store = PooledStore::new(MemoryStore::new(1, true));
        let (sender, receiver) = mpsc::channel();
        let long = store.read(move |_| receiver.recv_timeout(Duration::from_secs(60)));
        let (long, short) = tokio::join!(biased; long, store.read(move |_| sender.send(())));
        assert!(long.unwrap().is_ok() && short.is_ok());
    }
}
