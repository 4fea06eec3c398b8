//! Model files in an object store: fetches the blocks of a file or of a chunk, and pushes a file.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use helixflow_checkpoints::{Block, PushedModel, Store, TRANSFERS, Uploaded};
use helixflow_engine::gguf::GgufFile;
use helixflow_model::{ModelSpec, WeightChunk};
use tokio::sync::watch;

use super::partial_file::{FetchJob, PartialFile};
use crate::weights::disk::files;
use crate::weights::error::FetchError;
use crate::weights::progress::{FetchProgress, FetchStage, run_on_thread};

/// Fetches what the partial file lacks. Blocks that the file of an `earlier` version has too are copied from there, and a whole file takes
/// the place of that link.
pub(crate) async fn fetch_stored(
    job: &FetchJob,
    address: &str,
    earlier: &Path,
) -> Result<PathBuf, FetchError> {
    let store = Store::open(address)?;
    let chunks = if job.is_chunk() {
        vec![job.sha256.clone()]
    } else {
        store.chunks(&job.sha256).await?.into_iter().map(|chunk| chunk.sha256).collect()
    };

    let mut partial = PartialFile::resume(job)?;
    let mut end = 0_u64;
    let locate = |block: Block| {
        let start = end;
        end = end.saturating_add(block.size);
        (start, block)
    };
    let mut blocks: Vec<(u64, Block)> = store.blocks(chunks).await?.into_iter().map(locate).collect();
    blocks.retain(|(start, block)| start.saturating_add(block.size) > partial.written);

    let earlier_file = files::open(earlier).ok();
    let get = async |(start, block): (u64, Block)| {
        let before_end = job.model_size.saturating_sub(job.offset.saturating_add(start));
        match earlier_file.as_ref().and_then(|file| copy_from(file, before_end, &block)) {
            Some(content) => Ok((start, content)),
            None => store.get_block(&block).await.map(|content| (start, content)),
        }
    };

    let mut contents = stream::iter(blocks).map(get).buffered(TRANSFERS);
    while let Some((start, content)) = contents.try_next().await? {
        let known = usize::try_from(partial.written - start).unwrap_or(usize::MAX);
        partial.append(content.get(known..).unwrap_or_default(), FetchStage::Downloading)?;
    }

    let fetched = partial.finish()?;
    if !job.is_chunk() && (earlier.is_symlink() || !earlier.exists()) {
        files::link(&fetched, earlier)?;
    }

    Ok(fetched)
}

/// Versions with the same tensors have them equally far from the end, whatever their headers say.
fn copy_from(file: &File, before_end: u64, block: &Block) -> Option<Bytes> {
    let start = file.metadata().ok()?.len().checked_sub(before_end)?;
    let mut content = vec![0; usize::try_from(block.size).ok().filter(|_| block.size <= before_end)?];
    file.read_exact_at(&mut content, start).ok()?;
    block.is(&content).then(|| content.into())
}

/// Uploads what a store lacks of a model's file. With `verify` it also replaces what is damaged there.
pub async fn push(
    spec: &ModelSpec,
    chunks: &[WeightChunk],
    file: &Path,
    store: &Store,
    verify: bool,
    progress: &watch::Sender<FetchProgress>,
) -> Result<Uploaded, FetchError> {
    let mut tensors: Vec<u64> =
        GgufFile::open(file)?.tensors().map(|(_, tensor)| tensor.range.start as u64).collect();
    tensors.sort_unstable();

    let spec = spec.clone();
    let chunks = chunks.to_vec();
    let file = file.to_owned();
    let store = store.clone();
    run_on_thread(progress, spec.size, async move |reporter| {
        let open = |offset| Ok(files::open_model(&file, offset)?);
        let model = PushedModel { spec: &spec, chunks: &chunks, tensors: &tensors, open: &open, verify };
        Ok(store.push(&model, |done| reporter.report(FetchStage::Uploading, done)).await?)
    })
    .await
}
