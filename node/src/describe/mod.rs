//! Describes a model on this machine or on the Hugging Face hub, so that a cluster can place it. Of a model on the hub, only
//! small files and headers are read.

mod adapter;
mod inspect;
mod pooling;
mod shape;
mod stored;
mod traits;

use std::path::Path;

use helixflow_engine::gguf::{GgufError, GgufFile};
use helixflow_engine::tensors::TensorSource;
use helixflow_model::{
    AdapterWeights, Bytes, FolderFile, InspectedModel, ModelId, ModelSource, Quantization, WeightChunk,
};
use tokio::sync::watch;

use crate::weights::{
    self, ChecksumCache, FetchError, FetchProgress, FetchSettings, HubName, ModelFolder, ModelWeights,
    ProgressReporter, SmallFiles, folder_id, manifest_sha256, run_on_thread,
};
use shape::ShapeError;
pub(crate) use stored::describe_stored;

/// A model that cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum DescribeError {
    /// The file is not valid GGUF.
    #[error("{model} cannot be used")]
    File {
        /// Its path.
        model: String,
        /// What is wrong with it.
        source: GgufError,
    },
    /// The configuration is not that of a language model.
    #[error("{model} cannot be served")]
    Shape {
        /// Its id or path.
        model: String,
        /// Why not.
        source: ShapeError,
    },
    /// The tokenizer is invalid.
    #[error("the tokenizer of {model} cannot be used")]
    Text {
        /// Its id.
        model: ModelId,
        /// Why not.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A quantization was chosen for a GGUF file.
    #[error("{0} is a GGUF file, which has its own quantization; omit --quantize")]
    Quantized(ModelId),
    /// No engine could load the adapter.
    #[error("the adapter {0} cannot be served, because {1}")]
    Adapter(ModelId, String),
    /// The files cannot be read.
    #[error(transparent)]
    Read(#[from] FetchError),
}

/// A model that can be added to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelDescription {
    /// The model, with one replica.
    pub model: InspectedModel,
    /// The chunks of a GGUF file that was read whole, so that each node fetches only its layers and can verify them.
    pub chunks: Vec<WeightChunk>,
}

impl From<InspectedModel> for ModelDescription {
    fn from(model: InspectedModel) -> Self {
        Self { model, chunks: Vec::new() }
    }
}

/// Describes a GGUF file or a folder on this machine. Reads all of it, unless the hashes are known.
pub async fn describe(
    path: &Path,
    quantization: Option<Quantization>,
    settings: &FetchSettings,
    progress: &watch::Sender<FetchProgress>,
) -> Result<ModelDescription, DescribeError> {
    if !path.is_dir() {
        return describe_file(path, quantization, settings, progress).await;
    }

    let folder = ModelFolder::on_disk(path, ChecksumCache::new(None, settings))?;
    let id = folder_id(path)?;
    if !folder.has_safetensors() && !folder.is_adapter() {
        let first = folder.select_gguf(None)?.into_iter().next().unwrap_or_default();
        return describe_file(&path.join(first), quantization, settings, progress).await;
    }

    let work = async move |reporter| describe_safetensors(&folder, id, quantization, &reporter).await;
    Ok(run_on_thread(progress, Bytes(0), work).await?.into())
}

/// Describes a model on the hub, and pins it to the commit that its revision stands for now.
pub async fn describe_on_hub(
    name: &HubName,
    quantization: Option<Quantization>,
    settings: &FetchSettings,
) -> Result<InspectedModel, DescribeError> {
    let HubName { repo, revision, folder, gguf, id, aliases } = name.clone();
    let settings = settings.clone();
    let work = async move |reporter| {
        let folder = ModelFolder::on_hub(&repo, &revision, &folder, &settings).await?;
        if gguf.is_none() && (folder.has_safetensors() || folder.is_adapter()) {
            return describe_safetensors(&folder, id, quantization, &reporter).await;
        }
        if quantization.is_some() {
            return Err(DescribeError::Quantized(id));
        }

        describe_remote_gguf(&folder, id, gguf.as_deref(), &reporter).await
    };

    let mut model = run_on_thread(&watch::Sender::default(), Bytes(0), work).await?;
    model.spec.aliases = aliases;
    Ok(model)
}

