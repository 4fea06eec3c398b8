//! A model's folder, on this machine or on the hub: reads its small files and the headers of its weights, but no tensors.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use futures::{StreamExt, TryStreamExt, stream};
use helixflow_engine::gguf::GgufFile;
use helixflow_engine::safetensors::{SafetensorsFile, header_length};
use helixflow_model::{AdapterWeights, Bytes, FolderFile, ModelSource};

use crate::weights::disk::checksums::ChecksumCache;
use crate::weights::disk::files::{self, Sha256};
use crate::weights::error::FetchError;
use crate::weights::progress::ProgressReporter;
use crate::weights::settings::FetchSettings;
use crate::weights::source::limits::{HeaderBudget, check_file};
use crate::weights::source::selection::{
    self, FileSizes, INDEX, MAX_SMALL_BYTES, MODULES, SAFETENSORS, SelectionError,
};
use crate::weights::transfer::hub_client::{HubClient, Wanted};
use crate::weights::transfer::repository::{self, ListedFile, join};

/// Requests to the hub at the same time. The largest models have hundreds of files, and each header takes two requests.
const CONCURRENT_READS: usize = 32;
/// The sizes with which the start of a GGUF file is read until it contains the header, which has the vocabulary.
pub(crate) const GGUF_HEADER_SIZES: [u64; 6] = [256 << 10, 4 << 20, 8 << 20, 16 << 20, 64 << 20, 256 << 20];

/// The contents of the files of a model other than its weights, by their paths.
pub(crate) type SmallFiles = BTreeMap<String, Vec<u8>>;

/// The files of a folder.
pub(crate) struct ModelFolder {
    files: BTreeMap<String, ListedFile>,
    place: Place,
}

enum Place {
    Disk(PathBuf, ChecksumCache),
    Hub { hub: Box<HubClient>, commit: String, folder: String },
}

impl ModelFolder {
    /// Lists a folder of this machine.
    pub(crate) fn on_disk(path: &Path, checksums: ChecksumCache) -> Result<Self, FetchError> {
        let path = files::absolute(path)?;
        let listed = |(path, size)| (path, ListedFile { size, sha256: None });
        Ok(Self {
            files: files::list(&path)?.into_iter().map(listed).collect(),
            place: Place::Disk(path, checksums),
        })
    }

    /// Lists a folder of a repository.
    pub(crate) async fn on_hub(
        repo: &str,
        revision: &str,
        folder: &str,
        settings: &FetchSettings,
    ) -> Result<Self, FetchError> {
        let hub = Box::new(HubClient::new(settings, repo)?);
        let commit = repository::commit(&hub, revision).await?;
        let files = repository::list(&hub, &commit, folder).await?;
        Ok(Self { files, place: Place::Hub { hub, commit, folder: folder.to_owned() } })
    }

    /// Returns the source of one of its files, or of the folder itself.
    pub(crate) fn source(&self, file: Option<&str>) -> ModelSource {
        match &self.place {
            Place::Disk(path, _) => ModelSource::Path(
                file.map_or_else(|| path.clone(), |file| path.join(file)).display().to_string(),
            ),
            Place::Hub { hub, commit, folder } => ModelSource::Hf {
                repo: hub.repo.clone(),
                revision: commit.clone(),
                file: file.map_or_else(|| folder.clone(), |file| join(folder, file)),
            },
        }
    }

