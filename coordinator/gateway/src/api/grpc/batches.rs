//! `BatchService`, which `helixflow batch` calls.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use helixflow_policy::state::{BATCH_RETENTION_MS, BatchRecord};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::batch_service_server::BatchService;
use helixflow_proto::v1::{BatchProgress, BatchRequest, CreateBatchRequest, FileChunk, ReadFileRequest};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::ticket::Ticket;
use crate::batches::Batches;
use crate::batches::catalog::{DEFAULT_WINDOW, NewBatch, UPLOAD_TIMEOUT, check_endpoint, upload_too_slow};
use crate::inference::Inference;
use crate::request::error::RequestError;

pub(crate) struct BatchGrpcService {
    pub(crate) batches: Arc<Batches>,
    pub(crate) inference: Inference,
}

impl BatchGrpcService {
    fn open<T>(&self, request: Request<T>) -> Result<(Ticket, T), Status> {
        Ok((self.inference.ticket("batch", CallContext::of(&request)?.clone()), request.into_inner()))
    }

    /// Admits a call before its work, and records its refusal.
    async fn serve<T>(
        &self,
        ticket: &Ticket,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<Response<T>, Status> {
        let outcome = match self.inference.admit(ticket, None).await {
            Ok(()) => work.await,
            Err(error) => Err(error),
        };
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
        let first = timeout(UPLOAD_TIMEOUT, messages.message()).await.map_err(|_| upload_too_slow())??;
        let CreateBatchRequest { filename, endpoint, data, size } = first.unwrap_or_default();
        check_endpoint(&endpoint)?;
        let data = stream::iter([Ok(data)]).chain(messages.map_ok(|message| message.data).err_into());
        let file = self.batches.receive(ticket, &filename, data).await?;
        if file.bytes != size {
            return Err(RequestError::invalid(
                "size",
                format!("{} of {size} bytes have arrived: send the file again", file.bytes),
            ));
        }
        self.batches.add_file(&ticket.context, &file).await?;
        let batch = NewBatch {
            input_id: file.id,
            endpoint,
            window: DEFAULT_WINDOW,
            metadata: BTreeMap::new(),
            result_life_ms: BATCH_RETENTION_MS,
        };
        self.batches.add_batch(&ticket.context, batch).await
    }
}

fn progress(batch: BatchRecord) -> BatchProgress {
    let ([output_file_id, error_file_id], [completed, failed]) =
        (batch.result_files().map(|file| Some(file?.id)), batch.results.lines);
    BatchProgress {
        status: batch.status().to_owned(),
        has_ended: batch.ended.is_some(),
        total: batch.total,
        completed,
        failed,
        output_file_id,
        error_file_id,
        errors: batch
            .problems
            .iter()
            .map(|problem| format!("line {}: {}", problem.line, problem.message))
            .collect(),
        id: batch.id,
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
        Ok(self.serve(&ticket, Box::pin(self.create(&ticket, messages))).await?.map(progress))
    }

    async fn get_batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchProgress>, Status> {
        let (ticket, BatchRequest { id }) = self.open(request)?;
        Ok(self.serve(&ticket, self.batches.batch(&ticket.context.tenant, &id)).await?.map(progress))
    }

    async fn cancel_batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchProgress>, Status> {
        let (ticket, BatchRequest { id }) = self.open(request)?;
        Ok(self.serve(&ticket, self.batches.cancel(&ticket.context.tenant, &id)).await?.map(progress))
    }

    async fn read_file(
        &self,
        request: Request<ReadFileRequest>,
    ) -> Result<Response<Self::ReadFileStream>, Status> {
        let (ticket, ReadFileRequest { id }) = self.open(request)?;
        let download = self.serve(&ticket, self.batches.download(&ticket, &id)).await?;
        Ok(download.map(|(_, content)| content.map_ok(|data| FileChunk { data }).err_into().boxed()))
    }
}
