//! The write-ahead log, in append-only segments: a batch is one write and one sync, into preallocated blocks.
//!
//! Each segment begins with a checkpoint of the vote and the purge and commit marks, so that older segments can be
//! removed once their entries are purged. The last segment is the active one; the next is allocated beside it.
//!
//! An embedded database would also write its own tree, and could not run on the simulated disk that loses power in
//! tests.

mod batch;
mod frame;
mod header;
mod segments;
mod spare;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_env::disk::DiskFile;
use helixflow_env::{Disk, Env, Randomness};
use helixflow_model::{ClusterId, CoordinatorId};
use tokio::runtime::Handle;

use self::header::{BLOCK, Header, InvalidHeader};
use self::segments::{Replay, Unreadable};
use self::spare::Spare;
use super::contents::{Contents, Marks};
use super::{LogStore, StoreError, Write};
use crate::codec::CodecError;
use crate::types::DiskId;

/// The size of a segment. There are always two at least; at full load one is full within seconds.
pub(crate) const SEGMENT_BYTES: usize = 8 << 20;

/// The folder of a log, and its owner.
pub(crate) struct LogLocation {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) random: Arc<dyn Randomness>,
    /// The folder of its segments, which is created if missing.
    pub(crate) folder: PathBuf,
    /// The coordinator and its cluster: the log of another owner is refused.
    pub(crate) owner: String,
    /// The size of a segment, [`SEGMENT_BYTES`] in production.
    pub(crate) segment_bytes: usize,
}

impl LogLocation {
    /// Returns the location of a coordinator's log in its data directory.
    pub(crate) fn in_data_dir(
        env: &Env,
        data_dir: &Path,
        id: CoordinatorId,
        cluster: &ClusterId,
        segment_bytes: usize,
    ) -> Self {
        Self {
            disk: Arc::clone(&env.disk),
            random: Arc::clone(&env.random),
            folder: data_dir.join("log"),
            owner: format!("{id} of cluster {cluster}"),
            segment_bytes,
        }
    }
}

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenLogError {
    /// It belongs to another coordinator.
    #[error(
        "the Raft log in {folder} belongs to {found}, this is {wanted}: correct id and cluster, or data_dir"
    )]
    Owner {
        /// Its folder.
        folder: PathBuf,
        /// Its owner.
        found: String,
        /// The coordinator that opened it.
        wanted: String,
    },
    /// It has an unknown format.
    #[error("the Raft log at {path} has format {found}, this build reads {known}: run the build that wrote it", known = header::FORMAT)]
    Format {
        /// The segment.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// Durable data is damaged.
    #[error(
        "the Raft log at {path} is damaged: remove this coordinator and add it again under another id, or restore data_dir from a backup"
    )]
    Damaged {
        /// The segment.
        path: PathBuf,
        /// What is wrong with it.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The disk failed.
    #[error(
        "the Raft log at {path} cannot be opened: check that data_dir exists, is writable and has free space"
    )]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The disk's error.
        source: io::Error,
    },
}

impl OpenLogError {
    fn io(path: &Path) -> impl Fn(io::Error) -> Self + '_ {
        |source| Self::Io { path: path.to_owned(), source }
    }

    fn unreadable(path: &Path, reason: Unreadable) -> Self {
        match reason {
            Unreadable::Header(InvalidHeader::Format(found)) => Self::Format { path: path.to_owned(), found },
            reason => Self::Damaged { path: path.to_owned(), source: Box::new(reason) },
        }
    }
}

/// A full segment.
struct Closed {
    path: PathBuf,
    highest: Option<u64>,
}

/// The segment that batches are appended to.
struct Active {
    path: PathBuf,
    file: Box<dyn DiskFile>,
    header: Header,
    /// The offset of the next frame.
    end: usize,
    highest: Option<u64>,
}

/// An open log.
pub(crate) struct SegmentedLog {
    location: LogLocation,
    /// What the log had when it was opened, until `load` takes it.
    loaded: Contents,
    marks: Marks,
    closed: VecDeque<Closed>,
    active: Active,
    spare: Spare,
    next_sequence: u64,
    /// Whether it was scrubbed. From then on no segment is reused, since it would bring its old entries along.
    is_scrubbed: bool,
}

