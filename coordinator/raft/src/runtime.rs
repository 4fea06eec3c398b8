//! openraft's async runtime: tokio, with a tick that is slowed down to about one per heartbeat.
//!
//! openraft's own tick comes about five times per heartbeat and wakes a thread each time, which would be most of the
//! cost of an idle coordinator. Only the tick sleeps until an instant further away than [`SHORT_SLEEP`], so a delay is
//! added there. The delay is random, so that followers that lost their leader do not start elections at the same time.
//! Heartbeats and elections come later by up to one delay.

use std::cell::RefCell;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::{OsRandom, Randomness};
use openraft::{AsyncRuntime, Instant, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;

/// A delay is at least one heartbeat, or every second tick would find none due, and at most this share longer.
const JITTER: f64 = 0.25;
/// openraft collects completed disk writes for a microsecond: such short sleeps are not delayed.
const SHORT_SLEEP: Duration = Duration::from_micros(100);

thread_local! {
    /// The tick delay of openraft's thread. openraft's runtime is a type without a value, which cannot hold settings.
    static TICK_DELAY: RefCell<Option<TickDelay>> = const { RefCell::new(None) };
}

struct TickDelay {
    heartbeat: Duration,
    random: Arc<dyn Randomness>,
}

impl TickDelay {
    fn draw(delay: &Option<Self>) -> Duration {
        let Some(Self { heartbeat, random }) = delay else { return Duration::ZERO };
        let share = random.next_u64() as f64 / u64::MAX as f64;
        heartbeat.mul_f64(1.0 + JITTER * share)
    }
}

/// [`TokioRuntime`] with a slower tick.
#[derive(Debug)]
pub(crate) struct SlowTickRuntime(TokioRuntime);

impl SlowTickRuntime {
    /// Slows down openraft's tick on this thread only.
    pub(crate) fn delay_ticks(heartbeat: Duration, random: Arc<dyn Randomness>) {
        TICK_DELAY.set(Some(TickDelay { heartbeat, random }));
    }
}

impl AsyncRuntime for SlowTickRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let is_short = deadline < Self::Instant::now() + SHORT_SLEEP;
        let delay = if is_short { Duration::ZERO } else { TICK_DELAY.with_borrow(TickDelay::draw) };
        TokioRuntime::sleep_until(deadline + delay)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(limit: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(limit, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        at: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(at, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        // From the environment, so that a seed decides the election timeouts of a simulation.
        let seed = TICK_DELAY.with_borrow(|delay| delay.as_ref().map(|delay| delay.random.next_u64()));
        SmallRng::seed_from_u64(seed.unwrap_or_else(|| OsRandom.next_u64()))
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::SeededRandom;

    use super::*;

    #[test]
    fn a_tick_is_delayed_by_one_heartbeat_to_a_quarter_more() {
        let heartbeat = Duration::from_millis(100);
        SlowTickRuntime::delay_ticks(heartbeat, Arc::new(SeededRandom::new(1)));

        let delays: Vec<Duration> = (0..100).map(|_| TICK_DELAY.with_borrow(TickDelay::draw)).collect();
        assert!(
            delays.iter().all(|delay| (heartbeat..=heartbeat.mul_f64(1.25)).contains(delay)),
            "{delays:?}"
        );
        assert!(delays.iter().any(|delay| *delay < heartbeat.mul_f64(1.05)), "{delays:?}");
        assert!(delays.iter().any(|delay| *delay > heartbeat.mul_f64(1.2)), "{delays:?}");

        let on_another_thread =
            std::thread::scope(|scope| scope.spawn(|| TICK_DELAY.with_borrow(TickDelay::draw)).join());
        assert_eq!(on_another_thread.expect("no panic"), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn the_tick_is_delayed_and_short_sleeps_are_not() {
        let heartbeat = Duration::from_millis(100);
        SlowTickRuntime::delay_ticks(heartbeat, Arc::new(SeededRandom::new(1)));

        let sleep = async |duration| {
            let start = tokio::time::Instant::now();
            SlowTickRuntime::sleep_until(<SlowTickRuntime as AsyncRuntime>::Instant::now() + duration).await;
            start.elapsed()
        };
        assert!(sleep(Duration::from_micros(1)).await < Duration::from_millis(5));
        assert!(sleep(Duration::from_millis(20)).await >= heartbeat + Duration::from_millis(20));
    }
}
