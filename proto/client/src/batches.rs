//! Batches: files of requests that run on spare capacity.

use helixflow_proto::v1::batch_service_client::BatchServiceClient;
use helixflow_proto::v1::operations_service_client::OperationsServiceClient;
use helixflow_proto::v1::{
    AdoptBatchFilesRequest, BatchProgress, BatchRequest, CreateBatchRequest, FileChunk, ListBatchesRequest,
    ReadFileRequest,
};
use ring::digest::{SHA256, digest};
use tonic::codegen::{Bytes, tokio_stream};
use tonic::{Request, Streaming};

use crate::retry::CallKind;
use crate::{Client, ClientError};

const PIECE_BYTES: usize = 256 << 10;

fn sha256(content: &[u8]) -> String {
    digest(&SHA256, content).as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

impl Client {
    /// Uploads a JSONL file whose lines call `endpoint`, and creates a batch of it.
    pub async fn create_batch(
        &self,
        filename: &str,
        endpoint: &str,
        content: Vec<u8>,
    ) -> Result<BatchProgress, ClientError> {
        let size = content.len() as u64;
        let content = Bytes::from(content);
        let first = CreateBatchRequest {
            filename: filename.to_owned(),
            endpoint: endpoint.to_owned(),
            size,
            sha256: sha256(&content),
            data: Bytes::new(),
        };

        let pieces = content
            .chunks(PIECE_BYTES)
            .map(|piece| CreateBatchRequest { data: content.slice_ref(piece), ..Default::default() });
        let call = async |channel, request: Request<Vec<CreateBatchRequest>>| {
            BatchServiceClient::new(channel).create_batch(request.map(tokio_stream::iter)).await
        };
        Ok(self.call([first].into_iter().chain(pieces).collect(), CallKind::LongWrite, call).await?.0)
    }

    /// Returns the progress of a batch.
    pub async fn batch(&self, id: &str) -> Result<BatchProgress, ClientError> {
        let call = async |channel, request| BatchServiceClient::new(channel).get_batch(request).await;
        Ok(self.call(BatchRequest { id: id.to_owned() }, CallKind::ReadOnly, call).await?.0)
    }

    /// Stops a batch, which keeps its results so far.
    pub async fn cancel_batch(&self, id: &str) -> Result<BatchProgress, ClientError> {
        let call = async |channel, request| BatchServiceClient::new(channel).cancel_batch(request).await;
        Ok(self.call(BatchRequest { id: id.to_owned() }, CallKind::NumberedWrite, call).await?.0)
    }

    /// Lists the batches of the caller's tenant, the newest first.
    pub async fn batches(&self) -> Result<Vec<BatchProgress>, ClientError> {
        let call = async |channel, request| BatchServiceClient::new(channel).list_batches(request).await;
        Ok(self.call(ListBatchesRequest {}, CallKind::ReadOnly, call).await?.0.batches)
    }

    /// Returns a batch that [`Self::create_batch`] has made of this content, and that has neither ended nor been cancelled.
    pub async fn running_batch_of(&self, content: &[u8]) -> Result<Option<BatchProgress>, ClientError> {
        let batches = self.batches().await?;
        let sha256 = sha256(content);
        Ok(batches
            .into_iter()
            .find(|batch| batch.sha256 == sha256 && !batch.has_ended && batch.status != "cancelling"))
    }

    /// Lists the batches of all tenants, the newest first. For admins.
    pub async fn all_batches(&self) -> Result<Vec<BatchProgress>, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).list_all_batches(request).await;
        Ok(self.call(ListBatchesRequest {}, CallKind::ReadOnly, call).await?.0.batches)
    }

    /// Stops a batch of any tenant. For admins.
    pub async fn cancel_any_batch(&self, id: &str) -> Result<BatchProgress, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).cancel_any_batch(request).await;
        Ok(self.call(BatchRequest { id: id.to_owned() }, CallKind::NumberedWrite, call).await?.0)
    }

    /// Lets a restored cluster delete the batch files that the original cluster has left in the object store. For admins.
    pub async fn adopt_batch_files(&self) -> Result<(), ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).adopt_batch_files(request).await;
        self.call(AdoptBatchFilesRequest {}, CallKind::NumberedWrite, call).await.map(drop)
    }

    /// Downloads a file, such as the output of a batch.
    pub async fn read_file(&self, id: &str) -> Result<FileStream, ClientError> {
        let call = async |channel, request| BatchServiceClient::new(channel).read_file(request).await;
        let (chunks, endpoint) =
            self.call(ReadFileRequest { id: id.to_owned() }, CallKind::Download, call).await?;
        Ok(FileStream { chunks, endpoint })
    }
}

/// The content of a file.
#[derive(Debug)]
pub struct FileStream {
    chunks: Streaming<FileChunk>,
    endpoint: String,
}

impl FileStream {
    /// Returns the next piece; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<FileChunk>, ClientError> {
        self.chunks.message().await.map_err(|status| ClientError::from_stream(status, self.endpoint.clone()))
    }
}
