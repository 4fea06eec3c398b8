//! Describes a deployed model from the files that this node has, so that a change of its settings needs no hub.

use helixflow_engine::gguf::GgufFile;
use helixflow_model::{Bytes, InspectedModel, ModelSource, ModelSpec, Quantization};
use tokio::sync::watch;

use super::{DescribeError, inspect};
use crate::weights::{ChecksumCache, FetchError, ModelFolder, ModelWeights, WeightCache, run_on_thread};

/// Reads the small files and the headers of a version. Its hashes are known, so no weights are read.
pub(crate) async fn describe_stored(
    known: ModelSpec,
    quantization: Option<Quantization>,
    cache: &WeightCache,
) -> Result<InspectedModel, DescribeError> {
    let aliases = known.aliases.clone();
    let cache = cache.clone();

    let work = async move |_| read(known, quantization, &cache).await;
    let mut model = run_on_thread(&watch::Sender::default(), Bytes(0), work).await?;

    model.spec.aliases = aliases;
    Ok(model)
}

async fn read(
    known: ModelSpec,
    quantization: Option<Quantization>,
    cache: &WeightCache,
) -> Result<InspectedModel, DescribeError> {
    let name = known.id.to_string();
    let path = cache.place_of(&known)?;
    let paths: Vec<String> = known.files.iter().map(|file| file.path.clone()).collect();
    let is_safetensors = known.has_safetensors();

    let ModelSpec { id, sha256, size, sources, files, .. } = known;
    let source = sources.into_iter().next().ok_or_else(|| FetchError::InvalidPath(id.clone()))?;
    let weights = ModelWeights { id, sha256, size, source, files };

    if quantization.is_some() && !is_safetensors {
        return Err(DescribeError::Quantized(weights.id));
    }

    if paths.is_empty() {
        let gguf =
            GgufFile::open(&path).map_err(|source| DescribeError::File { model: name.clone(), source })?;
        let has_chunks = matches!(weights.source, ModelSource::Path(_));
        return inspect::gguf(&gguf, &name, weights, has_chunks);
    }

    let folder = ModelFolder::on_disk(&path, ChecksumCache::new(None, &cache.settings))?;
    if !folder.has_all(&weights.files) {
        return Err(FetchError::FolderChanged { path }.into());
    }
    if !is_safetensors {
        return inspect::gguf(&folder.read_gguf(&paths).await?, &name, weights, false);
    }

    let small = folder.read_small(paths.iter().map(String::as_str)).await?;
    let headers = folder.read_headers(&paths.into_iter().collect()).await?;
    Ok(inspect::FolderContents::read(&weights.id, &small, headers, quantization)?.into_model(weights))
}
