//! Remembers whether the calls to a node go through another gateway, so that `status` can name the broken link.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Without requests, nothing shows that the link has been repaired. So a detour is forgotten after this time.
const MEMORY: Duration = Duration::from_mins(5);
/// Detours show a broken link once they have gone on for this long. A node that restarts causes a few too, since it refuses one
/// gateway, and accepts the next a moment later.
const BROKEN_AFTER: Duration = Duration::from_secs(8);

/// The calls to a node that have taken a detour since the last direct one.
#[derive(Debug, Default)]
pub(crate) struct Detours {
    /// Apart from the times, so that a direct call takes no lock.
    is_in_use: AtomicBool,
    series: Mutex<Option<DetourSeries>>,
}

#[derive(Clone, Copy, Debug)]
struct DetourSeries {
    first: Instant,
    last: Instant,
}

impl Detours {
    pub(crate) fn record_detour(&self) {
        let now = Instant::now();
        let first = self.present_series().map_or(now, |series| series.first);

        *self.series.lock() = Some(DetourSeries { first, last: now });
        self.is_in_use.store(true, Relaxed);
    }

    pub(crate) fn record_direct_call(&self) {
        if self.is_in_use.load(Relaxed) {
            self.is_in_use.store(false, Relaxed);
        }
    }

    pub(crate) fn are_needed(&self) -> bool {
        self.present_series().is_some_and(|series| series.last - series.first >= BROKEN_AFTER)
    }

    fn present_series(&self) -> Option<DetourSeries> {
        let series = (*self.series.lock())?;
        let has_ended = !self.is_in_use.load(Relaxed) || series.last.elapsed() >= MEMORY;

        if has_ended { None } else { Some(series) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_detours_during_a_restart_of_the_node_are_no_broken_link() {
        let detours = Detours::default();
        detours.record_detour();
        advance(Duration::from_secs(2)).await;
        detours.record_detour();

        advance(Duration::from_mins(2)).await;
        assert!(!detours.are_needed(), "in an idle cluster, no direct call follows");

        advance(MEMORY).await;
        detours.record_detour();
        assert!(!detours.are_needed(), "the next restart has nothing to do with the first");
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_detours_are_a_broken_link_until_a_direct_call() {
        let detours = Detours::default();
        detours.record_detour();
        advance(BROKEN_AFTER).await;
        detours.record_detour();
        assert!(detours.are_needed());

        detours.record_direct_call();
        detours.record_detour();
        assert!(!detours.are_needed());
    }
}
