//! Fetches a model that is a folder: safetensors with their small files, or a GGUF model in several parts.
//!
//! A folder on this machine is verified and used in place. Files of the hub are stored by their hashes, like all weights, and a
//! folder of links to them has the repository's layout.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use helixflow_model::{Bytes, FolderFile, LayerRange, ModelSource, ModelSpec};

use super::downloads::Downloads;
use super::error::FetchError;
use super::fetch::{Fetcher, ModelFile};
use super::files;
use super::folder::{ModelFolder, header_size, is_weights};
use super::progress::ProgressReporter;
use super::repository::join;
use super::shard_files::{FileRanges, FolderFiles, ShardFiles};
use super::source::is_path;

/// The files that every folder of an earlier release has. They were downloaded after the weights.
const LAST_FILES: [&str; 2] = ["tokenizer.json", "tokenizer_config.json"];

/// The format of a model's weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WeightFormat {
    Gguf,
    Safetensors,
}

impl WeightFormat {
    pub(crate) fn of(spec: &ModelSpec) -> Self {
        let is_unlisted = spec.files.is_empty() && is_folder(spec);
        if spec.has_safetensors() || is_unlisted { Self::Safetensors } else { Self::Gguf }
    }
}

/// Returns whether the model is a folder. One that an earlier release added has no list of files.
pub(super) fn is_folder(spec: &ModelSpec) -> bool {
    let is_repository =
        |source: &ModelSource| matches!(source, ModelSource::Hf { file, .. } if file.is_empty());
    !spec.files.is_empty() || on_disk(&spec.sources).is_some() || spec.sources.iter().any(is_repository)
}

fn on_disk(sources: &[ModelSource]) -> Option<&Path> {
    sources.iter().find_map(|source| match source {
        ModelSource::Path(path) => Some(Path::new(path)).filter(|path| path.is_dir()),
        ModelSource::Pypi { .. } | ModelSource::Hf { .. } | ModelSource::Store(_) => None,
    })
}

/// Ensures that this machine has the model's files; of safetensors weights only these layers, if some are given.
pub(super) async fn fetch_folder(
    model: &Fetcher,
    spec: &ModelSpec,
    layers: Option<LayerRange>,
    downloads: Downloads,
) -> Result<ShardFiles, FetchError> {
    let (path, quantization) = (folder_path(model), spec.quantization.unwrap_or_default());
    let mut manifest = spec.files.clone();
    if manifest.is_empty() {
        if let Some(paths) = earlier_folder(model, &path).await {
            return Ok(ShardFiles::Folder(FolderFiles {
                path,
                paths,
                ranges: BTreeMap::new(),
                quantization,
            }));
        }
        manifest = list_earlier_repository(model, &downloads.reporter).await?;
    }
    let paths = manifest.iter().map(|file| file.path.clone()).collect();
    let folder = FolderFiles { path, paths, ranges: BTreeMap::new(), quantization };
    let fetchers = manifest.iter().map(|file| Ok((file.path.clone(), file_fetcher(model, file)?)));
    let mut fetch = FolderFetch { fetchers: fetchers.collect::<Result<_, FetchError>>()?, folder, downloads };
    match layers.filter(|_| spec.has_safetensors()) {
        _ if on_disk(&spec.sources).is_some() => {
            verify(&fetch.folder.path, &manifest, &fetch.downloads.reporter)?;
        }
        Some(layers) => fetch.fetch_layers(layers).await?,
        None => fetch.fetch_whole_files(|_, _| true).await?,
    }
    Ok(match manifest.first().filter(|_| WeightFormat::of(spec) == WeightFormat::Gguf) {
        Some(first) => ShardFiles::Whole(fetch.folder.path.join(&first.path)),
        None => ShardFiles::Folder(fetch.folder),
    })
}

/// Returns the folder that engines read.
fn folder_path(model: &Fetcher) -> PathBuf {
    let of_repository = model.file.sources.iter().find_map(|source| match source {
        ModelSource::Hf { repo, revision, file } => {
            Some(join(&format!("{}@{revision}", repo.replace('/', "--")), file))
        }
        _ => None,
    });
    let name = of_repository.unwrap_or_else(|| format!("{}.folder", model.file.sha256));
    on_disk(&model.file.sources).map_or_else(|| model.dir.join(name.trim_end_matches('/')), Path::to_owned)
}

fn file_fetcher(
    model: &Fetcher,
    FolderFile { path, size, sha256 }: &FolderFile,
) -> Result<Fetcher, FetchError> {
    let source = |source: &ModelSource| match source.clone() {
        ModelSource::Path(folder) => Some(ModelSource::Path(join(&folder, path))),
        ModelSource::Hf { repo, revision, file } => {
            Some(ModelSource::Hf { repo, revision, file: join(&file, path) })
        }
        ModelSource::Pypi { .. } | ModelSource::Store(_) => None,
    };
    let sources = model.file.sources.iter().filter_map(source).collect();
    let file = ModelFile { id: model.file.id.clone(), sha256: sha256.clone(), size: size.0, sources };
    file.check()?;
    if is_path(path) { Ok(Fetcher { file, ..model.clone() }) } else { Err(FetchError::InvalidPath(file.id)) }
}

