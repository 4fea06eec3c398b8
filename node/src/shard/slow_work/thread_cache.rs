//! Threads that wait briefly for their next job. A new thread spends a millisecond on page faults for its stack and heap.

use std::io;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;

/// A thread ends after this time without a job, which frees the stack that a deep recursion has used.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;

/// The idle threads of one kind of work. The caller bounds the number of jobs.
#[derive(Default)]
pub(crate) struct ThreadCache {
    /// The channels have no buffer, so a thread that is just ending takes no job.
    idle: Mutex<Vec<SyncSender<Job>>>,
}

impl ThreadCache {
    /// Runs a job on an idle thread, or else on a new one.
    pub(crate) fn run(&'static self, new_thread: std::thread::Builder, mut job: Job) -> io::Result<()> {
        while let Some(thread) = self.idle.lock().pop() {
            match thread.try_send(job) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Full(refused) | TrySendError::Disconnected(refused)) => job = refused,
            }
        }
        new_thread.spawn(move || self.work(job)).map(drop)
    }

    fn work(&self, mut job: Job) {
        loop {
            job();
            let (sender, jobs) = sync_channel(0);
            self.idle.lock().push(sender);
            let Ok(next) = jobs.recv_timeout(IDLE_TIMEOUT) else { return };
            job = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;
    use std::sync::mpsc::channel;
    use std::thread;

    use super::*;

    #[test]
    fn every_job_runs_and_threads_are_used_again_also_after_a_panic() {
        static THREADS: LazyLock<ThreadCache> = LazyLock::new(ThreadCache::default);

        THREADS.run(thread::Builder::new(), Box::new(|| panic!("a planted fault"))).unwrap();

        let thread_of_job = || {
            let (sender, ran) = channel();
            THREADS
                .run(thread::Builder::new(), Box::new(move || sender.send(thread::current().id()).unwrap()))
                .unwrap();
            ran.recv().unwrap()
        };

        let mut seen = Vec::new();
        for id in std::iter::repeat_with(thread_of_job).take(10_000) {
            if seen.contains(&id) {
                return;
            }
            seen.push(id);
        }

        panic!("each job had a new thread");
    }
}
