//! Stores a file as it arrives. The state knows the upload before its first part, so its bytes count towards its tenant's quota, and they
//! are removed if it fails or its tenant is erased.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use helixflow_model::{KeyId, TenantId, UnixMillis};
use helixflow_policy::state::{BATCH_RETENTION_MS, BatchChange, BatchFile, FileKind, FileParts, Upload};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::BatchPart;
use tokio::time::{Instant, timeout_at};

use super::Batches;
use super::catalog::{MAX_NAME_BYTES, TRANSFER_BYTES};
use super::store::{PART_BYTES, encode};
use crate::accounting::usage::shorten;
use crate::admission::ticket::{MemoryPermit, Ticket};
use crate::request::error::RequestError;

pub(crate) const MAX_FILE_BYTES: u64 = 200 << 20;
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_mins(30);
/// The part of its quota that an upload takes at a time.
const QUOTA_STEP: u64 = 8 << 20;

pub(crate) fn file_too_large() -> RequestError {
    RequestError::invalid("file", "the file is larger than 200 MiB: split it into several batches")
}

pub(crate) fn upload_too_slow() -> RequestError {
    RequestError::new(Reason::DeadlineExceeded, "the file did not arrive within 30 minutes: split it")
}

fn refused(refusal: &impl ToString) -> RequestError {
    RequestError::new(Reason::Refused, refusal.to_string())
}

/// An upload at this coordinator. Unless it is finished, the upkeep removes its parts once it is dropped.
pub(crate) struct OpenUpload {
    batches: Arc<Batches>,
    id: String,
    tenant: TenantId,
    key: Option<KeyId>,
    parts: FileParts,
    deadline: Instant,
    /// The bytes that it may store.
    granted: u64,
    _memory: MemoryPermit,
}

impl Batches {
    /// Begins an upload. Call it before reading the body, so that an erasure meanwhile ends the upload.
    pub(crate) async fn begin_upload(self: &Arc<Self>, ticket: &Ticket) -> Result<OpenUpload, RequestError> {
        let tenant = ticket.context.tenant.clone();
        let key = ticket.context.key.clone();
        let state = self.state();
        state.batches().check_room(&tenant).map_err(|refusal| refused(&refusal))?;

        let (id, parts) = self.new_content(&state, &tenant);
        let upload = OpenUpload {
            batches: Arc::clone(self),
            id,
            tenant: tenant.clone(),
            key: key.clone(),
            parts,
            deadline: Instant::now() + UPLOAD_TIMEOUT,
            granted: PART_BYTES as u64,
            _memory: ticket.reserve(TRANSFER_BYTES)?,
        };

        let owner = upload.parts.owner.clone();
        self.uploads.lock().insert(owner.clone());

        let expires = UnixMillis(self.now().0 + 2 * UPLOAD_TIMEOUT.as_millis() as u64);
        let record = Upload { owner, tenant, coordinator: self.setup.id, bytes: upload.granted, expires };
        self.change(BatchChange::BeginUpload(record, key)).await?;

        Ok(upload)
    }
}

impl OpenUpload {
    /// Stores the content, and returns the file that [`Self::finish`] would add.
    pub(crate) async fn receive(
        &mut self,
        name: &str,
        data: impl Stream<Item = Result<Bytes, RequestError>>,
    ) -> Result<BatchFile, RequestError> {
        let mut data = pin!(data);
        let mut part = BatchPart::default();
        let mut bytes = 0;
        let mut ended = pin!(self.wait_until_ended());
        loop {
            let piece = tokio::select! {
                biased;
                error = &mut ended => return Err(error),
                piece = timeout_at(self.deadline, data.try_next()) => piece.map_err(|_| upload_too_slow())??,
            };

            bytes += piece.as_ref().map_or(0, Bytes::len) as u64;
            if bytes > MAX_FILE_BYTES {
                return Err(file_too_large());
            }

            part.content.extend_from_slice(piece.as_deref().unwrap_or_default());
            if piece.is_none() || part.content.len() >= PART_BYTES {
                self.store(&part, bytes).await?;
                part.content.clear();
            }

            if piece.is_none() {
                break;
            }
        }

        let created = self.batches.now();
        Ok(BatchFile {
            id: format!("file-{}", self.id),
            tenant: self.tenant.clone(),
            name: shorten(name, MAX_NAME_BYTES),
            kind: FileKind::Input,
            bytes,
            created,
            expires: UnixMillis(created.0 + BATCH_RETENTION_MS),
            parts: self.parts.clone(),
        })
    }

    /// Waits until the state no longer has the upload, and returns the client's error.
    fn wait_until_ended(&self) -> impl Future<Output = RequestError> + use<> {
        let mut changes = self.batches.setup.state.clone();
        let owner = self.parts.owner.clone();
        async move {
            loop {
                let known = changes.borrow_and_update().batches().upload(&owner).map(drop);
                if let Err(refusal) = known {
                    return refused(&refusal);
                }
                if changes.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        }
    }

    /// `bytes` is the size of the upload with this part.
    async fn store(&mut self, part: &BatchPart, bytes: u64) -> Result<(), RequestError> {
        if self.granted < bytes {
            self.granted = bytes + QUOTA_STEP;
            self.batches.change(BatchChange::GrowUpload(self.parts.owner.clone(), self.granted)).await?;
        }
        self.batches.put(&self.tenant, &self.parts.push(0), encode(part)).await
    }

    /// Makes the upload a file.
    pub(crate) async fn finish(self, file: &BatchFile) -> Result<(), RequestError> {
        let file = file.clone();
        let key = self.key.clone();

        // The log of a cluster that has erased the tenant must not get its name again.
        self.batches.state().batches().upload(&file.parts.owner).map_err(|refusal| refused(&refusal))?;
        self.batches.change(BatchChange::FinishUpload(file, key)).await.map(drop)
    }
}

impl Drop for OpenUpload {
    fn drop(&mut self) {
        self.batches.uploads.lock().remove(&self.parts.owner);
    }
}
