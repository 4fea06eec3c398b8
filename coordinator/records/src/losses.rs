//! The periods in which a log has lost entries. Each is an empty file named `FROM-UNTIL.lost`, which needs no disk space.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use crate::segments::Segments;

const ENDING: &str = ".lost";

/// A period in milliseconds since 1970.
pub(crate) type Period = RangeInclusive<i64>;

impl Segments {
    pub(crate) fn losses(&self) -> Vec<(Period, PathBuf)> {
        let period = |path: PathBuf| {
            let (from, until) = path.file_name()?.to_str()?.strip_suffix(ENDING)?.split_once('-')?;
            Some((from.parse().ok()?..=until.parse().ok()?, path))
        };
        self.env.disk.list(&self.folder).unwrap_or_default().into_iter().filter_map(period).collect()
    }

    /// Records a loss, in place of the earlier ones that it contains.
    pub(crate) fn record_loss(&self, period: &Period) -> io::Result<()> {
        let path = self.folder.join(format!("{}-{}{ENDING}", period.start(), period.end()));
        self.env.disk.open(&path)?;

        let is_contained = |recorded: &Period| {
            recorded != period && period.contains(recorded.start()) && period.contains(recorded.end())
        };
        self.forget_losses(is_contained)?;
        self.env.disk.sync_directory(&self.folder)
    }

    pub(crate) fn forget_losses(&self, is_obsolete: impl Fn(&Period) -> bool) -> io::Result<()> {
        let mut obsolete = self.losses().into_iter().filter(|(period, _)| is_obsolete(period));
        obsolete.try_for_each(|(_, path)| self.env.disk.remove_file(&path))
    }

    /// Describes the losses within a period.
    pub(crate) fn describe_losses(&self, since: i64, until: Option<i64>) -> Vec<String> {
        let time =
            |unix_ms: &i64| format!("{:.0}", jiff::Timestamp::from_millisecond(*unix_ms).unwrap_or_default());
        let losses = self.losses().into_iter().map(|(period, _)| period);
        let within = losses
            .filter(|period| *period.end() >= since && until.is_none_or(|until| *period.start() < until));

        let describe = |period: Period| match period.start() {
            0 => format!(
                "records before {} were removed early: use a later --since, and raise records.max_mib",
                time(period.end())
            ),
            from => format!(
                "records from {} to {} were dropped while the disk was full",
                time(from),
                time(period.end())
            ),
        };
        within.map(describe).collect()
    }
}
