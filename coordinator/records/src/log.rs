//! A log of entries: a queue in memory, and the writer that appends it to the newest segment.
//!
//! The writer has a thread of its own, so that a slow disk holds up no token. What it has written survives the process. Another
//! thread syncs it within a second; then it survives the machine.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::disk::DiskFile;
use helixflow_proto::v1::RecordEntry;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::frame;
use crate::losses::Period;
use crate::segments::{SEGMENT_LIFE, Segments};

/// How long callers wait for a disk. After that they go on, and their entries wait in memory.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// What waits in memory at most: the entries of about 50,000 requests.
const MAX_QUEUE_BYTES: usize = 16 << 20;
/// The pause after a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two syncs.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// No segment is begun with less free space: twice of that below which Raft refuses writes.
const MIN_FREE_BYTES: u64 = 128 << 20;

/// Tells when an entry is in its file.
#[derive(Debug, Default)]
pub struct Receipt(Option<(oneshot::Receiver<()>, Instant)>);

impl Receipt {
    /// Waits until the entry would survive this process, or until the disk has taken too long.
    pub async fn wait(self) {
        if let Some((written, deadline)) = self.0 {
            let _ = timeout_at(deadline, written).await;
        }
    }
}

pub(crate) struct RecordLog {
    segments: Segments,
    queue: Mutex<Queue>,
    queued: Notify,
    /// The segment that is appended to.
    open: Mutex<Option<PathBuf>>,
    unsynced: Mutex<BTreeSet<PathBuf>>,
    written: Notify,
    /// Held while entries are on their way from a file to the database.
    pub(crate) shipment: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Queue {
    bytes: Vec<u8>,
    /// Dropped once their entries are written.
    receipts: Vec<oneshot::Sender<()>>,
    /// Until when callers wait; `None` while the writer has nothing to do.
    deadline: Option<Instant>,
    /// When entries were dropped because the queue was full.
    dropped: Option<Period>,
}

struct OpenSegment {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    length: u64,
    ends: Instant,
}

impl RecordLog {
    pub(crate) fn new(env: Env, folder: PathBuf, max_bytes: u64) -> Self {
        Self {
            segments: Segments { env, folder, max_bytes },
            queue: Mutex::default(),
            queued: Notify::new(),
            open: Mutex::default(),
            unsynced: Mutex::default(),
            written: Notify::new(),
            shipment: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) const fn segments(&self) -> &Segments {
        &self.segments
    }

    /// Whether a segment may still grow.
    pub(crate) fn is_open(&self, path: &Path) -> bool {
        self.open.lock().as_deref() == Some(path)
    }

    /// Dates an entry and queues it.
    pub(crate) fn append(&self, entry: &mut RecordEntry) -> Receipt {
        entry.written_unix_ms = self.segments.env.wall_clock.now_unix_ms();
        let mut queue = self.queue.lock();
        let before = queue.bytes.len();
        frame::encode(entry, &mut queue.bytes);

        if queue.bytes.len() > MAX_QUEUE_BYTES {
            metrics::counter!("helixflow_records_dropped_bytes_total")
                .increment((queue.bytes.len() - before) as u64);
            queue.bytes.truncate(before);

            let from = queue
                .dropped
                .as_ref()
                .map_or(entry.began_unix_ms, |period| entry.began_unix_ms.min(*period.start()));
            queue.dropped = Some(from..=entry.written_unix_ms);
        }

        self.receipt(&mut queue)
    }

    fn receipt(&self, queue: &mut Queue) -> Receipt {
        let now = Instant::now();
        let deadline = *queue.deadline.get_or_insert(now + MAX_WAIT);
        if deadline <= now {
            return Receipt::default();
        }

        let (sender, written) = oneshot::channel();
        queue.receipts.push(sender);
        self.queued.notify_one();
        Receipt(Some((written, deadline)))
    }

    /// Whether entries wait in memory for a disk that hangs or fails.
    pub(crate) fn is_stalled(&self) -> bool {
        self.queue.lock().deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Waits for what is queued, and syncs it.
    pub(crate) async fn flush(&self) {
        let receipt = self.receipt(&mut self.queue.lock());
        receipt.wait().await;
        self.sync().await;
    }

    /// Writes what is queued, for as long as it is polled.
    pub(crate) async fn write(&self) {
        let mut open: Option<OpenSegment> = None;
        loop {
            let idle = open
                .as_ref()
                .map_or(SEGMENT_LIFE, |open| open.ends.saturating_duration_since(Instant::now()));
            if self.queue.lock().deadline.is_none() {
                let _ = timeout(idle, self.queued.notified()).await;
            }

            let (bytes, receipts) = {
                let mut queue = self.queue.lock();
                (std::mem::take(&mut queue.bytes), std::mem::take(&mut queue.receipts))
            };
            self.write_batch(&mut open, &bytes, receipts).await;

            let dropped = self.queue.lock().dropped.take();
            if let Some(Err(error)) = dropped.map(|period| self.segments.record_loss(&period)) {
                tracing::error!(%error, "the loss of records cannot be recorded: check the disk");
            }

            {
                let mut queue = self.queue.lock();
                let has_more = !queue.bytes.is_empty() || !queue.receipts.is_empty();
                queue.deadline = has_more.then(|| Instant::now() + MAX_WAIT);
            }

            if open
                .take_if(|open| open.length >= self.segments.segment_bytes() || open.ends <= Instant::now())
                .is_some()
            {
                *self.open.lock() = None;
            }

            // The other logs have the same thread.
            tokio::task::yield_now().await;
        }
    }

    /// Writes until it succeeds. Nobody waits for a disk that has failed.
    async fn write_batch(
        &self,
        open: &mut Option<OpenSegment>,
        bytes: &[u8],
        mut receipts: Vec<oneshot::Sender<()>>,
    ) {
        let mut has_failed = false;
        while let Err(error) = self.try_write(open, bytes) {
            receipts.clear();
            {
                let mut queue = self.queue.lock();
                queue.deadline = Some(Instant::now());
                queue.receipts.clear();
            }

            metrics::counter!("helixflow_records_write_errors_total").increment(1);
            if !std::mem::replace(&mut has_failed, true) {
                let folder = self.segments.folder.display();
                tracing::error!(%folder, %error, "records cannot be written and wait in memory: check the disk");
            }

            sleep(RETRY_PAUSE).await;
        }
    }

    /// A repetition writes to the same place, over what a failed attempt has left.
    fn try_write(&self, open: &mut Option<OpenSegment>, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }

        let segment = match open {
            Some(segment) => segment,
            None => open.insert(self.begin_segment()?),
        };
        segment.file.write_at(segment.length, bytes)?;
        segment.length += bytes.len() as u64;

        let mut unsynced = self.unsynced.lock();
        if !unsynced.contains(&segment.path) {
            unsynced.insert(segment.path.clone());
            self.written.notify_one();
        }

        Ok(())
    }

    fn begin_segment(&self) -> io::Result<OpenSegment> {
        let Segments { env, folder, .. } = &self.segments;
        env.disk.create_dir_all(folder)?;
        if env.disk.free_space(folder)? < MIN_FREE_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the remaining disk space is reserved for the Raft log",
            ));
        }

