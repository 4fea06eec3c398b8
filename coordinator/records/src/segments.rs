//! The segment files of one log. Each is named after its creation time, is append-only, and has one writing process.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_env::Env;
use helixflow_proto::v1::RecordEntry;

use crate::Entries;
use crate::frame::{self, Decoded};

/// How long a segment is appended to. Entries are removed with their segment, so they outlive the retention by this much at most.
pub(crate) const SEGMENT_LIFE: Duration = Duration::from_hours(1);
/// Not `.log`, or a tool that rotates logs would take it for one.
const ENDING: &str = ".records";
/// The size at which a segment ends: a reader holds one in memory.
const MAX_SEGMENT_BYTES: u64 = 4 << 20;
/// A small log has this many segments, so that the removal of one leaves most entries.
const MIN_SEGMENTS: u64 = 8;

/// The folder of a log.
#[derive(Clone)]
pub(crate) struct Segments {
    pub(crate) env: Env,
    pub(crate) folder: PathBuf,
    pub(crate) max_bytes: u64,
}

impl Segments {
    /// Returns the size at which a segment ends.
    pub(crate) fn segment_bytes(&self) -> u64 {
        MAX_SEGMENT_BYTES.min(self.max_bytes / MIN_SEGMENTS)
    }

    /// Returns the segments with their times, the oldest first.
    pub(crate) fn list(&self) -> io::Result<Vec<(i64, PathBuf)>> {
        if !self.env.disk.exists(&self.folder) {
            return Ok(Vec::new());
        }
        let dated =
            |path: PathBuf| Some((path.file_name()?.to_str()?.strip_suffix(ENDING)?.parse().ok()?, path));
        Ok(self.env.disk.list(&self.folder)?.into_iter().filter_map(dated).collect())
    }

    /// Returns the path of a new segment, which follows all others also if the clock was set back.
    pub(crate) fn next_path(&self) -> io::Result<PathBuf> {
        let after_last = self.list()?.last().map_or(0, |(began, _)| began.saturating_add(1));
        Ok(self.folder.join(format!("{:016}{ENDING}", self.env.wall_clock.now_unix_ms().max(after_last))))
    }

    /// Returns the size of a segment.
    pub(crate) fn size(&self, path: &Path) -> io::Result<u64> {
        self.env.disk.open(path)?.size()
    }

    /// Whether the next segments will displace the oldest.
    pub(crate) fn is_full(&self) -> io::Result<bool> {
        let sizes: io::Result<u64> = self.list()?.iter().map(|(_, path)| self.size(path)).sum();
        Ok(sizes? + 2 * self.segment_bytes() > self.max_bytes)
    }

    /// Removes the segments that are too old or too many, but for the open one.
    pub(crate) fn expire(&self, retention: Duration, is_open: impl Fn(&Path) -> bool) -> io::Result<()> {
        let oldest = self.env.wall_clock.now_unix_ms() - (retention + SEGMENT_LIFE).as_millis() as i64;
        let mut total = 0;
        let mut next_began = self.env.wall_clock.now_unix_ms();
        let mut lost_until = None;
        self.forget_losses(|period| *period.end() < oldest)?;

        for (began, path) in self.list()?.into_iter().rev() {
            let bytes = self.size(&path)?;
            total += bytes;

            let ended = std::mem::replace(&mut next_began, began);
            if is_open(&path) || (began >= oldest && total <= self.max_bytes) {
                continue;
            }

            self.env.disk.remove_file(&path)?;
            if began >= oldest {
                metrics::counter!("helixflow_records_dropped_bytes_total").increment(bytes);
                tracing::warn!(path = %path.display(), "records are removed before they expire: raise records.max_mib");
                lost_until = lost_until.max(Some(ended));
            }
        }

        lost_until.map_or(Ok(()), |until| self.record_loss(&(0..=until)))
    }

    /// Reads the segments that may have entries of this time or later.
    pub(crate) fn read(&self, since_unix_ms: i64) -> Entries {
        let all = match self.list() {
            Ok(all) => all,
            Err(error) => return stream::iter([Err(unreadable(&self.folder, &error))]).boxed(),
        };

        let first = all.partition_point(|(began, _)| *began < since_unix_ms).saturating_sub(1);
        let env = self.env.clone();
        let read = move |(_, path): (i64, PathBuf)| {
            let entries = read_segment(&env, &path);
            async {
                // A reader may ask for none of them, and then nothing else would run on its thread.
                tokio::task::yield_now().await;
                stream::iter(entries)
            }
        };
        stream::iter(all).skip(first).then(read).flatten().boxed()
    }
}

fn read_segment(env: &Env, path: &Path) -> Vec<Result<RecordEntry, String>> {
    match env.disk.read(path).map(|bytes| frame::decode(&bytes)) {
        Ok(Decoded { entries, damaged, .. }) => {
            let damage =
                (damaged > 0).then(|| Err(format!("{damaged} bytes of {} are damaged", path.display())));
            damage.into_iter().chain(entries.into_iter().map(Ok)).collect()
        }
        Err(error) => vec![Err(unreadable(path, &error))],
    }
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => {
            format!("{} has expired or moved to the database meanwhile: try again", path.display())
        }
        _ => format!("{} cannot be read: {error}", path.display()),
    }
}
