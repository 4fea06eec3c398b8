//! Segment preallocation: the next segment is zero-filled before use, so that an append allocates no blocks and needs only
//! one sync.
//!
//! It is also the reserve for a full disk: writes accepted before can still be made durable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Disk;
use helixflow_env::disk::DiskFile;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Bytes in one write while a segment is filled.
const FILL_BYTES: usize = 1 << 20;
/// The pause between attempts on a full disk.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long an append waits for space on a full disk: long enough for an operator's clean-up script.
const FULL_DISK_TIMEOUT: Duration = Duration::from_secs(60);

/// Allocates segments before their use, one at a time.
pub(super) struct Spare {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    size: usize,
    runtime: Handle,
    allocation: Option<JoinHandle<io::Result<Box<dyn DiskFile>>>>,
}

impl Spare {
    /// Starts to allocate the first one, on a thread of `runtime`.
    pub(super) fn new(disk: Arc<dyn Disk>, path: PathBuf, size: usize, runtime: Handle) -> Self {
        let mut spare = Self { disk, path, size, runtime, allocation: None };
        spare.allocate();
        spare
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Starts to allocate the next one.
    pub(super) fn allocate(&mut self) {
        let disk = Arc::clone(&self.disk);
        let path = self.path.clone();
        let size = self.size;
        self.allocation = Some(self.runtime.spawn(async move { fill(disk.as_ref(), &path, size).await }));
    }

    /// Overwrites what a reused segment still contains.
    pub(super) async fn wipe(&mut self) -> io::Result<()> {
        let mut file = self.take().await?;
        // A large batch may have made it longer than a new one.
        file.write_at(0, &vec![0; file.size()? as usize])?;
        file.sync().await
    }

    /// Returns the allocated file. On a full disk this waits for space, and fails after a timeout.
    pub(super) async fn take(&mut self) -> io::Result<Box<dyn DiskFile>> {
        let deadline = Instant::now() + FULL_DISK_TIMEOUT;
        loop {
            let file = match self.allocation.take() {
                Some(task) => task.await.unwrap_or_else(|error| Err(io::Error::other(error))),
                None => fill(self.disk.as_ref(), &self.path, self.size).await,
            };
            match file {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && Instant::now() < deadline => {
                    tracing::warn!(%error, path = %self.path.display(), "no disk space for the next log segment, waiting for some");
                    sleep(RETRY_PAUSE).await;
                }
                file => return file,
            }
        }
    }
}

/// Extends the file with zeros to its full size. A reused segment has its blocks already.
async fn fill(disk: &dyn Disk, path: &Path, size: usize) -> io::Result<Box<dyn DiskFile>> {
    let mut file = disk.open(path)?;
    let zeros = vec![0; FILL_BYTES.min(size)];
    let mut filled = file.size()?;
    let size = size as u64;
    while filled < size {
        let next = (size - filled).min(zeros.len() as u64);
        file.write_at(filled, &zeros[..next as usize])?;
        filled += next;
    }

    file.sync().await?;
    Ok(file)
}