impl SegmentedLog {
    /// Opens a log, or creates it with a new random disk id. Segments are allocated on a thread of `runtime`.
    pub(crate) async fn open(location: LogLocation, runtime: Handle) -> Result<Self, OpenLogError> {
        let listed = location
            .disk
            .create_dir_all(&location.folder)
            .and_then(|()| location.disk.list(&location.folder));
        let segments = consecutive_segments(listed.map_err(OpenLogError::io(&location.folder))?);

        let path = location.folder.join("spare");
        let spare = Spare::new(Arc::clone(&location.disk), path, location.segment_bytes, runtime);
        if segments.is_empty() {
            Self::create(location, spare).await
        } else {
            Self::read(location, spare, segments).await
        }
    }

    /// Returns the id of the disk.
    pub(crate) fn disk(&self) -> DiskId {
        self.active.header.disk
    }

    async fn create(location: LogLocation, mut spare: Spare) -> Result<Self, OpenLogError> {
        let draw = || u128::from(location.random.next_u64());
        let disk = DiskId(draw() << 64 | draw());
        let marks = Marks::default();
        let active = begin(&location, &mut spare, 1, disk, 0, &marks).await;
        let active = active.map_err(OpenLogError::io(&location.folder))?;
        spare.allocate();

        let loaded = Contents::default();
        Ok(Self {
            location,
            loaded,
            marks,
            closed: VecDeque::new(),
            active,
            spare,
            next_sequence: 1,
            is_scrubbed: false,
        })
    }

    async fn read(
        location: LogLocation,
        spare: Spare,
        segments: Vec<(u64, PathBuf)>,
    ) -> Result<Self, OpenLogError> {
        let mut replay = Replay::default();
        let mut closed = VecDeque::new();
        let mut active = None;
        let mut last_frame = Vec::new();
        let count = segments.len();
        for (position, (number, path)) in segments.into_iter().enumerate() {
            let file = location.disk.open(&path).map_err(OpenLogError::io(&path))?;
            let bytes = file.read().map_err(OpenLogError::io(&path))?;
            let read = replay.read(number, &bytes, position + 1 == count);
            let read = read.map_err(|reason| OpenLogError::unreadable(&path, reason))?;
            check_owner(&location, &read.header)?;
            last_frame = bytes.get(read.last..read.end).unwrap_or_default().to_vec();

            if let Some(Active { path, highest, .. }) = active.replace(Active {
                path,
                file,
                header: read.header,
                end: read.end,
                highest: read.highest,
            }) {
                closed.push_back(Closed { path, highest });
            }
        }

        let missing = || OpenLogError::io(&location.folder)(io::ErrorKind::NotFound.into());
        let mut active = active.ok_or_else(missing)?;
        replay.contents.check().map_err(|gap| OpenLogError::unreadable(&active.path, gap.into()))?;
        sync_last(&location, &mut active, &last_frame).await.map_err(OpenLogError::io(&active.path))?;

        let next_sequence = replay.next_sequence.unwrap_or_default();
        let marks = replay.contents.marks;
        let loaded = replay.contents;
        Ok(Self { location, loaded, marks, closed, active, spare, next_sequence, is_scrubbed: false })
    }

    fn failed(&self, source: io::Error) -> StoreError {
        StoreError::Store { path: self.active.path.display().to_string(), source }
    }

    fn unreadable(&self, source: CodecError) -> StoreError {
        StoreError::Record { path: self.active.path.display().to_string(), source }
    }

    /// Writes a batch as one frame. If it does not fit the active segment, the next one is begun.
    async fn append(&mut self, payload: &[u8], highest: Option<u64>) -> io::Result<()> {
        if self.active.end + frame::size(payload.len()) > self.location.segment_bytes {
            self.roll().await?;
        }

        let frame = frame::seal(self.active.header.seed(), self.next_sequence, payload);
        self.active.file.write_at(self.active.end as u64, &frame)?;
        self.active.file.sync().await?;
        self.active.end += frame.len();
        self.active.highest = self.active.highest.max(highest);
        self.next_sequence += 1;
        Ok(())
    }

    /// Closes the active segment and begins the next one.
    async fn roll(&mut self) -> io::Result<()> {
        let Header { number, disk, .. } = self.active.header;
        let sequence = self.next_sequence;
        let marks = &self.marks;
        let next = begin(&self.location, &mut self.spare, number + 1, disk, sequence, marks).await?;
        self.next_sequence += 1;
        let Active { path, highest, .. } = std::mem::replace(&mut self.active, next);
        self.closed.push_back(Closed { path, highest });

        // A purged segment becomes the next spare: its blocks are allocated already.
        if !self.is_scrubbed
            && let Some(purged) = self.pop_purged()
        {
            self.location.disk.rename_durably(&purged.path, self.spare.path())?;
        }

        self.spare.allocate();
        Ok(())
    }

