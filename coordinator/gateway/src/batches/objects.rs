//! Places for the parts of files.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use helixflow_env::Disk;
use tokio::runtime::Handle;

/// The free space that files leave to the Raft log and the records.
const DISK_RESERVE: u64 = 1 << 30;

/// A flat folder of immutable objects.
#[tonic::async_trait]
pub trait Objects: Send + Sync {
    /// Writes an object durably.
    async fn put(&self, name: &str, data: Bytes) -> io::Result<()>;
    /// Reads an object. The error is [`ErrorKind::NotFound`] only if it is certain that there is none.
    async fn get(&self, name: &str) -> io::Result<Bytes>;
    /// Returns the names of all objects.
    async fn list(&self) -> io::Result<Vec<String>>;
    /// Removes an object, if it exists.
    async fn remove(&self, name: &str) -> io::Result<()>;
}

/// A folder on a coordinator's disk.
pub struct DiskObjects {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The folder, which is created with its first object.
    pub folder: PathBuf,
    /// A runtime that may block.
    pub runtime: Handle,
}

impl DiskObjects {
    async fn run<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if name.contains('/') {
            return Err(ErrorKind::InvalidFilename.into());
        }
        let disk = Arc::clone(&self.disk);
        let path = self.folder.join(name);
        self.runtime.spawn(async move { work(disk.as_ref(), &path) }).await?
    }
}

#[tonic::async_trait]
impl Objects for DiskObjects {
    async fn put(&self, name: &str, data: Bytes) -> io::Result<()> {
        let folder = self.folder.clone();
        let write = move |disk: &dyn Disk, path: &Path| {
            if !disk.exists(&folder) {
                disk.create_dir_all(&folder)?;
                folder.parent().map_or(Ok(()), |parent| disk.sync_directory(parent))?;
            }

            if disk.free_space(&folder)? < DISK_RESERVE {
                return Err(ErrorKind::StorageFull.into());
            }

            disk.write_durably(path, &data)
        };
        self.run(name, write).await
    }

    async fn get(&self, name: &str) -> io::Result<Bytes> {
        self.run(name, |disk, path| disk.read(path).map(Bytes::from)).await
    }

    async fn list(&self) -> io::Result<Vec<String>> {
        let paths = self
            .run("", |disk, folder| if disk.exists(folder) { disk.list(folder) } else { Ok(Vec::new()) })
            .await?;
        Ok(paths.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        self.run(name, |disk, path| if disk.exists(path) { disk.remove_file(path) } else { Ok(()) }).await
    }
}
