//! Streams a backup to the caller: the bytes of the file in chunks.

use std::sync::Arc;

use bytes::Bytes;
use helixflow_policy::state::ClusterState;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::BackupChunk;
use helixflow_raft::{Backup, BackupError};
use tonic::Status;

/// Bytes in one chunk: well below the message limit.
const CHUNK_BYTES: usize = 256 << 10;

fn backup_status(error: &BackupError) -> Status {
    let reason = match error {
        BackupError::NoCluster => Reason::Refused,
        BackupError::NoBackup | BackupError::Damaged | BackupError::Record(_) => Reason::Internal,
    };
    status(reason, error.to_string())
}

/// Returns the chunks of a backup of this state, dated with this time.
pub(super) fn chunks(
    state: Arc<ClusterState>,
    taken_unix_ms: i64,
) -> Result<impl Iterator<Item = BackupChunk> + Send, Status> {
    let backup = Backup { taken_unix_ms, state: Arc::unwrap_or_clone(state) };
    let mut rest = Bytes::from(backup.to_bytes().map_err(|error| backup_status(&error))?);
    let total_bytes = rest.len() as u64;
    Ok(std::iter::from_fn(move || {
        let length = rest.len().min(CHUNK_BYTES);
        (length > 0).then(|| BackupChunk { data: rest.split_to(length).to_vec(), total_bytes })
    }))
}
