//! The files of a cluster's Batch API, as parts that the gateway names and verifies.

use bytes::Bytes;
use helixflow_model::ClusterId;

use crate::{Store, StoreError};

/// The folder with the parts of one cluster.
#[derive(Clone, Debug)]
pub struct BatchParts(Store);

impl Store {
    /// Returns the batch files of a cluster.
    pub fn batch_parts(&self, cluster: &ClusterId) -> BatchParts {
        BatchParts(self.within("batches").within(cluster.as_str()))
    }
}

impl BatchParts {
    /// Writes a part.
    pub async fn put(&self, name: &str, data: Bytes) -> Result<(), StoreError> {
        self.0.make_private()?;
        self.0.put(name, data).await.map(drop)
    }

    /// Reads a part.
    pub async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        self.0.get_bytes(name).await
    }

    /// Returns the names of all parts.
    pub async fn list(&self) -> Result<Vec<String>, StoreError> {
        Ok(self
            .0
            .list()
            .await?
            .iter()
            .filter_map(|object| object.location.filename().map(str::to_owned))
            .collect())
    }

    /// Removes a part, if it exists.
    pub async fn remove(&self, name: &str) -> Result<(), StoreError> {
        self.0.remove(name).await
    }
}
