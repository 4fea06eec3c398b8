//! `BatchService`, which `helixflow batch` calls.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use helixflow_policy::state::{BATCH_RETENTION_MS, BatchRecord};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::batch_service_server::BatchService;
use helixflow_proto::v1::{
    BatchProgress, BatchRequest, CreateBatchRequest, FileChunk, ListBatchesRequest, ListBatchesResponse,
    ReadFileRequest,
};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::ticket::Ticket;
use crate::batches::Batches;
use crate::batches::catalog::{DEFAULT_WINDOW, NewBatch, SHA256_LABEL, check_endpoint, progress};
use crate::batches::upload::{UPLOAD_TIMEOUT, upload_too_slow};
use crate::inference::Inference;
use crate::request::error::RequestError;

const SHA256_DIGITS: usize = 64;

pub(crate) struct BatchGrpcService {
    pub(crate) batches: Arc<Batches>,
    pub(crate) inference: Inference,
}

impl BatchGrpcService {
    fn open<T>(&self, request: Request<T>) -> Result<(Ticket, T), Status> {
        Ok((self.inference.ticket("batch", CallContext::of(&request)?.clone()), request.into_inner()))
    }

    /// Admits a call that reads or cancels before its work, and records its refusal.
    async fn manage<T>(
        &self,
        ticket: &Ticket,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<Response<T>, Status> {
        self.serve(ticket, self.inference.admit_management(ticket).and_then(|()| work)).await
    }

    /// Records the refusal of a call.
    async fn serve<T>(
        &self,
        ticket: &Ticket,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<Response<T>, Status> {
        let outcome = work.await;
        if let Some(reason) = outcome.as_ref().err().map(|error| error.reason) {
            self.inference.record_refusal(ticket, reason).await;
        }
        Ok(Response::new(outcome?))
    }

    async fn create(
        &self,
        ticket: &Ticket,
        mut messages: Streaming<CreateBatchRequest>,
    ) -> Result<BatchRecord, RequestError> {
        self.inference.admit(ticket, None).await?;
        let mut upload = self.batches.begin_upload(ticket).await?;
        let first = timeout(UPLOAD_TIMEOUT, messages.message()).await.map_err(|_| upload_too_slow())??;
        let CreateBatchRequest { filename, endpoint, data, size, sha256 } = first.unwrap_or_default();
        check_endpoint(&endpoint)?;

        let data = stream::iter([Ok(data)]).chain(messages.map_ok(|message| message.data).err_into());
        let file = upload.receive(&filename, data).await?;
        if file.bytes != size {
            return Err(RequestError::invalid(
                "size",
                format!("{} of {size} bytes have arrived: send the file again", file.bytes),
            ));
        }

        upload.finish(&file).await?;
        let is_hash = sha256.len() == SHA256_DIGITS && sha256.bytes().all(|digit| digit.is_ascii_hexdigit());
        let batch = NewBatch {
            input_id: file.id.clone(),
            endpoint,
            window: DEFAULT_WINDOW,
            metadata: is_hash.then(|| (SHA256_LABEL.to_owned(), sha256)).into_iter().collect(),
            result_life_ms: BATCH_RETENTION_MS,
        };

        let added = self.batches.add_batch(&ticket.context, batch).await;
        if added.is_err() {
            // Its client never learns the file's id.
            let _ = self.batches.remove_file(&ticket.context.tenant, &file.id).await;
        }

        added
    }
}

#[tonic::async_trait]
impl BatchService for BatchGrpcService {
    type ReadFileStream = BoxStream<'static, Result<FileChunk, Status>>;

    async fn create_batch(
        &self,
        request: Request<Streaming<CreateBatchRequest>>,
    ) -> Result<Response<BatchProgress>, Status> {
        let (ticket, messages) = self.open(request)?;
        Ok(self.serve(&ticket, Box::pin(self.create(&ticket, messages))).await?.map(|batch| progress(&batch)))
    }

    async fn get_batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchProgress>, Status> {
        let (ticket, BatchRequest { id }) = self.open(request)?;
        Ok(self
            .manage(&ticket, self.batches.batch(&ticket.context.tenant, &id))
            .await?
            .map(|batch| progress(&batch)))
    }

    async fn list_batches(
        &self,
        request: Request<ListBatchesRequest>,
    ) -> Result<Response<ListBatchesResponse>, Status> {
        let (ticket, ListBatchesRequest {}) = self.open(request)?;
        Ok(self
            .manage(&ticket, self.batches.list(Some(&ticket.context.tenant)))
            .await?
            .map(|batches| ListBatchesResponse { batches }))
    }

    async fn cancel_batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchProgress>, Status> {
        let (ticket, BatchRequest { id }) = self.open(request)?;
        Ok(self
            .manage(&ticket, self.batches.cancel(Some(&ticket.context.tenant), &id))
            .await?
            .map(|batch| progress(&batch)))
    }

    async fn read_file(
        &self,
        request: Request<ReadFileRequest>,
    ) -> Result<Response<Self::ReadFileStream>, Status> {
        let (ticket, ReadFileRequest { id }) = self.open(request)?;
        let download = self.manage(&ticket, self.batches.download(&ticket, &id)).await?;
        Ok(download.map(|(_, content)| content.map_ok(|data| FileChunk { data }).err_into().boxed()))
    }
}
