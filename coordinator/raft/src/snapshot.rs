//! The snapshot file. It is replaced as a whole, and its checksum is verified when it is read.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use helixflow_env::Disk;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::codec::{CodecError, decode, encode};
use super::disk_space::DiskSpace;
use super::record::SnapshotRecord;
use super::types::SnapshotMeta;

/// A snapshot in memory: its metadata and the encoded state.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    pub(crate) meta: SnapshotMeta,
    pub(crate) data: Bytes,
}

/// Why the snapshot file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The disk failed.
    #[error("the snapshot {path} cannot be read: check the disk and the permissions of data_dir")]
    Io {
        /// The file.
        path: PathBuf,
        /// The disk's error.
        source: io::Error,
    },
    /// It does not decode, or its checksum is wrong.
    #[error(
        "the snapshot {path} is damaged or of another version: restore data_dir from a backup, or remove this coordinator and add it again under another id"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Keeps the newest snapshot, on disk and in memory. Clones share it.
#[derive(Clone)]
pub(crate) struct Snapshots {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    runtime: Handle,
    disk_space: DiskSpace,
    current: Arc<Mutex<Option<Snapshot>>>,
}

impl Snapshots {
    /// Reads the file, if there is one. Later writes block a thread of `runtime`.
    pub(crate) fn open(disk: Arc<dyn Disk>, path: PathBuf, runtime: Handle) -> Result<Self, SnapshotError> {
        let current = match disk.read(&path) {
            Ok(bytes) => {
                Some(parse(&bytes).map_err(|source| SnapshotError::Damaged { path: path.clone(), source })?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(SnapshotError::Io { path, source }),
        };

        let folder = path.parent().unwrap_or(&path).to_owned();
        let disk_space = DiskSpace::new(Arc::clone(&disk), folder, runtime.clone());
        Ok(Self { disk, path, runtime, disk_space, current: Arc::new(Mutex::new(current)) })
    }

    pub(super) fn disk_space(&self) -> &DiskSpace {
        &self.disk_space
    }

    /// Returns the newest snapshot.
    pub(crate) fn current(&self) -> Option<Snapshot> {
        self.current.lock().clone()
    }

    /// Saves a snapshot of the data that `encode` returns. A large state takes long to encode, so that runs on the same
    /// thread as the write.
    pub(crate) async fn create(
        &self,
        meta: SnapshotMeta,
        encode: impl FnOnce() -> io::Result<Bytes> + Send + 'static,
    ) -> io::Result<Snapshot> {
        let this = self.clone();
        let work = async move {
            let snapshot = Snapshot { meta, data: encode()? };
            this.write(snapshot.clone())?;
            Ok(snapshot)
        };
        self.runtime.spawn(work).await.map_err(io::Error::other)?
    }

    /// Saves a snapshot, unless it covers no more than the newest one.
    pub(crate) async fn save(&self, snapshot: Snapshot) -> io::Result<()> {
        self.create(snapshot.meta, move || Ok(snapshot.data)).await.map(drop)
    }

    fn write(&self, snapshot: Snapshot) -> io::Result<()> {
        // The lock is held over the write, so that an older snapshot never replaces a newer file.
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|newest| newest.meta.last_log_id >= snapshot.meta.last_log_id) {
            return Ok(());
        }

        self.disk.write_durably(&self.path, &serialize(&snapshot)?)?;
        *current = Some(snapshot);
        Ok(())
    }
}

/// Encodes the record and its CRC-32C: without a checksum, a flipped bit could spread to every member.
fn serialize(snapshot: &Snapshot) -> Result<Vec<u8>, CodecError> {
    let record = SnapshotRecord { meta: snapshot.meta.clone().into(), state: snapshot.data.to_vec() };
    let mut bytes = encode(&record)?;
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    Ok(bytes)
}

#[derive(Debug, thiserror::Error)]
#[error("its checksum is wrong")]
struct WrongChecksum;

fn parse(bytes: &[u8]) -> Result<Snapshot, Box<dyn std::error::Error + Send + Sync>> {
    let (record, checksum) = bytes.split_last_chunk::<4>().ok_or(WrongChecksum)?;
    if crc32c::crc32c(record) != u32::from_le_bytes(*checksum) {
        return Err(Box::new(WrongChecksum));
    }
    let SnapshotRecord { meta, state } = decode(record)?;
    Ok(Snapshot { meta: meta.try_into()?, data: state.into() })
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;

    use super::*;

    fn snapshot() -> Snapshot {
        Snapshot { meta: SnapshotMeta::default(), data: Bytes::from_static(b"the state") }
    }

    #[tokio::test]
    async fn a_saved_snapshot_is_read_after_a_restart() {
        let env = Env::simulated(1);
        let open = || Snapshots::open(Arc::clone(&env.disk), "/snapshot".into(), Handle::current());
        let snapshots = open().expect("a new file");
        assert!(snapshots.current().is_none());

        snapshots.save(snapshot()).await.expect("a write");
        let reopened = open().expect("the file that was written");
        assert_eq!(reopened.current().map(|s| s.data), Some(snapshot().data));
    }

    #[tokio::test]
    async fn a_flipped_bit_is_refused() {
        let env = Env::simulated(1);
        let mut bytes = serialize(&snapshot()).expect("a small snapshot");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        env.disk.write_durably("/snapshot".as_ref(), &bytes).expect("a write");

        let result = Snapshots::open(Arc::clone(&env.disk), "/snapshot".into(), Handle::current());
        assert!(matches!(result, Err(SnapshotError::Damaged { .. })));
    }
}
