//! Counts the retries of an interrupted download.

use std::time::Duration;

use crate::weights::error::FetchError;
use crate::weights::progress::{FetchStage, ProgressReporter};
use crate::weights::settings::FetchLimits;

/// An attempt that downloads this many bytes resets the retries. A server that sends a few bytes per connection still
/// exhausts them.
const MIN_PROGRESS_BYTES: u64 = 1 << 20;

/// The failed attempts of one download since it last made good progress.
pub(crate) struct Retries {
    failures: u32,
    /// The number of bytes received by then.
    received: u64,
}

impl Retries {
    /// Creates the retries of a download that starts with `received` bytes.
    pub(crate) const fn new(received: u64) -> Self {
        Self { failures: 0, received }
    }

    /// Waits until a failed attempt may be repeated, or returns its error.
    pub(crate) async fn pause_after(
        &mut self,
        error: FetchError,
        limits: &FetchLimits,
        received: u64,
        reporter: &ProgressReporter,
    ) -> Result<(), FetchError> {
        let asked = error.requested_pause();
        let may_retry = error.is_temporary() && asked <= limits.max_requested_pause;
        let pause = may_retry.then(|| self.next(limits, received)).flatten();
        let Some(pause) = pause.map(|pause| pause.max(asked)) else { return Err(error) };

        if !asked.is_zero() {
            reporter.part().report(FetchStage::Pausing(asked), 0);
        }

        tracing::info!(%error, ?pause, "download was interrupted and will be resumed");
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Returns the pause before the next attempt, after one that ended with `received` bytes; `None` after the last.
    pub(crate) fn next(&mut self, limits: &FetchLimits, received: u64) -> Option<Duration> {
        if received >= self.received.saturating_add(MIN_PROGRESS_BYTES) {
            *self = Self::new(received);
        }
        self.failures += 1;
        (self.failures <= limits.retries).then(|| limits.backoff.pause(self.failures))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses(retries: &mut Retries, limits: &FetchLimits, received: u64) -> Vec<u128> {
        std::iter::from_fn(|| retries.next(limits, received))
            .map(|pause| pause.as_millis())
            .take(100)
            .collect()
    }

    #[test]
    fn the_pause_doubles_up_to_its_limit() {
        let limits = FetchLimits { retries: 7, ..FetchLimits::default() };
        let expected = [500, 1000, 2000, 4000, 8000, 8000, 8000];
        assert_eq!(pauses(&mut Retries::new(0), &limits, 0), expected);
    }

    #[test]
    fn good_progress_resets_the_retries_and_a_few_bytes_do_not() {
        let mut retries = Retries::new(100);
        let limits = FetchLimits::default();
        assert_eq!(pauses(&mut retries, &limits, 100 + MIN_PROGRESS_BYTES - 1).len(), 4);
        assert_eq!(pauses(&mut retries, &limits, 100 + MIN_PROGRESS_BYTES).len(), 4);
        assert_eq!(pauses(&mut retries, &limits, 100 + MIN_PROGRESS_BYTES).len(), 0);
    }
}
