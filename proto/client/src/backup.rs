//! Backups of the cluster state.

use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::{BackupChunk, BackupRequest};

use crate::retry::CallKind;
use crate::{Client, ClientError};

impl Client {
    /// Reads the cluster state, confirmed by a majority, as the bytes of a backup file. `on_progress` is called with the bytes read
    /// so far and in total.
    pub async fn backup(&self, mut on_progress: impl FnMut(u64, u64)) -> Result<Vec<u8>, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).backup(request).await;
        let (mut chunks, endpoint) = self.call(BackupRequest {}, CallKind::Download, call).await?;
        let mut bytes = Vec::new();
        let mut total = u64::MAX;
        while (bytes.len() as u64) < total {
            match chunks.message().await {
                Ok(Some(BackupChunk { data, total_bytes })) => {
                    total = total_bytes;
                    bytes.extend(data);
                    on_progress(bytes.len() as u64, total);
                }
                Ok(None) => return Err(ClientError::Truncated { endpoint }),
                Err(status) => return Err(ClientError::from_stream(status, endpoint)),
            }
        }

        Ok(bytes)
    }
}
