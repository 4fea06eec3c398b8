//! Counts the requests that a gateway serves, so that its coordinator can wait for them when it stops.
//!
//! For example, the only coordinator gets SIGTERM while an answer has four minutes to go. No other coordinator could take new requests,
//! so it goes on accepting them for those four minutes. Then it closes its ports, and the requests that it has accepted meanwhile get
//! the remaining six minutes of the drain timeout.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::nodes::upstream::MAX_STREAMS;

/// All requests that a coordinator serves, with the reserve for tenants that have few.
const MAX_PLACES: usize = MAX_STREAMS * 3 / 2;
/// The time that a stream gets to send its error after the drain timeout.
const LAST_MESSAGE_TIME: Duration = Duration::from_secs(1);

/// The requests that a gateway serves. Clones share them.
#[derive(Clone)]
pub struct ActiveRequests {
    places: Arc<Semaphore>,
    /// The requests that began before the drain. It is closed when the drain begins.
    earlier: TaskTracker,
    drain_timeout: Duration,
    drain_deadline: Arc<OnceLock<Instant>>,
}

/// Counts a request as active until this is dropped.
pub(crate) struct RequestPlace {
    _permit: OwnedSemaphorePermit,
    _earlier: Option<TaskTrackerToken>,
}

impl ActiveRequests {
    pub(crate) fn new(drain_timeout: Duration) -> Self {
        Self {
            places: Arc::new(Semaphore::new(MAX_PLACES)),
            earlier: TaskTracker::new(),
            drain_timeout,
            drain_deadline: Arc::default(),
        }
    }

    /// Takes a place for a request, unless all are taken.
    pub(crate) fn take_place(&self, is_batch_line: bool) -> Option<RequestPlace> {
        let permit = Arc::clone(&self.places).try_acquire_owned().ok()?;

        // A line of a batch runs again after a restart, so it does not delay one.
        let is_awaited = !is_batch_line && !self.earlier.is_closed();
        let earlier = is_awaited.then(|| self.earlier.token());

        Some(RequestPlace { _permit: permit, _earlier: earlier })
    }

    /// Returns the time for which requests may finish once the drain has begun.
    pub const fn drain_timeout(&self) -> Duration {
        self.drain_timeout
    }

    /// Begins the drain unless it has begun, and returns when it ends.
    pub(crate) fn begin_drain(&self) -> Instant {
        *self.drain_deadline.get_or_init(|| {
            self.earlier.close();
            Instant::now() + self.drain_timeout
        })
    }

    /// Begins the drain, and waits for the requests that run at this moment, or for the drain timeout. New requests are still admitted.
    pub async fn wait_for_current(&self) {
        let deadline = self.begin_drain();

        // After a timeout, the stop that follows ends the remaining requests with an error.
        let _ = timeout_at(deadline, self.earlier.wait()).await;
    }

    /// Waits until the last request has ended, which is soon after the drain timeout even if its client does not read.
    pub async fn wait_until_ended(&self) {
        let deadline = self.begin_drain() + LAST_MESSAGE_TIME;
        let all_places = self.places.acquire_many(MAX_PLACES as u32);

        if timeout_at(deadline, all_places).await.is_err() {
            tracing::warn!("requests that were still running are aborted");
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

    #[tokio::test(start_paused = true)]
    async fn later_requests_do_not_prolong_the_wait_for_the_current_ones() {
        let requests = ActiveRequests::new(DRAIN_TIMEOUT);
        let current = requests.take_place(false).expect("a place");
        let mut waiting = Box::pin(requests.wait_for_current());
        assert!(waiting.as_mut().now_or_never().is_none(), "the current request still runs");

        let _later = requests.take_place(false).expect("a place");
        drop(current);

        assert!(waiting.now_or_never().is_some(), "only a later request runs");
        assert!(requests.wait_until_ended().now_or_never().is_none(), "the later request may finish");
    }

    #[tokio::test(start_paused = true)]
    async fn a_line_of_a_batch_is_not_waited_for() {
        let requests = ActiveRequests::new(DRAIN_TIMEOUT);
        let _line = requests.take_place(true).expect("a place");

        assert!(requests.wait_for_current().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn both_waits_share_one_drain_timeout() {
        let requests = ActiveRequests::new(DRAIN_TIMEOUT);
        let _endless = requests.take_place(false).expect("a place");
        let signal = Instant::now();

        requests.wait_for_current().await;
        requests.wait_until_ended().await;

        assert_eq!(signal.elapsed(), DRAIN_TIMEOUT + LAST_MESSAGE_TIME);
    }
}
