//! Identifies a model file on this machine: its id, its hash, and those of its chunks.

use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;

use helixflow_engine::gguf::Cut;
use helixflow_model::{Bytes, FolderFile, ModelId, ModelSource, WeightChunk};
use helixflow_proto::file_names::id_of_file;
use tokio::sync::watch;

use crate::weights::disk::checksums::{ChecksumCache, Checksums, FileVersion};
use crate::weights::disk::files::{self, Sha256};
use crate::weights::error::FetchError;
use crate::weights::progress::{FetchProgress, FetchStage, ProgressReporter, run_on_thread};
use crate::weights::settings::FetchSettings;

/// Blocks that have been read and wait for the thread that hashes the whole file.
const QUEUED_BLOCKS: usize = 16;

/// The files of a model, and where they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelWeights {
    /// The id that their name gives.
    pub id: ModelId,
    /// The SHA-256 of the file, or of the list of files.
    pub sha256: String,
    /// The total size of the model's files.
    pub size: Bytes,
    /// The source of the model's files.
    pub source: ModelSource,
    /// The files of a folder; empty for a single file.
    pub files: Vec<FolderFile>,
}

/// Identifies a file on this machine. Its id is the file's name as given, also that of a link. Its chunks begin at the cuts,
/// unless there are too many.
///
/// Reads the whole file once, unless its checksums are known. Dropping the future cancels that.
pub async fn local_model(
    file: &Path,
    cuts: &[Cut],
    settings: &FetchSettings,
    progress: &watch::Sender<FetchProgress>,
) -> Result<(ModelWeights, Vec<WeightChunk>), FetchError> {
    let path = files::absolute(file)?;
    let source = ModelSource::Path(text(&path)?.to_owned());
    let size = Bytes(files::model_size(&path)?);
    let cuts = if cuts.len() < WeightChunk::MAX_COUNT { cuts.to_vec() } else { Vec::new() };
    let cache = ChecksumCache::new(None, settings);
    let hash = async move |reporter| {
        // The version of one file says nothing about a model in several.
        let version = FileVersion::of(&path).filter(|_| files::size(&path) == Some(size.0));
        let known = version.as_ref().and_then(|version| cache.get(version));
        match known.filter(|stored| has_cuts(&stored.chunks, &cuts)) {
            Some(known) => Ok(known),
            None => hash_chunks(&path, &cuts, &reporter).inspect(|found| cache.insert(&path, version, found)),
        }
    };

    let Checksums { sha256, chunks } = run_on_thread(progress, size, hash).await?;
    let size = Bytes(chunks.iter().map(|chunk| chunk.size.0).sum());
    Ok((ModelWeights { id: model_id(file)?, sha256, size, source, files: Vec::new() }, chunks))
}

/// Returns the id of a folder on this machine.
pub(crate) fn folder_id(folder: &Path) -> Result<ModelId, FetchError> {
    let path = files::absolute(folder)?;
    text(&path)?;
    // Its name has no ending, but often a version with a point. "." has no name at all.
    let named = if folder.file_name().is_some() { folder } else { &path };
    model_id(&named.with_added_extension("folder"))
}

fn has_cuts(chunks: &[WeightChunk], cuts: &[Cut]) -> bool {
    let mut offset = 0;
    let mut is_at = |(pair, cut): (&[WeightChunk], &Cut)| {
        offset += pair[0].size.0;
        (offset, pair[1].layer) == (cut.offset as u64, cut.layer)
    };
    chunks.len() == cuts.len() + 1 && chunks.windows(2).zip(cuts).all(&mut is_at)
}

/// Reads a file once, and hashes it on one thread and each chunk of it on another.
fn hash_chunks(path: &Path, cuts: &[Cut], reporter: &ProgressReporter) -> Result<Checksums, FetchError> {
    let (sender, blocks) = mpsc::sync_channel::<Arc<[u8]>>(QUEUED_BLOCKS);
    let hash_whole = move || {
        let mut whole = Sha256::new();
        blocks.iter().for_each(|block| whole.update(&block));
        whole.finish()
    };

    thread::scope(|scope| {
        let whole = thread::Builder::new().name("hasher".to_owned()).spawn_scoped(scope, hash_whole);
        let whole = whole.map_err(|error| FetchError::file("start a thread to hash", path, error))?;
        let forward = move |block: &[u8]| drop(sender.send(block.into()));
        let chunks = read_chunks(path, files::open_model(path, 0)?, cuts, reporter, forward)?;
        Ok(Checksums { sha256: whole.join().map_err(|_| FetchError::Cancelled)?, chunks })
    })
}

/// Hashes each chunk of a file, and passes on all that it reads.
fn read_chunks(
    path: &Path,
    file: impl Read,
    cuts: &[Cut],
    reporter: &ProgressReporter,
    forward: impl Fn(&[u8]),
) -> Result<Vec<WeightChunk>, FetchError> {
    let mut read = 0;
    let mut chunks = Vec::new();
    let mut chunk = Sha256::new();
    let mut start = 0;

    let push = |chunks: &mut Vec<WeightChunk>, size, digest: &mut Sha256| {
        // The first chunk is the header, which is before the first cut.
        let layer = chunks.len().checked_sub(1).and_then(|cut| cuts.get(cut)?.layer);
        chunks.push(WeightChunk { size: Bytes(size), sha256: digest.finish(), layer });
    };

    let read_error = |error| FetchError::file("read", path, error);
    files::read_blocks(file, read_error, |mut block| {
        reporter.check_cancelled()?;
        forward(block);

        while !block.is_empty() {
            let end = cuts.get(chunks.len()).map_or(u64::MAX, |cut| cut.offset as u64);
            let length = usize::try_from(end - read).unwrap_or(usize::MAX).min(block.len());
            let (this, next) = block.split_at(length);
            chunk.update(this);
            block = next;
            read += length as u64;

            if read == end {
                push(&mut chunks, read - start, &mut chunk);
                start = read;
            }
        }

        reporter.report(FetchStage::Checking, read);
        Ok(())
    })?;

    push(&mut chunks, read - start, &mut chunk);
    reporter.report(FetchStage::Ready, read);
    Ok(chunks)
}

fn model_id(path: &Path) -> Result<ModelId, FetchError> {
    id_of_file(path).map_err(|error| invalid_path(path, error))
}

fn text(path: &Path) -> Result<&str, FetchError> {
    path.to_str().ok_or_else(|| invalid_path(path, "its path is not UTF-8; move it elsewhere"))
}

fn invalid_path(path: &Path, problem: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> FetchError {
    let source = io::Error::new(io::ErrorKind::InvalidInput, problem);
    FetchError::file("derive a model id from", path, source)
}
