//! The disk implementation on the real file system.
#![expect(clippy::disallowed_methods, reason = "this is the one place that reads and writes small files")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use futures::future::{BoxFuture, ready};
use rustix::fs::{FlockOperation, flock, statvfs};

use super::{Disk, DiskFile, Lock};

/// Replaces files by rename, and syncs each one with its directory.
#[derive(Clone, Copy, Debug)]
pub struct RealDisk;

/// Options for files that other users of the machine cannot read, since some hold hashes of API keys.
fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

impl Disk for RealDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn read_from(&self, path: &Path, offset: usize) -> io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(offset as u64))?;
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn write_durably(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".tmp");
        let mut file = private_options().create(true).truncate(true).write(true).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        self.rename_durably(Path::new(&temporary), path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut entries =
            fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        entries.sort();
        Ok(entries)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = private_options().create(true).truncate(false).read(true).write(true).open(path)?;
        Ok(Box::new(RealFile(file)))
    }

    fn rename_durably(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)?;
        to.parent().map_or(Ok(()), |directory| self.sync_directory(directory))
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        // The parent of a bare file name is the empty path.
        let is_current = directory.as_os_str().is_empty();
        File::open(if is_current { Path::new(".") } else { directory })?.sync_all()
    }

    fn free_space(&self, directory: &Path) -> io::Result<u64> {
        let file_system = statvfs(directory)?;
        Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
    }

    fn lock(&self, path: &Path) -> io::Result<Lock> {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Lock::new(file))
    }
}

#[derive(Debug)]
struct RealFile(File);

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        self.0.metadata().map(|metadata| metadata.len())
    }

    fn read(&self) -> io::Result<Vec<u8>> {
        let length = usize::try_from(self.size()?).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        self.0.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    /// Blocks the polling thread.
    fn sync(&mut self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(ready(self.0.sync_data()))
    }
}
