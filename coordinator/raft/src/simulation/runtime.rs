//! openraft's runtime in a simulation: seeded random numbers, and a separate clock for each host.
//!
//! All hosts run on one thread, in an order that depends on the seed, so they share one sequence of random numbers. A
//! host is identified by its tokio runtime.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use helixflow_env::{Randomness, SeededRandom};
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::runtime::Handle;

use super::planted::PlantedStateMachine;
use crate::platform::Platform;

thread_local! {
    static SIMULATION: RefCell<Simulation> = RefCell::default();
}

#[derive(Default)]
struct Simulation {
    random: Option<SeededRandom>,
    /// By the id of the host's runtime.
    clocks: BTreeMap<String, Clock>,
}

/// A clock that runs faster or slower than the others.
#[derive(Clone, Copy)]
struct Clock {
    start: tokio::time::Instant,
    rate: f64,
}

/// Starts the random numbers of a simulation.
pub fn seed(seed: u64) {
    SIMULATION.set(Simulation { random: Some(SeededRandom::new(seed)), clocks: BTreeMap::new() });
}

/// Sets the rate of the calling host's clock: 1 is correct, 1.1 is 10 % too fast.
pub fn set_clock(rate: f64) {
    let clock = Clock { start: tokio::time::Instant::now(), rate };
    SIMULATION
        .with_borrow_mut(|simulation| simulation.clocks.insert(Handle::current().id().to_string(), clock));
}

fn clock() -> Clock {
    let id = Handle::current().id().to_string();
    SIMULATION
        .with_borrow(|simulation| simulation.clocks.get(&id).copied())
        .expect("a host that has set its clock")
}

/// tokio with seeded random numbers and a clock that may be wrong.
#[derive(Debug)]
pub(super) struct SimulatedRuntime;

impl Platform for SimulatedRuntime {
    type StateMachine = PlantedStateMachine;
}

/// An instant on the host's own clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostInstant(Duration);

impl HostInstant {
    /// Returns the correct time until this instant.
    fn remaining(self) -> Duration {
        let now = <Self as openraft::Instant>::now();
        self.0.saturating_sub(now.0).div_f64(clock().rate)
    }
}

impl openraft::Instant for HostInstant {
    fn now() -> Self {
        let Clock { start, rate } = clock();
        Self(start.elapsed().mul_f64(rate))
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for HostInstant {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

impl AddAssign<Duration> for HostInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for HostInstant {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

impl Sub for HostInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl SubAssign<Duration> for HostInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl AsyncRuntime for SimulatedRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = HostInstant;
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
        TokioRuntime::sleep(duration.div_f64(clock().rate))
    }

    fn sleep_until(deadline: HostInstant) -> Self::Sleep {
        TokioRuntime::sleep(deadline.remaining())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(limit: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(limit.div_f64(clock().rate), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        at: HostInstant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(at.remaining(), future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> SmallRng {
        let seed = SIMULATION.with_borrow(|simulation| simulation.random.as_ref().map(Randomness::next_u64));
        SmallRng::seed_from_u64(seed.expect("a simulation that was seeded"))
    }

    fn new(_: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        Handle::current().block_on(future)
    }
}
