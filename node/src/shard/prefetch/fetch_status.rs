//! The progress of a fetch as text, with its rate and its remaining time.

use std::collections::VecDeque;
use std::time::Duration;

use helixflow_actors::ShardError;
use helixflow_model::{Bytes, in_words};
use tokio::sync::watch;
use tokio::time::{Instant, interval};

use crate::weights::{FetchError, FetchProgress, FetchStage};

const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// The rate is the mean over this many updates.
const RATE_SAMPLES: usize = 120;

/// Runs a fetch, and shows its progress meanwhile.
pub(crate) async fn with_progress<T>(
    work: impl Future<Output = Result<T, FetchError>>,
    latest: watch::Receiver<FetchProgress>,
    show: impl Fn(String),
) -> Result<T, ShardError> {
    let follow = async {
        let mut status = FetchStatus::default();
        let mut ticks = interval(UPDATE_INTERVAL);
        let start = Instant::now();
        loop {
            ticks.tick().await;
            let progress = *latest.borrow();
            status.describe(progress, start.elapsed()).into_iter().for_each(&show);
        }
    };
    tokio::select! {
        outcome = work => outcome.map_err(Into::into),
        never = follow => never,
    }
}

/// Recent samples of the progress.
#[derive(Default)]
struct FetchStatus(VecDeque<(Duration, FetchProgress)>);

impl FetchStatus {
    fn describe(&mut self, progress: FetchProgress, now: Duration) -> Option<String> {
        let FetchProgress { stage, done, total } = progress;
        let activity = match stage {
            FetchStage::Starting | FetchStage::Ready => return None,
            FetchStage::Pausing(pause) => {
                return Some(format!(
                    "waiting for {} s, because of the server's rate limit",
                    pause.as_secs()
                ));
            }
            FetchStage::AwaitingSpace => {
                return Some("waiting for disk space until other models have started".to_owned());
            }
            FetchStage::Waiting => "waiting for another process that downloads the weights",
            FetchStage::AwaitingPeers => "waiting for other nodes that download the weights",
            FetchStage::Checking => "checking the weights",
            FetchStage::Downloading => "downloading the weights",
            FetchStage::Unpacking => "unpacking the weights",
            FetchStage::Copying | FetchStage::Uploading => "copying the weights",
        };

        // Files on the disk are checked much faster than the rest arrives.
        let is_check = |stage| stage == FetchStage::Checking;
        self.0.retain(|(_, earlier)| {
            earlier.total == total && earlier.done <= done && is_check(earlier.stage) == is_check(stage)
        });
        self.0.push_front((now, progress));
        self.0.truncate(RATE_SAMPLES);

        let (since, first) = self.0.back()?;
        let rate = (done.0 - first.done.0)
            .saturating_mul(1000)
            .checked_div(now.saturating_sub(*since).as_millis() as u64)
            .unwrap_or(0);

        let left = match total.0.saturating_sub(done.0).checked_div(rate) {
            None => return Some(format!("{activity}: {done} of {total}")),
            Some(seconds) => in_words(Duration::from_secs(seconds)),
        };
        Some(format!("{activity}: {done} of {total}, {}/s, {left} left", Bytes(rate)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_leaves_out_the_files_that_were_on_the_disk() {
        let mut status = FetchStatus::default();
        let samples = [
            (FetchStage::Checking, 0, 0),
            (FetchStage::Downloading, 90, 1),
            (FetchStage::Downloading, 100, 11),
        ];

        let [_, first, last] = samples.map(|(stage, done, second): (_, u64, _)| {
            status
                .describe(
                    FetchProgress { stage, done: Bytes(done << 30), total: Bytes(700 << 30) },
                    Duration::from_secs(second),
                )
                .unwrap()
        });
        assert_eq!(first, "downloading the weights: 90.0 GiB of 700.0 GiB");
        assert_eq!(last, "downloading the weights: 100.0 GiB of 700.0 GiB, 1.0 GiB/s, 10 min left");
    }
}
