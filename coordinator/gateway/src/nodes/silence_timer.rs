//! The idle timeout of a stream from a node: detects that its messages and heartbeats have stopped.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use helixflow_model::HEARTBEAT_INTERVAL;
use tokio::time::{Instant, Sleep, sleep_until};

use super::snapshot::NodeLink;
use super::when_woken::WhenWoken;

/// Notices that a node sends nothing more on a stream.
pub(crate) struct SilenceTimer {
    link: Arc<NodeLink>,
    /// The start of the wait for the next message.
    waiting: Option<Instant>,
    /// The time of the next check.
    due: Instant,
    check: WhenWoken<Pin<Box<Sleep>>>,
}

impl SilenceTimer {
    pub(crate) fn start(link: Arc<NodeLink>) -> Self {
        let due = Instant::now() + HEARTBEAT_INTERVAL;
        Self { link, waiting: None, due, check: WhenWoken::new(Box::pin(sleep_until(due))) }
    }

    /// Records that a message has arrived.
    pub(crate) fn restart(&mut self) {
        self.link.breaker.record_message();
        let pause = self.waiting.take().map_or(Duration::ZERO, |since| since.elapsed());

        // While a client does not read, nobody asks for messages: that is no delay of the node.
        let is_polled = || self.due + HEARTBEAT_INTERVAL > Instant::now();
        if pause > HEARTBEAT_INTERVAL && is_polled() {
            self.link.breaker.record_delay(pause);
        }
    }

    /// Waits until the node counts as silent.
    pub(crate) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut waiting = *self.waiting.get_or_insert_with(Instant::now);
        loop {
            ready!(self.check.poll_unpin(cx));
            let now = Instant::now();

            // A timer that fires late shows that this process was paused, not the node.
            if now.saturating_duration_since(self.due) > HEARTBEAT_INTERVAL {
                waiting = now;
                self.waiting = Some(now);
            }

            let silent_at = waiting + self.link.breaker.silence_limit();
            if now >= silent_at {
                return Poll::Ready(());
            }

            self.due = silent_at.max(now + HEARTBEAT_INTERVAL);
            self.check = WhenWoken::new(Box::pin(sleep_until(self.due)));
        }
    }

    /// Records that the stream was lost, so that other requests avoid the node.
    pub(crate) fn record_loss(&self) {
        self.link.breaker.record_loss(self.waiting.map_or(Duration::ZERO, |since| since.elapsed()));
    }
}