    async fn scrub(&mut self) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_scrubbed, true) {
            self.spare.wipe().await?;
        }
        self.roll().await?;
        self.remove_purged()?;
        self.location.disk.sync_directory(&self.location.folder)
    }

    /// Removes and returns the oldest segment, if all its entries are purged.
    fn pop_purged(&mut self) -> Option<Closed> {
        let purged = self.marks.purged.map(|purged| purged.index);
        self.closed.pop_front_if(|segment| segment.highest <= purged)
    }

    /// Removes the files of purged segments. One is kept to become the next spare.
    fn remove_purged(&mut self) -> io::Result<()> {
        while (self.closed.len() > 1 || self.is_scrubbed)
            && let Some(purged) = self.pop_purged()
        {
            self.location.disk.remove_file(&purged.path)?;
        }
        Ok(())
    }
}

impl LogStore for SegmentedLog {
    fn load(&mut self) -> Result<Contents, StoreError> {
        Ok(std::mem::take(&mut self.loaded))
    }

    async fn commit(&mut self, batch: &[Write]) -> Result<(), StoreError> {
        let mut payload = Vec::new();
        let mut highest = None;
        for write in batch {
            batch::put(&mut payload, write).map_err(|source| self.unreadable(source))?;
            highest = highest.max(write.highest());
        }

        if !payload.is_empty() {
            self.append(&payload, highest).await.map_err(|source| self.failed(source))?;
            batch.iter().for_each(|write| self.marks.apply(write));
            self.remove_purged().map_err(|source| self.failed(source))?;
        }

        if batch.iter().any(|write| matches!(write, Write::Scrub)) {
            self.scrub().await.map_err(|source| self.failed(source))?;
        }

        Ok(())
    }
}

/// Returns the last consecutive segments in a folder, by number. Segments before a gap were removed, and can reappear
/// after a crash.
fn consecutive_segments(files: Vec<PathBuf>) -> Vec<(u64, PathBuf)> {
    let number = |path: &PathBuf| path.file_name()?.to_str()?.strip_suffix(".segment")?.parse::<u64>().ok();
    let mut segments: Vec<(u64, PathBuf)> =
        files.into_iter().filter_map(|path| Some((number(&path)?, path))).collect();
    segments.sort();

    let follows = |pair: &[(u64, PathBuf)]| matches!(pair, [a, b] if a.0 + 1 == b.0);
    let gap = segments.windows(2).rposition(|pair| !follows(pair));
    segments.split_off(gap.map_or(0, |gap| gap + 1))
}

/// Makes the last batch and the last file name durable. They were readable, but a power loss could still remove them:
/// the process was killed before the sync, or the sync failed. After a failed sync, a later one only covers the batch
/// if it is written again.
async fn sync_last(location: &LogLocation, active: &mut Active, last_frame: &[u8]) -> io::Result<()> {
    location.disk.sync_directory(&location.folder)?;
    active.file.write_at((active.end - last_frame.len()) as u64, last_frame)?;
    active.file.sync().await
}

fn check_owner(location: &LogLocation, header: &Header) -> Result<(), OpenLogError> {
    if header.owner == location.owner {
        return Ok(());
    }
    let found = header.owner.clone();
    let wanted = location.owner.clone();
    Err(OpenLogError::Owner { folder: location.folder.clone(), found, wanted })
}

/// Turns the spare into the segment with this number. Header and checkpoint are durable before it gets its name.
async fn begin(
    location: &LogLocation,
    spare: &mut Spare,
    number: u64,
    disk: DiskId,
    sequence: u64,
    marks: &Marks,
) -> io::Result<Active> {
    let mut file = spare.take().await?;
    let header = Header { number, salt: location.random.next_u64(), disk, owner: location.owner.clone() };
    let mut bytes = header.encode();
    let checkpoint = frame::seal(header.seed(), sequence, &batch::checkpoint(marks)?);
    bytes.extend(&checkpoint);
    file.write_at(0, &bytes)?;
    file.sync().await?;

    let path = location.folder.join(format!("{number:020}.segment"));
    location.disk.rename_durably(spare.path(), &path)?;
    Ok(Active { path, file, header, end: BLOCK + checkpoint.len(), highest: None })
}