        let path = self.segments.next_path()?;

        // Before it exists, or it could be taken for a complete one and removed.
        *self.open.lock() = Some(path.clone());
        Ok(OpenSegment { file: env.disk.open(&path)?, path, length: 0, ends: Instant::now() + SEGMENT_LIFE })
    }

    /// Syncs what is written and removes what has expired, for as long as it is polled.
    pub(crate) async fn maintain(&self, retention: Duration) {
        // A process that was killed has not synced its last entries.
        let last = self.segments.list().unwrap_or_default().into_iter().rev().take(2);
        self.unsynced.lock().extend(last.map(|(_, path)| path));
        self.sync().await;

        loop {
            if let Err(error) = self.segments.expire(retention, |path| self.is_open(path)) {
                tracing::warn!(folder = %self.segments.folder.display(), %error, "old records cannot be removed");
            }

            let open = self.open.lock().clone();
            let until = Instant::now() + SEGMENT_LIFE;
            while *self.open.lock() == open && timeout_at(until, self.written.notified()).await.is_ok() {
                self.sync().await;
                sleep(SYNC_INTERVAL).await;
            }
        }
    }

    async fn sync(&self) {
        let Segments { env, folder, .. } = &self.segments;
        let paths = std::mem::take(&mut *self.unsynced.lock());
        for path in paths.into_iter().filter(|path| env.disk.exists(path)) {
            let synced = async {
                env.disk.open(&path)?.sync().await?;
                env.disk.sync_directory(folder)
            };
            if let Err(error) = synced.await {
                metrics::counter!("helixflow_records_write_errors_total").increment(1);
                tracing::error!(path = %path.display(), %error, "records cannot be synced: check the disk");
            }
        }
    }
}
