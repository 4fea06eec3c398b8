//! Holds requests in the node until their engine needs them, in the order that [`EngineQueue`] decides.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_control::{CachePressure, EngineQueue, QueueLimits, QueuedRequest};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::kv_cache::KvCache;

/// A new session may become admissible by time alone.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The queue of one engine or data-parallel rank, and the cache by which it admits.
pub(crate) struct RequestQueue {
    pub(crate) cache: KvCache,
    state: Mutex<State>,
    origin: Instant,
}

#[derive(Default)]
struct State {
    queue: EngineQueue,
    next_id: u64,
    /// Dropping a request's sender admits it.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
    is_full: bool,
}

/// A request's place in the queue and then in the engine. Dropping it frees the place.
pub(crate) struct Place<'a> {
    queue: &'a RequestQueue,
    id: u64,
}

impl RequestQueue {
    pub(crate) fn new(limits: QueueLimits, cache: KvCache) -> Self {
        let state = State { queue: EngineQueue::new(limits), ..State::default() };
        Self { cache, state: Mutex::new(state), origin: Instant::now() }
    }

    /// Waits until it is a request's turn.
    pub(crate) async fn wait(&self, request: QueuedRequest) -> Place<'_> {
        let (sender, mut admitted) = oneshot::channel();
        let id = self.update(|state| {
            state.next_id += 1;
            state.queue.push(state.next_id, request, self.origin.elapsed());
            state.waiting.insert(state.next_id, sender);
            state.next_id
        });

        let place = Place { queue: self, id };
        while timeout(RECHECK_INTERVAL, &mut admitted).await.is_err() {
            // One request looks for all.
            if self.state.lock().waiting.keys().next() == Some(&id) {
                self.update(|_| ());
            }
        }

        place
    }

    /// Records whether requests wait in the engine for memory.
    pub(crate) fn set_full(&self, is_full: bool) {
        self.update(|state| state.is_full = is_full);
    }

    /// Returns the number of waiting sequences, and the uncached tokens of all prompts without a first token.
    pub(crate) fn backlog(&self) -> (u32, u32) {
        let state = self.state.lock();
        (state.queue.waiting(), state.queue.backlog())
    }

    /// Changes the state, and admits the requests that fit then.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let evicted_idle = self.cache.losses().evicted_idle();
        let state = &mut *self.state.lock();
        let changed = change(state);
        let pressure = CachePressure { is_full: state.is_full, evicted_idle };
        while let Some(id) = state.queue.admit(pressure, self.origin.elapsed()) {
            state.waiting.remove(&id);
        }

        changed
    }
}

impl Place<'_> {
    /// Records that the engine has computed the prompt.
    pub(crate) fn end_prefill(&self) {
        self.queue.update(|state| state.queue.end_prefill(self.id));
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queue.update(|state| {
            state.waiting.remove(&self.id);
            state.queue.remove(self.id);
        });
    }
}
