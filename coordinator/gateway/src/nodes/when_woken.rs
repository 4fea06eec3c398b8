//! Polls a future only after its own waker has fired.
//!
//! The libraries poll a stream four times per token. Polling its timers as often would cost atomic operations on memory
//! that has left the CPU caches since the last token.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;

/// A future that is polled again only after it has asked for that, or has moved to another task.
pub(crate) struct WhenWoken<F> {
    future: F,
    /// The waker of its last poll, while it is pending.
    waker: Option<Arc<FlagWaker>>,
}

/// Wakes a task and remembers that it did.
struct FlagWaker {
    task: Waker,
    is_woken: AtomicBool,
}

impl Wake for FlagWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Release);
        self.task.wake_by_ref();
    }
}

impl<F> WhenWoken<F> {
    pub(crate) const fn new(future: F) -> Self {
        Self { future, waker: None }
    }
}

impl<F: Future + Unpin> Future for WhenWoken<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        // `will_wake` would also compare the wakers' tables of functions, of which the compiler may make copies.
        let waits = |last: &FlagWaker| last.task.data() == cx.waker().data() && !last.is_woken.load(Acquire);
        if self.waker.as_deref().is_some_and(waits) {
            return Poll::Pending;
        }

        let waker = Arc::new(FlagWaker { task: cx.waker().clone(), is_woken: AtomicBool::new(false) });
        let polled = self.future.poll_unpin(&mut Context::from_waker(&Arc::clone(&waker).into()));
        self.waker = polled.is_pending().then_some(waker);
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_timer_is_polled_once_to_start_and_once_when_it_fires() {
        // In a task, as in the gateway.
        let polls = tokio::spawn(async {
            let mut polls = 0;
            let mut timer = Box::pin(sleep(SECOND));
            let mut counted = WhenWoken::new(poll_fn(|cx| {
                polls += 1;
                timer.poll_unpin(cx)
            }));

            let often = poll_fn(|cx| {
                let is_ready = (0..10).any(|_| counted.poll_unpin(cx).is_ready());
                if is_ready { Poll::Ready(()) } else { Poll::Pending }
            });
            timeout(2 * SECOND, often).await.expect("the timer fires");
            polls
        });
        assert_eq!(polls.await.expect("no panic"), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_timer_wakes_the_task_that_has_polled_it_last() {
        let began = Instant::now();
        let mut timer = WhenWoken::new(Box::pin(sleep(SECOND)));
        assert!(timer.poll_unpin(&mut Context::from_waker(Waker::noop())).is_pending());
        timeout(3 * SECOND, timer).await.expect("the timer fires");
        assert!(began.elapsed() < 2 * SECOND);
    }
}
