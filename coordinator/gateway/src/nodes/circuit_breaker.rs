//! Circuit breaker for nodes that did not respond or whose engine failed: a request tries them only if no other node
//! responds.
//!
//! A call to a dead machine takes a second, and one to a node that accepts connections but never answers
//! half a second more than elsewhere.
//! After a timeout the breaker is half-open: one request probes the node, and the others go elsewhere until it has a result.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use helixflow_model::HEARTBEAT_INTERVAL;
use helixflow_policy::failover::Delays;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Time limit for a node's first message: its queue answers at once, and a very long prompt is tokenized in seconds.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A node is avoided for this many times as long as the failed call took: at most a tenth of the time is lost on it.
const COST_FACTOR: u32 = 10;
/// The shortest time for which a node is avoided: a restart takes about as long.
const MIN_AVOIDED: Duration = Duration::from_secs(1);
/// The longest time, after which a node that has come back gets requests again.
const MAX_AVOIDED: Duration = Duration::from_secs(60);

/// The circuit breaker of one node or replica, which is avoided while the breaker is open.
#[derive(Debug)]
pub(crate) struct CircuitBreaker {
    origin: Instant,
    /// In milliseconds since the origin; 0 for a node that answered last time.
    until: AtomicU64,
    /// How many messages the node has sent.
    messages: AtomicU64,
    /// How late the node's messages were; only used when one is late.
    delays: Mutex<Delays>,
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            until: AtomicU64::new(0),
            messages: AtomicU64::new(0),
            delays: Mutex::default(),
        }
    }
}

impl CircuitBreaker {
    /// Whether the breaker is open: other nodes are tried first.
    pub(crate) fn is_open(&self) -> bool {
        let until = self.until.load(Relaxed);
        until > 0 && Duration::from_millis(until) > self.origin.elapsed()
    }

    /// Records that a call begins: until its outcome is known, a node that was silent before stays so for the others.
    pub(crate) fn begin_call(&self) -> PendingCall<'_> {
        let before = self.until.load(Relaxed);
        if before > 0 {
            self.avoid_for(START_TIMEOUT);
        }
        PendingCall { breaker: self, before, during: self.until.load(Relaxed) }
    }

    /// Waits until the node has sent nothing for this long. Other requests avoid it from then on.
    pub(crate) async fn wait_for_silence(&self, limit: Duration) {
        loop {
            let before = self.messages.load(Relaxed);
            let due = Instant::now() + limit;
            sleep_until(due).await;

            // A timer that fires late shows that this process was paused, not the node.
            if self.messages.load(Relaxed) == before && due.elapsed() < HEARTBEAT_INTERVAL {
                return self.record_loss(limit);
            }
        }
    }

    /// Records that the node has sent a message.
    pub(crate) fn record_message(&self) {
        self.messages.fetch_add(1, Relaxed);
    }

    /// Records that a message was late.
    pub(crate) fn record_delay(&self, pause: Duration) {
        self.delays.lock().record(pause, self.origin.elapsed());
    }

    /// How long a stream may wait for a message before it counts as lost.
    pub(crate) fn silence_limit(&self) -> Duration {
        self.delays.lock().silence_limit(self.origin.elapsed())
    }

    /// Records that a stream was lost after this time without a message.
    pub(crate) fn record_loss(&self, silent_for: Duration) {
        self.avoid_for((silent_for * COST_FACTOR).clamp(MIN_AVOIDED, MAX_AVOIDED));
    }

    fn avoid_for(&self, time: Duration) {
        let until = u64::try_from((self.origin.elapsed() + time).as_millis()).unwrap_or(u64::MAX);
        self.until.store(until, Relaxed);
    }
}

/// A call without an outcome yet. If it is dropped, because its client waits no longer, it proves nothing about the node.
pub(crate) struct PendingCall<'a> {
    breaker: &'a CircuitBreaker,
    before: u64,
    during: u64,
}

impl PendingCall<'_> {
    /// Records the outcome of a call that took this long.
    pub(crate) fn end(mut self, is_answered: bool, took: Duration) {
        if !is_answered {
            self.breaker.record_loss(took);
        } else if self.breaker.until.load(Relaxed) > 0 {
            self.breaker.until.store(0, Relaxed);
        }
        self.during = self.before;
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        // Another call may have had an outcome meanwhile, which counts.
        let _ = self.breaker.until.compare_exchange(self.during, self.before, Relaxed, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_tried_again_by_one_request_at_a_time() {
        let node = CircuitBreaker::default();
        node.begin_call().end(false, Duration::from_secs(2));
        advance(Duration::from_secs(19)).await;
        assert!(node.is_open());

        advance(Duration::from_secs(2)).await;
        assert!(!node.is_open());

        let cancelled = node.begin_call();
        assert!(node.is_open(), "another request waits for the outcome");

        drop(cancelled);
        assert!(!node.is_open(), "the next request tries it");

        node.begin_call().end(true, Duration::from_secs(1));
        assert!(!node.is_open());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_sends_something_for_anyone_is_not_silent() {
        let node = CircuitBreaker::default();
        let started = Instant::now();

        let messages = async {
            for _ in 0..10 {
                sleep(HEARTBEAT_INTERVAL).await;
                node.messages.fetch_add(1, Relaxed);
            }
        };
        tokio::join!(messages, node.wait_for_silence(HEARTBEAT_INTERVAL * 2));
        assert!(started.elapsed() >= HEARTBEAT_INTERVAL * 12, "{:?}", started.elapsed());
        assert!(node.is_open());
    }
}
