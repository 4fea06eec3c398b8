//! A fork-join thread pool: its threads run one program in parallel and synchronize at a barrier between phases.
//!
//! The caller of [`Team::step`] is thread 0. A panic in any thread stops the team without blocking the others.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use super::barrier::{Barrier, TeamFailed};
use crate::lower_priority;

/// A program that all threads of a team run.
pub(super) trait Program: Send + Sync + 'static {
    /// The state that each thread keeps between steps.
    type Local: Default + Send;

    /// Runs one step on the thread `member.thread`.
    fn run(&self, member: TeamMember<'_>, local: &mut Self::Local) -> Result<(), TeamFailed>;
}

/// One thread of a team, during a step.
#[derive(Clone, Copy)]
pub(super) struct TeamMember<'a> {
    pub(super) thread: usize,
    pub(super) threads: usize,
    barrier: &'a Barrier,
}

impl TeamMember<'_> {
    /// Waits until all threads have reached this point.
    pub(super) fn synchronize(&self) -> Result<(), TeamFailed> {
        if self.threads == 1 { Ok(()) } else { self.barrier.wait() }
    }

    /// Returns this thread's contiguous share of `count` items.
    pub(super) fn share(&self, count: usize) -> std::ops::Range<usize> {
        share(count, self.thread, self.threads)
    }
}

/// Returns the contiguous share of `count` items for thread `thread` of `threads`.
pub(super) fn share(count: usize, thread: usize, threads: usize) -> std::ops::Range<usize> {
    count * thread / threads..count * (thread + 1) / threads
}

struct Shared<P> {
    program: P,
    threads: usize,
    barrier: Barrier,
}

impl<P: Program> Shared<P> {
    /// Runs one step on one thread. If it fails or panics, the barrier fails too, so that no thread waits for it.
    fn run(&self, thread: usize, local: &mut P::Local) -> Result<(), TeamFailed> {
        let member = TeamMember { thread, threads: self.threads, barrier: &self.barrier };
        // The team has failed after a panic, so its inconsistent state is never read.
        let outcome = catch_unwind(AssertUnwindSafe(|| self.program.run(member, local)));
        let outcome = outcome.unwrap_or(Err(TeamFailed));
        if outcome.is_err() {
            self.barrier.fail();
        }

        outcome
    }

    fn work(&self, thread: usize) {
        lower_priority();
        let mut local = P::Local::default();
        while self.barrier.wait().is_ok() {
            if self.run(thread, &mut local).is_err() || self.barrier.wait().is_err() {
                return;
            }
        }
    }
}

/// A program and its threads.
pub(super) struct Team<P: Program> {
    shared: Arc<Shared<P>>,
    local: P::Local,
    workers: Vec<JoinHandle<()>>,
}

impl<P: Program> Team<P> {
    /// Starts `threads - 1` threads; the caller is the first.
    pub(super) fn start(program: P, threads: usize) -> std::io::Result<Self> {
        let shared = Arc::new(Shared { program, threads, barrier: Barrier::new(threads) });
        let mut team = Self { shared, local: P::Local::default(), workers: Vec::new() };
        for thread in 1..threads {
            let shared = Arc::clone(&team.shared);
            let name = format!("engine-{thread}");
            // After an error the team is dropped, which stops the threads started so far.
            team.workers.push(Builder::new().name(name).spawn(move || shared.work(thread))?);
        }

        Ok(team)
    }

    pub(super) fn program(&self) -> &P {
        &self.shared.program
    }

    /// Runs one step on all threads.
    pub(super) fn step(&mut self) -> Result<(), TeamFailed> {
        let shared = &self.shared;
        if shared.threads == 1 {
            return shared.run(0, &mut self.local);
        }

        shared.barrier.wait()?;
        shared.run(0, &mut self.local)?;
        shared.barrier.wait()
    }
}

impl<P: Program> Drop for Team<P> {
    fn drop(&mut self) {
        self.shared.barrier.fail();
        for worker in self.workers.drain(..) {
            // Workers catch their own panics, so the result is always `Ok`.
            drop(worker.join());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Each thread adds one, waits for the others and checks the sum. Thread `fails` panics in step 2.
    struct Counter {
        sum: AtomicUsize,
        steps: AtomicUsize,
        fails: Option<usize>,
    }

    impl Program for Counter {
        type Local = usize;

        fn run(&self, member: TeamMember<'_>, local: &mut usize) -> Result<(), TeamFailed> {
            *local += 1;
            if *local == 2 && self.fails == Some(member.thread) {
                panic!("a thread fails");
            }

            self.sum.fetch_add(1, Ordering::SeqCst);
            member.synchronize()?;
            assert_eq!(self.sum.load(Ordering::SeqCst), *local * member.threads);

            member.synchronize()?;
            self.steps.fetch_add(1, Ordering::SeqCst);
            Ok(())
        }
    }

    fn team(threads: usize, fails: Option<usize>) -> Team<Counter> {
        let count = Counter { sum: AtomicUsize::new(0), steps: AtomicUsize::new(0), fails };
        Team::start(count, threads).unwrap()
    }

    #[test]
    fn every_thread_runs_every_step() {
        for threads in [1, 2, 3, 5] {
            let mut team = team(threads, None);
            for _ in 0..100 {
                team.step().unwrap();
            }
            assert_eq!(team.program().steps.load(Ordering::SeqCst), 100 * threads);
        }
    }

    #[test]
    fn a_panic_in_any_thread_stops_the_team_without_blocking_the_others() {
        for threads in [1, 2, 3] {
            for fails in 0..threads {
                let mut team = team(threads, Some(fails));
                assert_eq!(team.step(), Ok(()));
                assert_eq!(team.step(), Err(TeamFailed));
                if threads > 1 {
                    assert_eq!(team.step(), Err(TeamFailed));
                }
            }
        }
    }

    #[test]
    fn the_shares_cover_each_item_once() {
        for (count, threads) in [(0, 3), (1, 2), (7, 3), (60, 2)] {
            let all: Vec<usize> = (0..threads).flat_map(|thread| share(count, thread, threads)).collect();
            assert_eq!(all, (0..count).collect::<Vec<_>>());
        }
    }
}
