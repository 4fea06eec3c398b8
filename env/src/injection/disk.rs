//! Disk fault injection: a full, read-only or slow disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::Disk;
use crate::disk::{DiskFile, Lock};
use futures::future::BoxFuture;

use super::CurrentFaults;

#[derive(Debug)]
pub struct FaultyDisk {
    pub inner: Arc<dyn Disk>,
    pub faults: CurrentFaults,
}

#[derive(Debug)]
struct FaultyFile {
    inner: Box<dyn DiskFile>,
    faults: CurrentFaults,
}

/// Refuses a change that the faults do not permit.
fn check(faults: &CurrentFaults, needs_space: bool) -> io::Result<()> {
    match &*faults.borrow() {
        faults if faults.is_read_only => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        faults if faults.is_disk_full && needs_space => Err(io::ErrorKind::StorageFull.into()),
        _ => Ok(()),
    }
}

impl Disk for FaultyDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.inner.read(path)
    }

    fn write_durably(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        check(&self.faults, true)?;
        self.inner.write_durably(path, bytes)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        if !self.exists(path) {
            check(&self.faults, true)?;
        }
        self.inner.create_dir_all(path)
    }

    fn exists(&self, path: &Path) -> bool {
        self.inner.exists(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        check(&self.faults, false)?;
        self.inner.remove_file(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        check(&self.faults, !self.exists(path))?;
        Ok(Box::new(FaultyFile { inner: self.inner.open(path)?, faults: self.faults.clone() }))
    }

    fn rename_durably(&self, from: &Path, to: &Path) -> io::Result<()> {
        check(&self.faults, false)?;
        self.inner.rename_durably(from, to)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        check(&self.faults, false)?;
        self.inner.sync_directory(directory)
    }

    fn free_space(&self, directory: &Path) -> io::Result<u64> {
        if self.faults.borrow().is_disk_full { Ok(0) } else { self.inner.free_space(directory) }
    }

    fn lock(&self, path: &Path) -> io::Result<Lock> {
        self.inner.lock(path)
    }
}

impl DiskFile for FaultyFile {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn read(&self) -> io::Result<Vec<u8>> {
        self.inner.read()
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        check(&self.faults, offset + bytes.len() as u64 > self.size()?)?;
        self.inner.write_at(offset, bytes)
    }

    fn sync(&mut self) -> BoxFuture<'_, io::Result<()>> {
        let delay_ms = self.faults.borrow().sync_delay_ms;
        Box::pin(async move {
            if delay_ms > 0 {
                tokio::time::sleep(Duration::from_millis(delay_ms.into())).await;
            }
            check(&self.faults, false)?;
            self.inner.sync().await
        })
    }
}
