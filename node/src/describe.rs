//! Describes a local GGUF file as a model that a cluster can place.

use std::path::{Path, PathBuf};

use helixflow_engine::compute::cpu::{CpuModel, Encoder, EncoderParameters};
use helixflow_engine::compute::{LoadError, PAGE_POSITIONS};
use helixflow_engine::gguf::{GgufError, GgufFile};
use helixflow_model::{Architecture, Bytes, ModelSpec};
use tokio::sync::watch;

use crate::shard::ModelText;
use crate::weights::{
    self, FetchError, FetchProgress, FolderShape, ModelDescription, ModelFolder, ModelParameters,
};

/// Minimum KV cache of a replica in positions: enough for several conversations at once. A model with a longer
/// context gets what one sequence of full length needs.
const MIN_KV_POSITIONS: usize = 16_384;

/// A file that cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum DescribeError {
    /// The file is not valid GGUF, or has tensors of a type that is not supported.
    #[error("{path} cannot be used")]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: GgufError,
    },
    /// The engine does not support the model.
    #[error("the engine cannot run the model in {path}")]
    Model {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: LoadError,
    },
    /// The tokenizer is invalid.
    #[error("the tokenizer of {path} cannot be used")]
    Text {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The file cannot be read.
    #[error(transparent)]
    Read(#[from] FetchError),
}

/// Describes a model file on this machine, with one replica. Refuses what a node could not load. Reads the whole file.
pub async fn describe(
    file: &Path,
    progress: &watch::Sender<FetchProgress>,
) -> Result<ModelDescription, DescribeError> {
    if file.is_dir() {
        return describe_folder(file, progress).await;
    }
    let path = file.to_owned();
    let invalid = |source| DescribeError::File { path: file.to_owned(), source };
    let gguf = GgufFile::open(file).map_err(invalid)?;
    let parameters = parameters(&gguf);
    let parameters = parameters.map_err(|source| DescribeError::Model { path: path.clone(), source })?;
    ModelText::read(gguf.metadata()).map_err(|error| DescribeError::Text { path, source: error.into() })?;
    let mut model = weights::local_model(file, parameters, &gguf.cuts(), progress).await?;
    // After the hash, which shows its progress: unless the file is larger than the memory, it is not read from disk again.
    for (name, _) in gguf.tensors() {
        gguf.finite_tensor(name).map_err(invalid)?;
        // So that the caller can be interrupted.
        tokio::task::yield_now().await;
    }
    let ModelSpec { memory, size, .. } = &mut model.spec;
    *memory = Bytes(memory.0.saturating_add(size.0));
    Ok(model)
}

/// Reads the parameters of a model that the built-in engine can load. The memory is that for keys and values.
fn parameters(gguf: &GgufFile) -> Result<ModelParameters, LoadError> {
    let (architecture, layers, context, memory) = if EncoderParameters::fit(gguf)? {
        let encoder = Encoder::check(gguf)?;
        (Architecture::Bert, encoder.num_hidden_layers, encoder.context, encoder.working_memory())
    } else {
        let hyper = CpuModel::check(gguf)?;
        let pages = hyper.pages_per_sequence().max(MIN_KV_POSITIONS / PAGE_POSITIONS);
        let memory = pages.saturating_mul(hyper.page_bytes(hyper.all_layers()));
        (hyper.architecture, hyper.num_hidden_layers, hyper.context, memory)
    };
    let context = u32::try_from(context).unwrap_or(u32::MAX);
    Ok(ModelParameters { architecture, layers, context, memory: Bytes(memory as u64), replicas: 1 })
}

/// Describes a folder, which only attached engines read.
async fn describe_folder(
    path: &Path,
    progress: &watch::Sender<FetchProgress>,
) -> Result<ModelDescription, DescribeError> {
    let folder = ModelFolder::read(path);
    let folder = folder.map_err(|source| FetchError::Folder { path: path.to_owned(), source })?;
    let FolderShape { layers, context, kv_bytes } = folder.shape;
    let positions = u64::from(context).max(MIN_KV_POSITIONS as u64);
    let memory = Bytes(kv_bytes.saturating_mul(positions));
    let parameters =
        ModelParameters { architecture: Architecture::Other, layers, context, memory, replicas: 1 };
    let mut model = weights::local_model(path, parameters, &[], progress).await?;
    let ModelSpec { memory, size, .. } = &mut model.spec;
    *memory = Bytes(memory.0.saturating_add(size.0));
    Ok(model)
}

/// Makes another version of a model, with a shorter context. Its KV cache shrinks in proportion to whole pages, and so still holds
/// a sequence of full length.
pub fn shorten_context(model: &mut ModelSpec, context: u32) {
    let positions = u128::from(context).next_multiple_of(PAGE_POSITIONS as u128);
    let cache = u128::from(model.memory.0.saturating_sub(model.size.0));
    let cache = cache * positions / u128::from(model.context.max(1));
    model.memory = Bytes(model.size.0.saturating_add(u64::try_from(cache).unwrap_or(u64::MAX)));
    model.context = context;
    model.version = format!("{}-context-{context}", model.version);
}
