//! Crash-safe file I/O: small files that are replaced atomically, and files that are written in place, such as the Raft log.
//!
//! Model weights have a store of their own. Calls block, so they are made at the start, on rare changes, or on a thread that
//! may wait for the disk. In a simulated crash, [`MemoryDisk`] loses what a real disk may lose.

mod log_file;
mod memory;
mod memory_file;
mod real;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;

pub use log_file::{open_for_append, read_tail, rotate_log};
pub use memory::{DiskFaults, MemoryDisk};
pub use real::RealDisk;

/// A disk.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Reads a file from an offset to its end.
    fn read_from(&self, path: &Path, offset: usize) -> io::Result<Vec<u8>> {
        Ok(self.read(path)?.get(offset..).unwrap_or_default().to_vec())
    }

    /// Replaces a file atomically: after a crash it holds either the old bytes or the new ones.
    fn write_durably(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Creates a directory and its parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory that only this user can enter, on a disk that has users.
    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        self.create_dir_all(path)
    }

    /// Whether a file or directory exists.
    fn exists(&self, path: &Path) -> bool;

    /// Returns the entries of a directory, sorted.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;

    /// Removes a file. After a crash it may exist again.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Opens a file for writing in place, and creates it when missing. A crash may undo the creation until
    /// [`Disk::rename_durably`] or [`Disk::sync_directory`] has made the name durable.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file within its directory, durably. It replaces a file of the new name.
    fn rename_durably(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;

    /// Returns the free space for files in this directory, in bytes.
    fn free_space(&self, directory: &Path) -> io::Result<u64>;

    /// Locks a file until the lock is dropped or the process ends. Fails with `WouldBlock` while another process holds it.
    fn lock(&self, path: &Path) -> io::Result<Lock>;
}

/// A file that is written in place.
pub trait DiskFile: Send + fmt::Debug {
    /// Returns the size in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads the whole file.
    fn read(&self) -> io::Result<Vec<u8>>;

    /// Overwrites bytes, and extends the file if they reach beyond its end. Until [`DiskFile::sync`], a crash may lose any of
    /// them.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all writes durable. After a failure, the writes since the last sync may be lost permanently, even while they
    /// can still be read; a later successful sync does not recover them.
    fn sync(&mut self) -> BoxFuture<'_, io::Result<()>>;
}

/// A lock on a file, released when dropped.
pub struct Lock {
    _guard: Box<dyn Send + Sync>,
}

impl Lock {
    fn new(guard: impl Send + Sync + 'static) -> Self {
        Self { _guard: Box::new(guard) }
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_contract(disk: &dyn Disk, root: &Path) {
        let file = root.join("a/b/state");
        assert_eq!(disk.read(&file).map_err(|e| e.kind()), Err(io::ErrorKind::NotFound));

        disk.create_dir_all(&root.join("a/b")).expect("a directory");
        disk.write_durably(&file, b"one").expect("a write");
        disk.write_durably(&file, b"two").expect("a second write");
        assert_eq!(disk.read(&file).ok().as_deref(), Some(&b"two"[..]));
        assert_eq!([1, 9].map(|offset| disk.read_from(&file, offset).expect("a read")), [&b"wo"[..], b""]);
        assert_eq!(disk.list(&root.join("a/b")).ok(), Some(vec![file.clone()]));

        let lock = disk.lock(&root.join("lock")).expect("a free lock");
        assert_eq!(
            disk.lock(&root.join("lock")).map(|_| ()).map_err(|e| e.kind()),
            Err(io::ErrorKind::WouldBlock)
        );

        drop(lock);
        assert!(disk.lock(&root.join("lock")).is_ok());

        disk.remove_file(&file).expect("a removal");
        assert!(!disk.exists(&file));

        check_writes_in_place(disk, root);
        assert!(disk.free_space(root).expect("its free space") > 0);
    }

    fn check_writes_in_place(disk: &dyn Disk, root: &Path) {
        let new = root.join("a/new");
        let named = root.join("a/named");
        let mut open = disk.open(&new).expect("a new file");
        open.write_at(2, b"cd").expect("a write");
        open.write_at(0, b"ab").expect("a write");

        block_on(open.sync()).expect("a sync");
        disk.sync_directory(&root.join("a")).expect("a durable name");
        disk.rename_durably(&new, &named).expect("a rename");
        open.write_at(3, b"D").expect("a write under the new name");
        assert_eq!(open.size().ok(), Some(4));
        assert_eq!(disk.open(&named).and_then(|file| file.read()).ok().as_deref(), Some(&b"abcD"[..]));
        assert!(!disk.exists(&new));
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime")
            .block_on(future)
    }

    #[test]
    fn the_real_disk_fulfils_the_contract_of_the_trait() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        check_contract(&RealDisk, directory.path());
    }

    #[test]
    fn the_disk_in_memory_fulfils_the_same_contract() {
        check_contract(&MemoryDisk::default(), Path::new("/"));
    }
}
