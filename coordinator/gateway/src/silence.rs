//! Circuit breaker for nodes that did not respond or whose engine failed: a request tries them only if no other node
//! responds.
//!
//! A call to a dead machine takes a second, and one to a node that accepts connections but never answers
//! half a second more than elsewhere.
//! After a timeout the breaker is half-open: one request probes the node, and the others go elsewhere until it has a result.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use helixflow_model::HEARTBEAT_INTERVAL;
use helixflow_policy::failover::Delays;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

use super::search::START_TIMEOUT;
use super::snapshot::NodeLink;
use super::when_woken::WhenWoken;

/// A node is avoided for this many times as long as the failed call took: at most a tenth of the time is lost on it.
const COST_FACTOR: u32 = 10;
/// The shortest time for which a node is avoided: a restart takes about as long.
const MIN_AVOIDED: Duration = Duration::from_secs(1);
/// The longest time, after which a node that has come back gets requests again.
const MAX_AVOIDED: Duration = Duration::from_secs(60);

/// Until when a node is avoided.
#[derive(Debug)]
pub(super) struct Silence {
    origin: Instant,
    /// In milliseconds since the origin; 0 for a node that answered last time.
    until: AtomicU64,
    /// How many messages the node has sent.
    messages: AtomicU64,
    /// How late the node's messages were; only used when one is late.
    delays: Mutex<Delays>,
}

impl Default for Silence {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            until: AtomicU64::new(0),
            messages: AtomicU64::new(0),
            delays: Mutex::default(),
        }
    }
}

impl Silence {
    /// Whether other nodes are to be asked first.
    pub(super) fn lasts(&self) -> bool {
        let until = self.until.load(Relaxed);
        until > 0 && Duration::from_millis(until) > self.origin.elapsed()
    }

    /// Records that a call begins: until its outcome is known, a node that was silent before stays so for the others.
    pub(super) fn begin_call(&self) -> OpenCall<'_> {
        let before = self.until.load(Relaxed);
        if before > 0 {
            self.avoid_for(START_TIMEOUT);
        }
        OpenCall { silence: self, before, during: self.until.load(Relaxed) }
    }

    /// Waits until the node has sent nothing for this long. Other requests avoid it from then on.
    pub(super) async fn begins(&self, patience: Duration) {
        loop {
            let (before, due) = (self.messages.load(Relaxed), Instant::now() + patience);
            sleep_until(due).await;
            // A timer that fires late shows that this process was paused, not the node.
            if self.messages.load(Relaxed) == before && due.elapsed() < HEARTBEAT_INTERVAL {
                return self.record_loss(patience);
            }
        }
    }

    /// Records that a stream was lost after this time without a message.
    pub(super) fn record_loss(&self, silent_for: Duration) {
        self.avoid_for((silent_for * COST_FACTOR).clamp(MIN_AVOIDED, MAX_AVOIDED));
    }

    fn avoid_for(&self, time: Duration) {
        let until = u64::try_from((self.origin.elapsed() + time).as_millis()).unwrap_or(u64::MAX);
        self.until.store(until, Relaxed);
    }
}

/// A call without an outcome yet. If it is dropped, because its client waits no longer, it proves nothing about the node.
pub(super) struct OpenCall<'a> {
    silence: &'a Silence,
    before: u64,
    during: u64,
}

impl OpenCall<'_> {
    /// Records the outcome of a call that took this long.
    pub(super) fn end(mut self, is_answered: bool, took: Duration) {
        if !is_answered {
            self.silence.record_loss(took);
        } else if self.silence.until.load(Relaxed) > 0 {
            self.silence.until.store(0, Relaxed);
        }
        self.during = self.before;
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        // Another call may have had an outcome meanwhile, which counts.
        let _ = self.silence.until.compare_exchange(self.during, self.before, Relaxed, Relaxed);
    }
}

/// Notices that a node sends nothing more on a stream.
pub(super) struct SilenceTimer {
    link: Arc<NodeLink>,
    /// Since when the stream waits for the next message.
    waiting: Option<Instant>,
    /// Nodes of earlier releases send no heartbeats, so their silence means nothing.
    has_heartbeats: bool,
    /// When the silence is checked next.
    due: Instant,
    check: WhenWoken<Pin<Box<Sleep>>>,
}

impl SilenceTimer {
    pub(super) fn start(link: Arc<NodeLink>) -> Self {
        let due = Instant::now() + HEARTBEAT_INTERVAL;
        Self {
            link,
            waiting: None,
            has_heartbeats: false,
            due,
            check: WhenWoken::new(Box::pin(sleep_until(due))),
        }
    }

    /// Records that a message has arrived.
    pub(super) fn restart(&mut self, is_heartbeat: bool) {
        self.has_heartbeats |= is_heartbeat;
        let silence = &self.link.silence;
        silence.messages.fetch_add(1, Relaxed);
        let pause = self.waiting.take().map_or(Duration::ZERO, |since| since.elapsed());
        // While a client does not read, nobody asks for messages: that is no delay of the node.
        let is_polled = || self.due + HEARTBEAT_INTERVAL > Instant::now();
        if pause > HEARTBEAT_INTERVAL && is_polled() {
            silence.delays.lock().record(pause, silence.origin.elapsed());
        }
    }

    /// Waits until the node counts as silent.
    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut waiting = *self.waiting.get_or_insert_with(Instant::now);
        loop {
            ready!(self.check.poll_unpin(cx));
            let now = Instant::now();
            // A timer that fires late shows that this process was paused, not the node.
            if now.saturating_duration_since(self.due) > HEARTBEAT_INTERVAL {
                waiting = now;
                self.waiting = Some(now);
            }
            let silence = &self.link.silence;
            let silent_at = waiting + silence.delays.lock().silence_limit(silence.origin.elapsed());
            if self.has_heartbeats && now >= silent_at {
                return Poll::Ready(());
            }
            self.due = silent_at.max(now + HEARTBEAT_INTERVAL);
            self.check = WhenWoken::new(Box::pin(sleep_until(self.due)));
        }
    }

    /// Records that the stream was lost, so that other requests avoid the node.
    pub(super) fn record_loss(&self) {
        self.link.silence.record_loss(self.waiting.map_or(Duration::ZERO, |since| since.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_tried_again_by_one_request_at_a_time() {
        let node = Silence::default();
        node.begin_call().end(false, Duration::from_secs(2));
        advance(Duration::from_secs(19)).await;
        assert!(node.lasts());
        advance(Duration::from_secs(2)).await;
        assert!(!node.lasts());
        let cancelled = node.begin_call();
        assert!(node.lasts(), "another request waits for the outcome");
        drop(cancelled);
        assert!(!node.lasts(), "the next request tries it");
        node.begin_call().end(true, Duration::from_secs(1));
        assert!(!node.lasts());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_sends_something_for_anyone_is_not_silent() {
        let (node, started) = (Silence::default(), Instant::now());
        let messages = async {
            for _ in 0..10 {
                sleep(HEARTBEAT_INTERVAL).await;
                node.messages.fetch_add(1, Relaxed);
            }
        };
        tokio::join!(messages, node.begins(HEARTBEAT_INTERVAL * 2));
        assert!(started.elapsed() >= HEARTBEAT_INTERVAL * 12, "{:?}", started.elapsed());
        assert!(node.lasts());
    }
}
