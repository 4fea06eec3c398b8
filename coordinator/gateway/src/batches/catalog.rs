//! The operations on files and batches. For a client, those of other tenants do not exist.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use helixflow_model::{TenantId, UnixMillis};
use helixflow_policy::state::{
    BatchChange, BatchFile, BatchRecord, BatchResults, BatchStep, ClusterState, FileKind, ResultDetails,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::BatchProgress;
use tonic::Status;

use super::Batches;
use super::store::{Content, PART_BYTES};
use crate::accounting::usage::shorten;
use crate::admission::ticket::Ticket;
use crate::request::error::RequestError;

/// The paths that a batch can call.
pub(crate) const ENDPOINTS: [&str; 4] =
    ["/v1/chat/completions", "/v1/responses", "/v1/completions", "/v1/embeddings"];
pub(crate) const DEFAULT_WINDOW: Duration = Duration::from_hours(24);
/// The memory of an upload or a download: a part and its copies.
pub(super) const TRANSFER_BYTES: usize = 6 * PART_BYTES;
pub(super) const MAX_NAME_BYTES: usize = 255;
/// The label with the hash of a file that came by gRPC.
pub(crate) const SHA256_LABEL: &str = "file_sha256";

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

/// `tenant` is `None` for an admin.
fn find_batch(
    state: &ClusterState,
    tenant: Option<&TenantId>,
    id: &str,
) -> Result<BatchRecord, RequestError> {
    let batch =
        state.batches().batches.get(id).filter(|batch| tenant.is_none_or(|tenant| batch.tenant == *tenant));
    batch.cloned().ok_or_else(|| {
        RequestError::new(
            Reason::UnknownRequest,
            "there is no such batch: `helixflow batch list` and `GET /v1/batches` list them",
        )
    })
}

/// Returns a batch as gRPC has it. `errors` has the problems of the file's lines, and `reason` those of the whole batch.
pub(crate) fn progress(batch: &BatchRecord) -> BatchProgress {
    let [output_file_id, error_file_id] = batch.result_files().map(|file| Some(file?.id));
    let [completed, failed] = batch.results.lines;
    let (of_batch, of_lines): (Vec<_>, Vec<_>) = batch.problems.iter().partition(|problem| problem.line == 0);
    let reasons: Vec<&str> = of_batch
        .iter()
        .map(|problem| problem.message.as_str())
        .chain(batch.waiting_reason.as_deref())
        .collect();
    let details = batch.results.details.as_ref();
    BatchProgress {
        id: batch.id.clone(),
        status: batch.status().to_owned(),
        has_ended: batch.ended.is_some(),
        total: batch.total,
        completed,
        failed,
        output_file_id,
        error_file_id,
        errors: of_lines
            .iter()
            .map(|problem| format!("line {}: {}", problem.line, problem.message))
            .collect(),
        tenant: batch.tenant.to_string(),
        user: batch.user.clone().unwrap_or_default(),
        model: batch.model.clone().unwrap_or_default(),
        reason: reasons.join("; "),
        created_unix_ms: batch.created.0,
        deadline_unix_ms: batch.deadline.0,
        tokens: details.map_or(0, |details| details.usage.input + details.usage.output),
        ignored_fields: details.iter().flat_map(|details| details.ignored_fields.iter().cloned()).collect(),
        sha256: batch.metadata.get(SHA256_LABEL).cloned().unwrap_or_default(),
    }
}

impl Batches {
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
        self: &Arc<Self>,
        ticket: &Ticket,
        id: &str,
    ) -> Result<(u64, Content), RequestError> {
        let file = self.file(&ticket.context.tenant, id).await?;
        let memory = ticket.reserve(TRANSFER_BYTES)?;

        // Once the answer has begun, an error can only break it off.
        let names = file.parts.names();
        for name in names.first().into_iter().chain(names.iter().skip(1).next_back()) {
            self.get(name).await?;
        }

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

        let state = self.state();
        let (id, parts) = self.new_content(&state, &context.tenant);
        let created = self.now();
        let details = ResultDetails {
            error_parts: self.new_content(&state, &context.tenant).1,
            ..ResultDetails::default()
        };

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
            input_bytes: Some(file.bytes),
            results: BatchResults { parts, details: Some(details), ..BatchResults::default() },
            ..BatchRecord::default()
        };
        self.change(BatchChange::AddBatch(Box::new(batch.clone()))).await.map(|_| batch)
    }

    pub(crate) async fn batch(&self, tenant: &TenantId, id: &str) -> Result<BatchRecord, RequestError> {
        find_batch(&*self.confirmed().await?, Some(tenant), id)
    }

    /// Returns the batches of a tenant, or of all, the newest first.
    pub(crate) async fn list(&self, tenant: Option<&TenantId>) -> Result<Vec<BatchProgress>, RequestError> {
        let state = self.confirmed().await?;
        let batches = state.batches().batches.values().rev();
        Ok(batches
            .filter(|batch| tenant.is_none_or(|tenant| batch.tenant == *tenant))
            .map(progress)
            .collect())
    }

    /// Asks a batch to stop, as its tenant or else as an admin. One that has ended stays as it is.
    pub(crate) async fn cancel(
        &self,
        tenant: Option<&TenantId>,
        id: &str,
    ) -> Result<BatchRecord, RequestError> {
        let state = self.confirmed().await?;
        let batch = find_batch(&state, tenant, id)?;
        if batch.ended.is_some() || batch.cancelling.is_some() {
            return Ok(batch);
        }

        let step = if tenant.is_none() { BatchStep::CancelAsAdmin } else { BatchStep::Cancel };
        find_batch(&*self.change(BatchChange::Step(batch.id, step)).await?, tenant, id)
    }

    /// Returns the batches of all tenants, the newest first.
    pub fn list_all(&self) -> BoxFuture<'_, Result<Vec<BatchProgress>, Status>> {
        Box::pin(async { Ok(self.list(None).await?) })
    }

    /// Asks a batch of any tenant to stop.
    pub fn cancel_any(&self, id: String) -> BoxFuture<'_, Result<BatchProgress, Status>> {
        Box::pin(async move { Ok(progress(&self.cancel(None, &id).await?)) })
    }

    /// Takes over the parts that other clusters with the same name have stored in the object store until now.
    pub fn adopt_store(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async { Ok(self.change(BatchChange::AdoptStore).await.map(drop)?) })
    }
}
