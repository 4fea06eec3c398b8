//! Batches: files of requests that run on spare capacity.

use helixflow_proto::v1::batch_service_client::BatchServiceClient;
use helixflow_proto::v1::{BatchProgress, BatchRequest, CreateBatchRequest, FileChunk, ReadFileRequest};
use tonic::codegen::{Bytes, tokio_stream};
use tonic::{Request, Streaming};

use crate::retry::CallKind;
use crate::{Client, ClientError};

const PIECE_BYTES: usize = 256 << 10;

impl Client {
    /// Uploads a JSONL file whose lines call `endpoint`, and creates a batch of it.
    pub async fn create_batch(
        &self,
        filename: &str,
        endpoint: &str,
        content: Vec<u8>,
    ) -> Result<BatchProgress, ClientError> {
        let (size, content) = (content.len() as u64, Bytes::from(content));
        let first = CreateBatchRequest {
            filename: filename.to_owned(),
            endpoint: endpoint.to_owned(),
            size,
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
