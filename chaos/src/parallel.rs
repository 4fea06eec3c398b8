//! Runs independent simulations on threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;

/// Runs all jobs on `threads` threads and returns the results in the order of the jobs. `on_done` is called for each
/// job.
///
/// The jobs are pure computations outside any simulated environment, so threads of the operating system are fine.
pub(crate) fn run_parallel<J: Sync, R: Send>(
    jobs: &[J],
    threads: usize,
    run: impl Fn(&J) -> R + Sync,
    on_done: &mut dyn FnMut(&J),
) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let (sender, results) = channel();
    std::thread::scope(|scope| {
        for _ in 0..threads.clamp(1, jobs.len().max(1)) {
            let sender = sender.clone();
            let next = &next;
            let run = &run;
            scope.spawn(move || {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(job) = jobs.get(index) else { break };
                    if sender.send((index, run(job))).is_err() {
                        break;
                    }
                }
            });
        }

        drop(sender);
        let mut done: Vec<(usize, R)> = Vec::with_capacity(jobs.len());
        for (index, result) in results {
            if let Some(job) = jobs.get(index) {
                on_done(job);
            }
            done.push((index, result));
        }

        done.sort_by_key(|(index, _)| *index);
        done.into_iter().map(|(_, result)| result).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_in_the_order_of_their_jobs_and_each_job_is_reported_once() {
        let jobs: Vec<u64> = (0..100).collect();
        let mut reported = Vec::new();
        let results = run_parallel(&jobs, 3, |job| job * job, &mut |job| reported.push(*job));
        assert_eq!(results, jobs.iter().map(|job| job * job).collect::<Vec<_>>());

        reported.sort_unstable();
        assert_eq!(reported, jobs);
        assert!(run_parallel(&Vec::<u64>::new(), 2, |job| *job, &mut |_| {}).is_empty());
    }
}
