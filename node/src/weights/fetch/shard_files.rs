//! The files that a shard is loaded from: a whole model file, a folder, or the chunks with its layers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use futures::{StreamExt, TryStreamExt, stream};
use helixflow_engine::gguf::GgufFile;
use helixflow_engine::safetensors::{SafetensorsFile, SafetensorsModel};
use helixflow_model::{Bytes, FolderFile, Quantization};

use crate::weights::disk::checksums::ChecksumCache;
use crate::weights::disk::files;
use crate::weights::error::FetchError;
use crate::weights::models::folder::{SmallFiles, is_weights};
use crate::weights::progress::{HASHING_THREADS, ProgressReporter};
use crate::weights::source::limits::check_file;
use crate::weights::source::selection::MAX_SMALL_BYTES;

/// The files of a shard.
#[derive(Debug)]
pub(crate) enum ShardFiles {
    /// A GGUF file, or the first of its parts.
    Whole(PathBuf),
    /// The start of a GGUF file of this size, and further chunks with their offsets.
    Chunks {
        size: u64,
        start: PathBuf,
        others: Vec<(u64, PathBuf)>,
    },
    Folder(FolderFiles),
}

/// The files of a safetensors model.
#[derive(Debug)]
pub(crate) struct FolderFiles {
    pub(super) path: PathBuf,
    /// The paths of the model's files in the folder.
    pub(super) paths: BTreeSet<String>,
    /// The weights of which the folder has no whole file, by their paths.
    pub(super) ranges: BTreeMap<String, FileRanges>,
    pub(super) quantization: Quantization,
    pub(super) check: Option<FolderCheck>,
}

/// The header and some byte ranges of a safetensors file.
#[derive(Debug)]
pub(super) struct FileRanges {
    pub(super) size: u64,
    pub(super) header: PathBuf,
    pub(super) chunks: Vec<(Range<u64>, PathBuf)>,
}

/// A model whose tensors can be read, as far as the shard has them.
pub(crate) enum OpenModel {
    Gguf(GgufFile),
    Safetensors(Box<SafetensorsModel>, SmallFiles),
}

impl ShardFiles {
    /// Returns the model's file or folder, for a shard that has all layers.
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Whole(path) | Self::Chunks { start: path, .. } | Self::Folder(FolderFiles { path, .. }) => {
                path
            }
        }
    }

    /// Takes the verification that is still due. The shard must not serve before it has passed.
    pub(crate) fn take_check(&mut self) -> Option<FolderCheck> {
        if let Self::Folder(folder) = self { folder.check.take() } else { None }
    }

    /// Opens the files for the built-in engine.
    pub(crate) fn open(&self) -> Result<OpenModel, FetchError> {
        Ok(match self {
            Self::Whole(path) => OpenModel::Gguf(GgufFile::open(path)?),
            Self::Chunks { size, start, others } => {
                let mut file = GgufFile::open_start(start, position(*size))?;
                others.iter().try_for_each(|(offset, path)| file.add_chunk(position(*offset), path))?;
                OpenModel::Gguf(file)
            }
            Self::Folder(folder) => OpenModel::Safetensors(Box::new(folder.open()?), folder.small_files()?),
        })
    }
}

impl FolderFiles {
    /// Reads the configuration, the tokenizer and the chat template.
    pub(crate) fn small_files(&self) -> Result<SmallFiles, FetchError> {
        let paths = self.paths.iter().filter(|path| path.ends_with(".json") || path.ends_with(".jinja"));
        let read = |path: &String| {
            let content = files::read(&self.path.join(path), 0..MAX_SMALL_BYTES)?;
            check_file(path, &content)?;
            Ok((path.clone(), content))
        };
        paths.map(read).collect()
    }

    pub(super) fn open(&self) -> Result<SafetensorsModel, FetchError> {
        let open = |name: &String| -> Result<SafetensorsFile, FetchError> {
            let Some(FileRanges { size, header, chunks }) = self.ranges.get(name) else {
                return Ok(SafetensorsFile::open(name, &self.path.join(name))?);
            };
            let mut file = SafetensorsFile::from_header(name, &files::read(header, 0..*size)?, *size)?;
            chunks.iter().try_for_each(|(range, path)| file.add_chunk(range.clone(), path))?;
            Ok(file)
        };
        let weights =
            self.paths.iter().filter(|path| is_weights(path)).map(open).collect::<Result<_, _>>()?;
        Ok(SafetensorsModel::new(&self.small_files()?, weights, self.quantization)?)
    }
}

/// Offsets of a file that this machine can map.
pub(super) fn position(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

/// The verification of a folder on this machine, which can run while the weights are loaded.
#[derive(Debug)]
pub(crate) struct FolderCheck {
    files: Vec<(PathBuf, String)>,
    size: Bytes,
    checksums: ChecksumCache,
}

impl FolderCheck {
    /// Checks the sizes of the files.
    pub(super) fn new(
        folder: &Path,
        manifest: &[FolderFile],
        checksums: &ChecksumCache,
    ) -> Result<Self, FetchError> {
        let file = |file: &FolderFile| match folder.join(&file.path) {
            path if files::size(&path) == Some(file.size.0) => Ok((path, file.sha256.clone())),
            path => Err(FetchError::FolderChanged { path }),
        };

        let size = Bytes(manifest.iter().map(|file| file.size.0).fold(0, u64::saturating_add));
        Ok(Self {
            files: manifest.iter().map(file).collect::<Result<_, _>>()?,
            size,
            checksums: checksums.clone(),
        })
    }

    /// Checks the hashes of the files.
    pub(crate) async fn run(self, reporter: &ProgressReporter) -> Result<(), FetchError> {
        let group = reporter.group(self.size);
        let check = |(path, sha256): (PathBuf, String)| {
            let checksums = self.checksums.clone();
            group.part().on_thread(async move |reporter| {
                if checksums.sha256(&path, &reporter)? == sha256 {
                    Ok(())
                } else {
                    Err(FetchError::FolderChanged { path })
                }
            })
        };
        stream::iter(self.files).map(check).buffer_unordered(HASHING_THREADS).try_collect().await
    }
}