    /// Returns the paths of all its files.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &String> {
        self.files.keys()
    }

    /// Returns whether the folder has weights in safetensors format.
    pub(crate) fn has_safetensors(&self) -> bool {
        selection::has_safetensors(&self.sizes())
    }

    /// Returns the paths of the safetensors model.
    pub(crate) async fn select_safetensors(&self) -> Result<BTreeSet<String>, FetchError> {
        let lists = self
            .read_small([INDEX, MODULES].into_iter().filter(|name| self.files.contains_key(*name)))
            .await?;
        let list = |name| lists.get(name).map(Vec::as_slice);
        selection::select_safetensors(&self.sizes(), list(INDEX), list(MODULES))
            .map_err(|error| self.error(error))
    }

    /// Returns the paths of the parts of a GGUF model.
    pub(crate) fn select_gguf(&self, wanted: Option<&str>) -> Result<Vec<String>, FetchError> {
        selection::select_gguf(&self.sizes(), wanted).map_err(|error| self.error(error))
    }

    /// Reads the given files, except weights.
    pub(crate) async fn read_small(
        &self,
        paths: impl Iterator<Item = &str>,
    ) -> Result<SmallFiles, FetchError> {
        let read = async |path: &str| {
            let content = self.read(path, 0..self.size(path).min(MAX_SMALL_BYTES)).await?;
            check_file(path, &content)?;
            Ok((path.to_owned(), content))
        };

        let paths = paths.filter(|path| !path.ends_with(SAFETENSORS));
        stream::iter(paths).map(read).buffered(CONCURRENT_READS).try_collect().await
    }

    /// Reads the headers of those of the files that are the model's weights.
    pub(crate) async fn read_headers(
        &self,
        paths: &BTreeSet<String>,
    ) -> Result<Vec<SafetensorsFile>, FetchError> {
        let budget = HeaderBudget::default();
        let read = async |path: &String| {
            Ok(SafetensorsFile::from_header(path, &self.read_header(path, &budget).await?, self.size(path))?)
        };
        let weights = paths.iter().filter(|path| is_weights(path));
        stream::iter(weights).map(read).buffered(CONCURRENT_READS).try_collect().await
    }

    async fn read_header(&self, path: &str, budget: &HeaderBudget) -> Result<Vec<u8>, FetchError> {
        let size = self.size(path);
        let mut header = self.read(path, 0..size.min(8)).await?;
        let length = header_size(path, &header, size)?;
        budget.take(length)?;
        header.extend(self.read(path, 8..length).await?);
        Ok(header)
    }

    /// Returns whether the folder has an adapter, and no weights of a whole model.
    pub(crate) fn is_adapter(&self) -> bool {
        let [config, tensors] = AdapterWeights::FILES;
        self.files.contains_key(config) && !self.paths().any(|path| is_weights(path) && path != tensors)
    }

    /// Checks the header of a safetensors file, and returns its keys.
    pub(crate) async fn tensor_names(&self, path: &str) -> Result<Vec<String>, FetchError> {
        let header = self.read_header(path, &HeaderBudget::default()).await?;
        SafetensorsFile::from_header(path, &header, self.size(path))?;
        let tensors: BTreeMap<String, serde::de::IgnoredAny> =
            serde_json::from_slice(header.get(8..).unwrap_or_default()).unwrap_or_default();
        Ok(tensors.into_keys().collect())
    }

    /// Reads the headers of the parts of a GGUF model.
    pub(crate) async fn read_gguf(&self, parts: &[String]) -> Result<GgufFile, FetchError> {
        let budget = HeaderBudget::default();
        let read = async |path: &String| {
            let size = self.size(path);
            let mut start = Vec::new();
            let mut ends = GGUF_HEADER_SIZES.into_iter().map(|end| end.min(size)).peekable();
            loop {
                let end = ends.next().unwrap_or(size);

                // The first read of each part is too small to matter.
                budget.take(if start.is_empty() { 0 } else { end - start.len() as u64 })?;
                start.extend(self.read(path, start.len() as u64..end).await?);

                match GgufFile::from_header(start.clone(), size) {
                    Err(error) if error.needs_more_bytes() && ends.peek().is_some() => {}
                    header => return Ok::<_, FetchError>(header?),
                }
            }
        };
        Ok(GgufFile::join(stream::iter(parts).map(read).buffered(CONCURRENT_READS).try_collect().await?)?)
    }

    /// Returns these files with their hashes. Weights on this machine are read for that; the hub lists the hashes of its own.
    pub(crate) async fn manifest(
        &self,
        paths: impl Iterator<Item = &String>,
        small: &SmallFiles,
        reporter: &ProgressReporter,
    ) -> Result<Vec<FolderFile>, FetchError> {
        let paths: Vec<&String> = paths.collect();
        let total = Bytes(paths.iter().map(|path| self.size(path)).fold(0, u64::saturating_add));
        let reporter = reporter.group(total);
        let mut manifest = Vec::with_capacity(paths.len());
        for path in paths {
            let size = self.size(path);
            let listed = self.files.get(path).and_then(|file| file.sha256.clone());
            let sha256 = match (small.get(path), listed, &self.place) {
                (Some(content), listed, _) => check_listed(Sha256::of(content), listed)?,
                (None, Some(listed), _) => listed,
                (None, None, Place::Disk(folder, checksums)) => {
                    checksums.sha256(&folder.join(path), &reporter.part())?
                }
                (None, None, Place::Hub { .. }) if size <= MAX_SMALL_BYTES => {
                    Sha256::of(&self.read(path, 0..size).await?)
                }
                (None, None, Place::Hub { hub, .. }) => {
                    return Err(FetchError::NotAHub { url: hub.api_url("tree") });
                }
            };
            manifest.push(FolderFile { path: path.clone(), size: Bytes(size), sha256 });
        }

        Ok(manifest)
    }

    /// Returns whether the folder has these files, each at its size.
    pub(crate) fn has_all(&self, files: &[FolderFile]) -> bool {
        files.iter().all(|file| self.files.get(&file.path).is_some_and(|own| own.size == file.size.0))
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Vec<u8>, FetchError> {
        match &self.place {
            _ if range.is_empty() => Ok(Vec::new()),
            Place::Disk(folder, _) => files::read(&folder.join(path), range),
            Place::Hub { hub, commit, folder } => {
                Ok(hub.read(&hub.file_url(commit, &join(folder, path)), Wanted::Range(range)).await?.1)
            }
        }
    }

    fn size(&self, path: &str) -> u64 {
        self.files.get(path).map_or(0, |file| file.size)
    }

    fn sizes(&self) -> FileSizes {
        self.files.iter().map(|(path, file)| (path.clone(), file.size)).collect()
    }

    fn error(&self, source: SelectionError) -> FetchError {
        let folder = match &self.place {
            Place::Disk(path, _) => path.display().to_string(),
            Place::Hub { hub, folder, .. } => join(&hub.repo, folder).trim_end_matches('/').to_owned(),
        };
        FetchError::Folder { folder, source }
    }
}

