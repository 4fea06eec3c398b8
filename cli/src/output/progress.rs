//! Progress reporting: a progress bar on a terminal, otherwise one line per 10 %.

use std::borrow::Cow;
use std::time::Duration;

use helixflow_node::weights::{FetchProgress, FetchStage};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::sync::watch;

use crate::output::terminal::message;

/// Redraw interval of the bar.
const TICK: Duration = Duration::from_millis(120);
/// The line of a download.
const DOWNLOAD: &str = "{prefix} {msg:12} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec}";
/// Number of printed lines per stage without a terminal.
const LINES: u64 = 10;

/// A bar on a terminal, and nothing elsewhere. The template is one of indicatif.
pub(crate) fn bar(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0).with_style(style)
}

/// Shows progress on standard error until it is dropped.
pub(crate) struct Progress {
    bar: ProgressBar,
    title: String,
    /// The last printed line, without a terminal.
    printed: String,
}

impl Progress {
    /// Progress of work with this title, on a terminal in the form of [`bar`].
    pub(crate) fn new(title: &str, template: &str) -> Self {
        let bar = bar(template).with_prefix(title.to_owned());
        bar.enable_steady_tick(TICK);
        Self { bar, title: title.to_owned(), printed: String::new() }
    }

    /// Shows that this much of the total is done.
    pub(crate) fn show(&mut self, activity: &str, done: u64, total: u64) {
        if self.bar.is_hidden() {
            if let Some(line) = self.line(activity, done, total) {
                message(line);
            }
            return;
        }

        self.bar.set_message(activity.to_owned());
        self.bar.set_length(total);
        self.bar.set_position(done.min(total));
    }

    /// The line to print when another tenth is done, or the next stage has started.
    fn line(&mut self, activity: &str, done: u64, total: u64) -> Option<String> {
        let tenths = done.saturating_mul(LINES).checked_div(total).unwrap_or(0).min(LINES);
        let line = format!("{}: {activity} {} %", self.title, tenths * 100 / LINES);
        (line != self.printed).then(|| line.clone_into(&mut self.printed)).map(|()| line)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Shows the progress of fetching a file with this name until the work is done.
pub(crate) async fn follow_fetch<T>(
    name: &str,
    mut latest: watch::Receiver<FetchProgress>,
    work: impl Future<Output = T>,
) -> T {
    let mut progress = Progress::new(name, DOWNLOAD);
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            result = &mut work => return result,
            Ok(()) = latest.changed() => {
                let FetchProgress { stage, done, total } = *latest.borrow_and_update();
                let is_brief = matches!(stage, FetchStage::Starting | FetchStage::Checking | FetchStage::Ready);
                if !is_brief || !progress.bar.is_hidden() {
                    progress.show(&stage_name(stage), done.0, total.0);
                }
            }
        }
    }
}

fn stage_name(stage: FetchStage) -> Cow<'static, str> {
    let name = match stage {
        FetchStage::Pausing(pause) => return format!("waiting {} s", pause.as_secs()).into(),
        FetchStage::Starting => "starting",
        FetchStage::Waiting | FetchStage::AwaitingSpace | FetchStage::AwaitingPeers => "waiting",
        FetchStage::Checking => "checking",
        FetchStage::Downloading => "downloading",
        FetchStage::Unpacking => "unpacking",
        FetchStage::Copying => "copying",
        FetchStage::Uploading => "uploading",
        FetchStage::Ready => "ready",
    };
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_terminal_each_tenth_of_a_stage_is_one_line() {
        let mut progress = Progress::new("work", "{pos}");
        for stage in ["first", "second"] {
            let lines: Vec<_> = (0..=25).filter_map(|done| progress.line(stage, done, 25)).collect();
            assert_eq!((lines.len(), &lines[1]), (11, &format!("work: {stage} 10 %")));
        }
        assert_eq!(progress.line("nothing to do", 0, 0).as_deref(), Some("work: nothing to do 0 %"));
    }
}
