//! openraft's async runtime: tokio, with random numbers from the environment.
//!
//! A simulation of a whole cluster runs this runtime too, and its seed must decide the election timeouts.

use std::cell::RefCell;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::{OsRandom, Randomness};
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;

thread_local! {
    /// The random numbers of openraft's thread. openraft's runtime is a type without a value, which cannot hold them.
    static RANDOM: RefCell<Option<Arc<dyn Randomness>>> = const { RefCell::new(None) };
}

/// [`TokioRuntime`] with random numbers from the environment.
#[derive(Debug)]
pub(crate) struct SeededRuntime(TokioRuntime);

impl SeededRuntime {
    /// Sets the source of openraft's random numbers, on this thread only.
    pub(crate) fn use_randomness(random: Arc<dyn Randomness>) {
        RANDOM.set(Some(random));
    }
}

impl AsyncRuntime for SeededRuntime {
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
        TokioRuntime::sleep_until(deadline)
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
        let seed = RANDOM.with_borrow(|random| random.as_ref().map(|random| random.next_u64()));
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
    fn the_seed_of_the_environment_decides_the_random_numbers() {
        let generator = |seed| {
            SeededRuntime::use_randomness(Arc::new(SeededRandom::new(seed)));
            SeededRuntime::thread_rng()
        };

        assert_eq!(generator(1), generator(1));
        assert_ne!(generator(1), generator(2));
    }
}
