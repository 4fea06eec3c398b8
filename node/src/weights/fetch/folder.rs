//! Fetches a model that is a folder: safetensors with their small files, or a GGUF model in several parts.
//!
//! A folder on this machine is verified and used in place. Files of the hub are stored by their hashes, like all weights, and a
//! folder of links to them has the repository's layout.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use helixflow_model::{FolderFile, LayerRange, ModelSource, ModelSpec, WeightFormat};
use helixflow_proto::file_names::is_path;

use super::downloads::Downloads;
use super::fetcher::{Fetcher, ModelFile};
use super::shard_files::{FileRanges, FolderCheck, FolderFiles, ShardFiles};
use crate::weights::disk::files;
use crate::weights::error::FetchError;
use crate::weights::models::folder::{ModelFolder, header_size, is_weights};
use crate::weights::models::unlisted_folder;
use crate::weights::transfer::repository::join;

/// Returns the format of a model's weights.
pub(crate) fn weight_format(spec: &ModelSpec) -> WeightFormat {
    let is_unlisted = spec.files.is_empty() && is_folder(spec);
    if spec.has_safetensors() || is_unlisted { WeightFormat::Safetensors } else { WeightFormat::Gguf }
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

/// Ensures that this machine has the model's files; of safetensors weights only these layers, if some are given. The
/// caller must run the check that the result may have.
pub(super) async fn fetch_folder(
    model: &Fetcher,
    spec: &ModelSpec,
    layers: Option<LayerRange>,
    downloads: &mut Downloads,
) -> Result<ShardFiles, FetchError> {
    let path = folder_path(model);
    let quantization = spec.quantization.unwrap_or_default();
    let folder =
        FolderFiles { path, paths: BTreeSet::new(), ranges: BTreeMap::new(), quantization, check: None };
    if spec.files.is_empty() {
        return fetch_unlisted(model, folder, downloads).await.map(ShardFiles::Folder);
    }

    let manifest = &spec.files;
    let mut fetch = FolderFetch::new(model, manifest, folder, downloads)?;
    match layers.filter(|_| spec.has_safetensors()) {
        _ if on_disk(&spec.sources).is_some() => {
            let check = FolderCheck::new(&fetch.folder.path, manifest, &model.checksums)?;
            if spec.has_safetensors() {
                fetch.folder.check = Some(check);
            } else {
                check.run(&fetch.downloads.reporter).await?;
            }
        }
        Some(layers) => fetch.fetch_layers(layers).await?,
        None => fetch.fetch_whole_files(|_, _| true).await?,
    }

    Ok(match manifest.first().filter(|_| weight_format(spec) == WeightFormat::Gguf) {
        Some(first) => ShardFiles::Whole(fetch.folder.path.join(&first.path)),
        None => ShardFiles::Folder(fetch.folder),
    })
}

/// Returns the folder that engines read.
pub(super) fn folder_path(model: &Fetcher) -> PathBuf {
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

/// Verifies a folder that has no list of files. One from the hub is fetched first, unless this machine has it intact.
async fn fetch_unlisted(
    model: &Fetcher,
    mut folder: FolderFiles,
    downloads: &mut Downloads,
) -> Result<FolderFiles, FetchError> {
    let reporter = downloads.reporter.clone();
    let is_intact = |path: &Path| {
        Ok::<_, FetchError>(unlisted_folder::sha256(path, &reporter)?.as_ref() == Some(&model.file.sha256))
    };
    if !is_intact(&folder.path)? {
        let source = model.file.sources.iter().find(|source| matches!(source, ModelSource::Hf { .. }));
        let Some(ModelSource::Hf { repo, revision, file }) =
            source.filter(|_| on_disk(&model.file.sources).is_none())
        else {
            return Err(FetchError::FolderChanged { path: folder.path });
        };

        let repository = ModelFolder::on_hub(repo, revision, file, &model.settings).await?;
        let paths = repository.paths().filter(|path| unlisted_folder::is_hashed(path));
        let manifest = repository.manifest(paths, &BTreeMap::new(), &reporter).await?;
        let mut fetch = FolderFetch::new(model, &manifest, folder, downloads)?;
        fetch.fetch_whole_files(|_, _| true).await?;
        folder = fetch.folder;

        if !is_intact(&folder.path)? {
            return Err(FetchError::FolderChanged { path: folder.path });
        }
    }

    folder.paths = unlisted_folder::list(&folder.path).into_keys().collect();
    for path in &folder.paths {
        files::mark_used(&files::open(&folder.path.join(path))?);
    }

    Ok(folder)
}

/// The download of a folder.
struct FolderFetch<'a> {
    /// For each file, by its path.
    fetchers: BTreeMap<String, Fetcher>,
    folder: FolderFiles,
    downloads: &'a mut Downloads,
}

impl<'a> FolderFetch<'a> {
    fn new(
        model: &Fetcher,
        manifest: &[FolderFile],
        folder: FolderFiles,
        downloads: &'a mut Downloads,
    ) -> Result<Self, FetchError> {
        let fetchers = manifest.iter().map(|file| Ok((file.path.clone(), file_fetcher(model, file)?)));
        let folder = FolderFiles { paths: manifest.iter().map(|file| file.path.clone()).collect(), ..folder };
        Ok(Self { fetchers: fetchers.collect::<Result<_, FetchError>>()?, folder, downloads })
    }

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
            let size = fetcher.file.size;
            let reporter = self.downloads.reporter.clone();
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
