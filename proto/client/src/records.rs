//! Usage and audit records.

use helixflow_proto::v1::record_service_client::RecordServiceClient;
use helixflow_proto::v1::{ReadRecordsRequest, RecordBatch};
use tonic::Streaming;

use crate::retry::CallKind;
use crate::{Client, ClientError};

impl Client {
    /// Reads the records of the whole cluster, each once.
    pub async fn records(&self, request: ReadRecordsRequest) -> Result<RecordStream, ClientError> {
        let call = async |channel, request| RecordServiceClient::new(channel).read_records(request).await;
        let (batches, endpoint) = self.call(request, CallKind::Download, call).await?;
        Ok(RecordStream { batches, endpoint })
    }
}

/// Records, roughly in the order in which they ended.
#[derive(Debug)]
pub struct RecordStream {
    batches: Streaming<RecordBatch>,
    endpoint: String,
}

impl RecordStream {
    /// Waits for the next records; `None` after the last. A batch with warnings says why records may be missing.
    pub async fn next(&mut self) -> Result<Option<RecordBatch>, ClientError> {
        self.batches.message().await.map_err(|status| ClientError::from_stream(status, self.endpoint.clone()))
    }
}