/// Returns the size of a safetensors header, given the first eight bytes of the file.
pub(crate) fn header_size(file: &str, start: &[u8], file_size: u64) -> Result<u64, FetchError> {
    let size = header_length(start.try_into().unwrap_or_default(), file_size);
    size.map_err(|source| FetchError::SafetensorsHeader { file: file.to_owned(), source })
}

fn check_listed(actual: String, listed: Option<String>) -> Result<String, FetchError> {
    match listed {
        Some(expected) if expected != actual => Err(FetchError::HashMismatch { expected, actual }),
        _ => Ok(actual),
    }
}

/// Returns whether a file of a folder has weights of the model itself, and not of a module in a sub-folder.
pub(crate) fn is_weights(path: &str) -> bool {
    path.ends_with(SAFETENSORS) && !path.contains('/')
}

/// Returns the hash of a model that is a folder: that of the output of `sha256sum` for its files.
pub(crate) fn manifest_sha256(files: &[FolderFile]) -> String {
    let lines: String = files.iter().map(|file| format!("{}  {}\n", file.sha256, file.path)).collect();
    Sha256::of(lines.as_bytes())
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a test writes real files")]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use super::*;

    #[tokio::test]
    async fn the_headers_of_a_model_have_a_limit_together() {
        let folder = tempfile::tempdir().unwrap();
        let length = 90 << 20;
        let paths: BTreeSet<String> = (0..3).map(|part| format!("{part}.safetensors")).collect();
        let name = "x".repeat(length - r#"{"__metadata__":""}"#.len());
        for path in &paths {
            let mut file = File::create(folder.path().join(path)).unwrap();
            file.write_all(&length.to_le_bytes()).unwrap();
            write!(file, r#"{{"__metadata__":"{name}"}}"#).unwrap();
        }

        let folder = ModelFolder::on_disk(folder.path(), ChecksumCache::default()).unwrap();
        let error = folder.read_headers(&paths).await.unwrap_err().to_string();
        assert!(error.contains("more than 256 MiB of headers"), "{error}");
    }
}
