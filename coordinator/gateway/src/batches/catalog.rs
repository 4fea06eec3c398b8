//! The operations of clients on their files and batches. Those of other tenants do not exist for them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use helixflow_model::{TenantId, UnixMillis};
use helixflow_policy::state::{
    BATCH_RETENTION_MS, BatchChange, BatchFile, BatchRecord, BatchResults, BatchStep, ClusterState, FileKind,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::BatchPart;
use tokio::time::{Instant, timeout_at};

use super::Batches;
use super::store::{Content, PART_BYTES, encode};
use crate::accounting::usage::shorten;
use crate::admission::ticket::Ticket;
use crate::request::error::RequestError;

/// The paths that a batch can call.
pub(crate) const ENDPOINTS: [&str; 4] =
    ["/v1/chat/completions", "/v1/responses", "/v1/completions", "/v1/embeddings"];
pub(crate) const MAX_FILE_BYTES: u64 = 200 << 20;
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_mins(30);
pub(crate) const DEFAULT_WINDOW: Duration = Duration::from_hours(24);
/// The memory of an upload or a download: a part and its copies.
const TRANSFER_BYTES: usize = 6 * PART_BYTES;
const MAX_NAME_BYTES: usize = 255;

/// A batch as a client asks for it.
pub(crate) struct NewBatch {
    pub(crate) input_id: String,
    pub(crate) endpoint: String,
    pub(crate) window: Duration,
    pub(crate) metadata: BTreeMap<String, String>,
    pub(crate) result_life_ms: u64,
}

pub(crate) fn check_endpoint(endpoint: &str) -> Result<(), RequestError> {
    let unknown =
        || RequestError::invalid("endpoint", format!("a batch calls one of {}", ENDPOINTS.join(", ")));
    ENDPOINTS.contains(&endpoint).then_some(()).ok_or_else(unknown)
}

pub(crate) fn file_too_large() -> RequestError {
    RequestError::invalid("file", "the file is larger than 200 MiB: split it into several batches")
}

pub(crate) fn upload_too_slow() -> RequestError {
    RequestError::new(Reason::DeadlineExceeded, "the file did not arrive within 30 minutes: split it")
}

fn find_batch(state: &ClusterState, tenant: &TenantId, id: &str) -> Result<BatchRecord, RequestError> {
    let batch = state.batches().batches.get(id).filter(|batch| batch.tenant == *tenant);
    batch.cloned().ok_or_else(|| {
        RequestError::new(Reason::UnknownRequest, "there is no such batch: `GET /v1/batches` lists them")
    })
}

impl Batches {
    /// Stores an upload as it arrives. It becomes a file with [`Self::add_file`].
    pub(crate) async fn receive(
        &self,
        ticket: &Ticket,
        name: &str,
        data: impl Stream<Item = Result<Bytes, RequestError>>,
    ) -> Result<BatchFile, RequestError> {
        let (tenant, _memory) = (ticket.context.tenant.clone(), ticket.reserve(TRANSFER_BYTES)?);
        self.state()
            .batches()
            .check_room(&tenant)
            .map_err(|refusal| RequestError::new(Reason::Refused, refusal.to_string()))?;
        let ((id, mut parts), deadline) = (self.new_content(&tenant), Instant::now() + UPLOAD_TIMEOUT);
        let (mut data, mut part, mut bytes) = (pin!(data), BatchPart::default(), 0);
        while let Some(piece) =
            timeout_at(deadline, data.try_next()).await.map_err(|_| upload_too_slow())??
        {
            bytes += piece.len() as u64;
            if bytes > MAX_FILE_BYTES {
                return Err(file_too_large());
            }
            part.content.extend_from_slice(&piece);
            if part.content.len() >= PART_BYTES {
                self.put(&tenant, &parts.push(0), encode(&part)).await?;
                part.content.clear();
            }
        }
        self.put(&tenant, &parts.push(0), encode(&part)).await?;
        let (created, name) = (self.now(), shorten(name, MAX_NAME_BYTES));
        let expires = UnixMillis(created.0 + BATCH_RETENTION_MS);
        Ok(BatchFile {
            id: format!("file-{id}"),
            tenant,
            name,
            kind: FileKind::Input,
            bytes,
            created,
            expires,
            parts,
        })
    }

    pub(crate) async fn add_file(&self, context: &CallContext, file: &BatchFile) -> Result<(), RequestError> {
        self.change(BatchChange::AddFile(file.clone(), context.key.clone())).await.map(drop)
    }

    pub(crate) async fn file(&self, tenant: &TenantId, id: &str) -> Result<BatchFile, RequestError> {
        let state = self.confirmed().await?;
        let file =
            state.batches().files.get(id).filter(|file| file.tenant == *tenant && file.expires > self.now());
        file.cloned().ok_or_else(|| {
            RequestError::new(
                Reason::UnknownRequest,
                "there is no such file, or it has expired: `GET /v1/files` lists them",
            )
        })
    }

    /// Returns the size and the content of a file.
    pub(crate) async fn download(
        self: &std::sync::Arc<Self>,
        ticket: &Ticket,
        id: &str,
    ) -> Result<(u64, Content), RequestError> {
        let (file, memory) = (self.file(&ticket.context.tenant, id).await?, ticket.reserve(TRANSFER_BYTES)?);
        let content = self.content(&file.parts, file.kind).inspect_ok(move |_| {
            let _held = &memory;
        });
        Ok((file.bytes, Box::pin(content)))
    }

    pub(crate) async fn remove_file(&self, tenant: &TenantId, id: &str) -> Result<(), RequestError> {
        self.change(BatchChange::RemoveFile(self.file(tenant, id).await?.id)).await.map(drop)
    }

    pub(crate) async fn add_batch(
        &self,
        context: &CallContext,
        new: NewBatch,
    ) -> Result<BatchRecord, RequestError> {
        let NewBatch { input_id, endpoint, window, metadata, result_life_ms } = new;
        check_endpoint(&endpoint)?;
        let file = self.file(&context.tenant, &input_id).await?;
        if file.kind != FileKind::Input {
            return Err(RequestError::invalid(
                "input_file_id",
                "the file has the results of a batch: upload a file of requests",
            ));
        }
        let ((id, parts), created) = (self.new_content(&context.tenant), self.now());
        let batch = BatchRecord {
            id: format!("batch_{id}"),
            tenant: file.tenant,
            user: context.user.as_deref().map(|user| shorten(user, MAX_NAME_BYTES)),
            key: context.key.clone(),
            endpoint,
            metadata,
            input_id,
            input: file.parts,
            created,
            deadline: UnixMillis(created.0 + window.as_millis() as u64),
            result_life_ms,
            results: BatchResults { parts, ..BatchResults::default() },
            ..BatchRecord::default()
        };
        self.change(BatchChange::AddBatch(Box::new(batch.clone()))).await.map(|_| batch)
    }

    pub(crate) async fn batch(&self, tenant: &TenantId, id: &str) -> Result<BatchRecord, RequestError> {
        find_batch(&*self.confirmed().await?, tenant, id)
    }

    /// Asks a batch to stop. One that has ended stays as it is.
    pub(crate) async fn cancel(&self, tenant: &TenantId, id: &str) -> Result<BatchRecord, RequestError> {
        let batch = self.batch(tenant, id).await?;
        if batch.ended.is_some() || batch.cancelling.is_some() {
            return Ok(batch);
        }
        find_batch(&*self.change(BatchChange::Step(batch.id, BatchStep::Cancel)).await?, tenant, id)
    }
}