/// Checks the files of a folder on this machine.
fn verify(folder: &Path, manifest: &[FolderFile], reporter: &ProgressReporter) -> Result<(), FetchError> {
    let group = reporter.group(Bytes(manifest.iter().map(|file| file.size.0).fold(0, u64::saturating_add)));
    for file in manifest {
        let path = folder.join(&file.path);
        if files::size(&path) != Some(file.size.0) || files::sha256(&path, &group.part())? != file.sha256 {
            return Err(FetchError::FolderChanged { path });
        }
    }
    Ok(())
}

/// Returns the files of a complete folder that an earlier release added. Its hash covers a vocabulary that this release no longer
/// converts, so it is not verified.
async fn earlier_folder(model: &Fetcher, path: &Path) -> Option<BTreeSet<String>> {
    let folder = ModelFolder::on_disk(path).ok().filter(ModelFolder::has_safetensors)?;
    let paths = folder.select_safetensors().await.ok()?;
    let is_complete =
        on_disk(&model.file.sources).is_some() || LAST_FILES.iter().all(|name| paths.contains(*name));
    // Links to evicted files lead nowhere, and so are not listed.
    paths
        .iter()
        .filter_map(|file| files::open(&path.join(file)).ok())
        .for_each(|file| files::mark_used(&file));
    is_complete.then_some(paths)
}

/// Asks the hub for the files of a repository that an earlier release added.
async fn list_earlier_repository(
    model: &Fetcher,
    reporter: &ProgressReporter,
) -> Result<Vec<FolderFile>, FetchError> {
    let folder = match model.file.sources.iter().find(|source| matches!(source, ModelSource::Hf { .. })) {
        Some(ModelSource::Hf { repo, revision, file }) => {
            ModelFolder::on_hub(repo, revision, file, &model.settings).await?
        }
        _ => return Err(FetchError::FolderChanged { path: folder_path(model) }),
    };
    let paths = folder.select_safetensors().await?;
    folder.manifest(paths.iter(), &BTreeMap::new(), reporter).await
}

/// The download of a folder.
struct FolderFetch {
    /// For each file, by its path.
    fetchers: BTreeMap<String, Fetcher>,
    folder: FolderFiles,
    downloads: Downloads,
}

impl FolderFetch {
    /// Fetches the wanted files, and links them into the folder.
    async fn fetch_whole_files(
        &mut self,
        is_wanted: impl Fn(&str, &Fetcher) -> bool,
    ) -> Result<(), FetchError> {
        let wanted: Vec<_> =
            self.fetchers.iter().filter(|(path, fetcher)| is_wanted(path, fetcher)).collect();
        let jobs =
            wanted.iter().map(|(_, fetcher)| (*fetcher, fetcher.whole_file(self.downloads.reporter.clone())));
        let jobs = jobs.collect();
        for ((path, _), stored) in wanted.iter().zip(self.downloads.fetch_all(jobs).await?) {
            let link = self.folder.path.join(path);
            files::create_dir(link.parent().unwrap_or(&self.folder.path))?;
            files::link(&stored, &link)?;
        }
        Ok(())
    }

    /// Fetches the small files, the headers, and the byte ranges of these layers. A range belongs to one layer, so it is used
    /// again when the model is split differently.
    async fn fetch_layers(&mut self, layers: LayerRange) -> Result<(), FetchError> {
        let lacking =
            self.fetchers.iter().filter(|(path, fetcher)| is_weights(path) && !fetcher.has_whole_file());
        let lacking: BTreeSet<String> = lacking.map(|(path, _)| path.clone()).collect();
        self.fetch_whole_files(|path, _| !lacking.contains(path)).await?;
        for (path, fetcher) in self.fetchers.iter().filter(|(path, _)| lacking.contains(*path)) {
            let (size, reporter) = (fetcher.file.size, self.downloads.reporter.clone());
            let prefix =
                self.downloads.fetch(fetcher, fetcher.range(&(0..size.min(8)), reporter.clone())).await?;
            let length = header_size(path, &files::read(&prefix, 0..8)?, size)?;
            let header = self.downloads.fetch(fetcher, fetcher.range(&(0..length), reporter)).await?;
            self.folder.ranges.insert(path.clone(), FileRanges { size, header, chunks: Vec::new() });
        }
        let model = self.folder.open()?;
        let ranges = (layers.first..layers.end)
            .flat_map(|first| model.byte_ranges(LayerRange { first, end: first + 1 }));
        let mut ranges: Vec<(String, Range<u64>)> =
            ranges.filter(|(path, _)| lacking.contains(path)).collect();
        ranges.sort_by_key(|(path, range)| (path.clone(), range.start, range.end));
        ranges.dedup();
        let jobs = ranges.iter().filter_map(|(path, range)| {
            let fetcher = self.fetchers.get(path)?;
            Some((fetcher, fetcher.range(range, self.downloads.reporter.clone())))
        });
        let jobs = jobs.collect();
        let chunks = self.downloads.fetch_all(jobs).await?;
        for ((path, range), chunk) in ranges.into_iter().zip(chunks) {
            self.folder.ranges.entry(path).and_modify(|file| file.chunks.push((range, chunk)));
        }
        Ok(())
    }
}