async fn describe_file(
    path: &Path,
    quantization: Option<Quantization>,
    settings: &FetchSettings,
    progress: &watch::Sender<FetchProgress>,
) -> Result<ModelDescription, DescribeError> {
    let invalid = |source| DescribeError::File { model: path.display().to_string(), source };
    let gguf = GgufFile::open(path).map_err(invalid)?;
    let (weights, chunks) = weights::local_model(path, &gguf.cuts(), settings, progress).await?;
    if quantization.is_some() {
        return Err(DescribeError::Quantized(weights.id));
    }

    let model = inspect::gguf(&gguf, &path.display().to_string(), weights, !chunks.is_empty())?;

    // After the hash, which shows its progress: unless the file is larger than the memory, it is not read from disk again.
    for (name, _) in gguf.tensors().filter(|_| model.built_in.is_ok()) {
        gguf.finite_tensor(name).map_err(invalid)?;
        gguf.release(name);
        // So that the caller can be interrupted.
        tokio::task::yield_now().await;
    }

    Ok(ModelDescription { model, chunks })
}

async fn describe_remote_gguf(
    folder: &ModelFolder,
    id: ModelId,
    wanted: Option<&str>,
    reporter: &ProgressReporter,
) -> Result<InspectedModel, DescribeError> {
    let parts = folder.select_gguf(wanted)?;
    let gguf = folder.read_gguf(&parts).await?;
    let files = folder.manifest(parts.iter(), &SmallFiles::new(), reporter).await?;
    let name = id.to_string();

    let weights = match files.as_slice() {
        [file] => {
            let sha256 = file.sha256.clone();
            let source = folder.source(Some(&file.path));
            ModelWeights { id, sha256, size: file.size, source, files: Vec::new() }
        }
        _ => folder_weights(id, folder.source(None), files),
    };
    inspect::gguf(&gguf, &name, weights, false)
}

async fn describe_safetensors(
    folder: &ModelFolder,
    id: ModelId,
    quantization: Option<Quantization>,
    reporter: &ProgressReporter,
) -> Result<InspectedModel, DescribeError> {
    if folder.is_adapter() {
        return describe_adapter(folder, id, reporter).await;
    }

    let paths = folder.select_safetensors().await?;
    let small = folder.read_small(paths.iter().map(String::as_str)).await?;

    // Before the hashes, which take minutes for a large folder on this machine.
    let contents =
        inspect::FolderContents::read(&id, &small, folder.read_headers(&paths).await?, quantization)?;
    let files = folder.manifest(paths.iter(), &small, reporter).await?;
    Ok(contents.into_model(folder_weights(id, folder.source(None), files)))
}

async fn describe_adapter(
    folder: &ModelFolder,
    id: ModelId,
    reporter: &ProgressReporter,
) -> Result<InspectedModel, DescribeError> {
    let paths @ [config, tensors] = &AdapterWeights::FILES.map(str::to_owned);
    if !folder.paths().any(|path| path == tensors) {
        return Err(DescribeError::Adapter(
            id,
            format!("it has no {tensors}, and other formats can run code: convert it to safetensors"),
        ));
    }

    let small = folder.read_small([config.as_str()].into_iter()).await?;
    let traits =
        adapter::traits(small.get(config).map_or(&[], Vec::as_slice), &folder.tensor_names(tensors).await?);
    let traits = traits.map_err(|problem| DescribeError::Adapter(id.clone(), problem))?;
    let files = folder.manifest(paths.iter(), &small, reporter).await?;
    Ok(inspect::adapter(folder_weights(id, folder.source(None), files), traits))
}

fn folder_weights(id: ModelId, source: ModelSource, files: Vec<FolderFile>) -> ModelWeights {
    let size = Bytes(files.iter().map(|file| file.size.0).fold(0, u64::saturating_add));
    ModelWeights { id, sha256: manifest_sha256(&files), size, source, files }
}
