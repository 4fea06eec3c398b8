//! Reads the LoRA adapter of a request. Its files are fetched like those of its base, and from the same peers.

use std::sync::Arc;

use futures::FutureExt;
use helixflow_control::{DesiredShard, WeightUse};
use helixflow_model::{AdapterWeights, Bytes, FolderFile, ModelId, ModelSpec};
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::ShardAdapter;
use tonic::Status;

use super::WeightKeeper;
use crate::backend::AdapterRequest;
use crate::weights::{manifest_sha256, parse_source};

pub(crate) fn adapter_request(
    wire: ShardAdapter,
    base: Arc<DesiredShard>,
    keeper: Arc<WeightKeeper>,
) -> Result<AdapterRequest, Status> {
    let name = ModelId::new(&wire.name).map_err(|error| invalid_argument("adapter", error.to_string()))?;
    let source =
        parse_source(&wire.source).map_err(|error| invalid_argument("adapter", error.to_string()))?;
    let files: Vec<_> = wire
        .files
        .iter()
        .cloned()
        .map(|file| FolderFile { path: file.path, size: Bytes(file.size_bytes), sha256: file.sha256 })
        .collect();

    if manifest_sha256(&files) != wire.sha256
        || files.iter().map(|file| file.path.as_str()).ne(AdapterWeights::FILES)
    {
        return Err(invalid_argument("adapter", "the adapter's files do not match its hash: add it again"));
    }

    let id = name.clone();
    let weights = AdapterWeights {
        sha256: wire.sha256.clone(),
        source,
        files: files.clone(),
        traits: Default::default(),
    };

    let fetch = move || {
        let version = weights.version().to_owned();
        let AdapterWeights { sha256, source, files, .. } = weights.clone();
        let spec =
            ModelSpec { id: id.clone(), version, sha256, sources: vec![source], files, ..base.spec.clone() };
        let shard = DesiredShard { spec, replica: base.replica.clone() };
        let keeper = Arc::clone(&keeper);
        async move {
            keeper
                .fetch(&shard, WeightUse::Deployed, drop)
                .await
                .map(|(files, pin)| (files.path().to_owned(), pin))
        }
        .boxed()
    };
    Ok(AdapterRequest { name, sha256: wire.sha256.clone(), wire, files, fetch: Arc::new(fetch) })
}
