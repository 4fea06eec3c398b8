//! Fetches a whole model for a command, or what a shard reads of it for a node.

mod downloads;
pub(super) mod fetcher;
pub(super) mod folder;
pub(super) mod shard_files;
pub(super) mod swarm;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_control::{DesiredShard, WeightUse};
use helixflow_engine::compute::reads_tensor;
use helixflow_engine::gguf::GgufFile;
use helixflow_model::{LayerRange, ModelSource, ModelSpec, WeightChunk};
use tokio::sync::watch;

use crate::peers::PeerNetwork;
use crate::weights::disk::cache::CacheDirectory;
use crate::weights::disk::files::WeightPaths;
use crate::weights::disk::in_place::EngineAccess;
use crate::weights::disk::manifest::{Manifests, WeightsPin};
use crate::weights::error::FetchError;
use crate::weights::models::folder::GGUF_HEADER_SIZES;
use crate::weights::progress::{FetchProgress, run_on_thread};
use crate::weights::settings::FetchSettings;
use crate::weights::transfer::partial_file::FetchJob;
use downloads::Downloads;
use fetcher::Fetcher;
use folder::{fetch_folder, folder_path, is_folder};
use shard_files::{ShardFiles, position};
use swarm::{DownloadBoard, Swarm};

/// The weights directory of a node, and what it needs to fill it.
#[derive(Clone)]
pub(crate) struct WeightCache {
    pub(crate) directory: CacheDirectory,
    pub(crate) board: Arc<DownloadBoard>,
    pub(crate) settings: FetchSettings,
    /// The nodes that may have a file already.
    pub(crate) peers: PeerNetwork,
}

/// Ensures that `dir` holds a model's file or folder and returns its path. Each file has the size and SHA-256 in `spec`.
///
/// An existing file is verified and used. Otherwise the sources are tried in order. If several processes fetch into one
/// directory, one downloads and the others wait. Dropping the future cancels the fetch with its child processes; a
/// partial download from a hub is kept for the next fetch.
pub async fn fetch(
    spec: &ModelSpec,
    dir: &Path,
    settings: &FetchSettings,
    progress: &watch::Sender<FetchProgress>,
) -> Result<PathBuf, FetchError> {
    let fetcher = Fetcher::new(spec, dir, settings, None)?;
    let spec = spec.clone();
    run_on_thread(progress, spec.size, async move |reporter| {
        if is_folder(&spec) {
            let cache = CacheDirectory {
                path: fetcher.dir.clone(),
                reserve_percent: Some(0),
                ..CacheDirectory::default()
            };

            let mut downloads = Downloads::new(cache, reporter.clone());
            let mut files = fetch_folder(&fetcher, &spec, None, &mut downloads).await?;
            if let Some(check) = files.take_check() {
                check.run(&reporter).await?;
            }

            return Ok(files.path().to_owned());
        }

        let job = fetcher.whole_file(reporter);
        if !fetcher.find_local(&job).await? {
            fetcher.with_lock(&job, fetcher.download(&job, &[], &[])).await?;
        }

        Ok(job.paths.complete)
    })
    .await
}

impl WeightCache {
    /// Returns the file or the folder in which this node has a model, if it has the whole of it.
    pub(crate) fn place_of(&self, spec: &ModelSpec) -> Result<PathBuf, FetchError> {
        let fetcher = Fetcher::new(spec, &self.directory.path, &self.settings, None)?;
        if is_folder(spec) {
            return Ok(folder_path(&fetcher));
        }

        let stored = WeightPaths::new(&fetcher.dir, &spec.sha256).complete;
        match spec.sources.first() {
            Some(ModelSource::Path(path)) if !stored.is_file() => Ok(PathBuf::from(path)),
            _ => Ok(stored),
        }
    }

    /// Ensures that the directory holds what a shard reads. Files and chunks are fetched from other nodes that have them, or else
    /// from the model's sources.
    pub(crate) async fn fetch(
        &self,
        shard: DesiredShard,
        access: Option<EngineAccess>,
        may_evict: WeightUse,
        progress: &watch::Sender<FetchProgress>,
    ) -> Result<(ShardFiles, Option<WeightsPin>), FetchError> {
        let cache = self.directory.clone();
        let swarm = Swarm::new(Arc::clone(&self.board), &self.peers, &shard.replica.holders);
        let fetcher = Fetcher::new(&shard.spec, &cache.path, &self.settings, access)?;
        run_on_thread(progress, shard.spec.size, async move |reporter| {
            let pin = Some(Manifests::lock(&cache.path).await?.pin(&shard));
            let mut downloads = Downloads { pin, may_evict, swarm, ..Downloads::new(cache, reporter) };
            let files = fetch_shard(&fetcher, &shard, &mut downloads).await?;
            if let Some(pin) = &mut downloads.pin {
                pin.manifest.files = downloads.files;
                pin.manifest.is_whole = shard.replica.layers.count() == shard.spec.layers;
                Manifests::lock(&fetcher.dir).await?.write(pin);
            }

            Ok((files, downloads.pin))
        })
        .await
    }
}

async fn fetch_shard(
    fetcher: &Fetcher,
    DesiredShard { spec, replica }: &DesiredShard,
    downloads: &mut Downloads,
) -> Result<ShardFiles, FetchError> {
    let chunks = &replica.chunks;
    let layers = replica.layers;
    let is_split = layers.count() < spec.layers;
    if is_folder(spec) {
        return fetch_folder(fetcher, spec, is_split.then_some(layers), downloads).await;
    }

    let is_on_hub = spec.sources.iter().all(|source| matches!(source, ModelSource::Hf { .. }));
    if fetcher.has_whole_file() || chunks.is_empty() && !(is_split && is_on_hub) {
        return downloads
            .fetch(fetcher, fetcher.whole_file(downloads.reporter.clone()))
            .await
            .map(ShardFiles::Whole);
    }

    let (start, jobs) = if chunks.is_empty() {
        fetch_start(fetcher, downloads).await?
    } else {
        fetch_first_chunk(fetcher, chunks, downloads).await?
    };
    fetch_layers(fetcher, start, jobs, layers, downloads).await
}

/// Fetches the chunk with the header; returns it with the other chunks.
async fn fetch_first_chunk(
    fetcher: &Fetcher,
    chunks: &[WeightChunk],
    downloads: &mut Downloads,
) -> Result<(PathBuf, Vec<FetchJob>), FetchError> {
    let mut end = 0;
    let mut jobs = Vec::with_capacity(chunks.len());
    for chunk in chunks {
        jobs.push(fetcher.chunk(chunk, end, downloads.reporter.clone()));
        end = chunk.size.0.saturating_add(end);
    }

    if end != fetcher.file.size {
        return Err(FetchError::SizeMismatch { expected: fetcher.file.size, actual: end });
    }

    let start = downloads.fetch(fetcher, jobs.remove(0)).await?;
    Ok((start, jobs))
}

/// Fetches the start of a file whose chunks have no hashes, as far as it contains the header; returns it with the other ranges.
async fn fetch_start(
    fetcher: &Fetcher,
    downloads: &mut Downloads,
) -> Result<(PathBuf, Vec<FetchJob>), FetchError> {
    let size = fetcher.file.size;
    let reporter = downloads.reporter.clone();
    let mut ends = GGUF_HEADER_SIZES.into_iter().map(|end| end.min(size)).peekable();
    let (start, header) = loop {
        let job = fetcher.range(&(0..ends.next().unwrap_or(size)), reporter.clone());
        let start = downloads.fetch(fetcher, job).await?;
        match GgufFile::open_start(&start, position(size)) {
            Err(error) if error.needs_more_bytes() && ends.peek().is_some() => {}
            header => break (start, header?),
        }
    };

    let offsets: Vec<u64> = header.cuts().iter().map(|cut| cut.offset as u64).collect();
    let ranges = offsets.iter().zip(offsets.iter().skip(1).chain([&size])).map(|(first, end)| *first..*end);
    Ok((start, ranges.map(|range| fetcher.range(&range, reporter.clone())).collect()))
}

/// Fetches those chunks of a GGUF file that have tensors of these layers.
async fn fetch_layers(
    fetcher: &Fetcher,
    start: PathBuf,
    mut jobs: Vec<FetchJob>,
    layers: LayerRange,
    downloads: &mut Downloads,
) -> Result<ShardFiles, FetchError> {
    let size = fetcher.file.size;
    let header = GgufFile::open_start(&start, position(size))?;
    let read = header.tensors().filter(|(name, _)| reads_tensor(layers, name));
    let read: BTreeSet<u64> = read.map(|(_, tensor)| tensor.range.start as u64).collect();
    jobs.retain(|job| read.range(job.offset..job.offset.saturating_add(job.size)).next().is_some());

    let offsets: Vec<u64> = jobs.iter().map(|job| job.offset).collect();
    let paths = downloads.fetch_all(jobs.into_iter().map(|job| (fetcher, job)).collect()).await?;
    Ok(ShardFiles::Chunks { size, start, others: offsets.into_iter().zip(paths).collect() })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use helixflow_engine::gguf::TensorType;
    use helixflow_env::Env;
    use helixflow_gguf_reference::GgufWriter;
    use helixflow_model::{ClusterId, Epoch, Fence, Generation, ModelSpec, ReplicaId, ShardAssignment};
    use helixflow_proto::hello::Hello;
    use parking_lot::Mutex;

    use super::*;
    use crate::weights::{Catalogue, OpenModel, local_model};

    type Ranges = Arc<Mutex<Vec<String>>>;

    /// Serves ranges of a file like a hub, and returns the address with the requested ranges.
    #[expect(clippy::disallowed_types, reason = "the test server uses the real network")]
    async fn start_hub(file: Vec<u8>) -> (String, Ranges) {
        let ranges = Ranges::default();
        let log = Arc::clone(&ranges);
        let answer = async move |headers: HeaderMap| {
            let range = headers["range"].to_str().expect("a range").replace("bytes=", "");
            let (first, last) = range.split_once('-').expect("two ends");
            let bytes = file[first.parse().expect("a number")..=last.parse().expect("a number")].to_vec();
            let content_range = format!("bytes {range}/{}", file.len());
            log.lock().push(range);
            (StatusCode::PARTIAL_CONTENT, [("content-range", content_range)], bytes)
        };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async { axum::serve(listener, Router::new().fallback(answer)).await });
        (address, ranges)
    }

    async fn describe(file: &[u8], dir: &Path) -> (ModelSpec, Vec<WeightChunk>) {
        let path = dir.join("m.gguf");
        #[expect(clippy::disallowed_methods, reason = "weights are on the real disk")]
        std::fs::write(&path, file).expect("a file");

        let cuts = GgufFile::open(&path).expect("a sound file").cuts();
        let progress = watch::Sender::new(FetchProgress::default());
        let (weights, chunks) =
            local_model(&path, &cuts, &FetchSettings::default(), &progress).await.expect("a model");
        let other = Catalogue::embedded().expect("the catalogue").models()[0].clone();
        (ModelSpec { sha256: weights.sha256, size: weights.size, layers: 3, ..other }, chunks)
    }

    #[tokio::test]
    async fn only_the_ranges_with_the_shards_layers_are_downloaded() {
        let mut writer = GgufWriter::new();
        for (name, value) in
            [("token_embd.weight", 9), ("blk.0.x", 1), ("blk.1.x", 2), ("blk.1.y", 3), ("blk.2.x", 4)]
        {
            writer.tensor(name, TensorType::F32 as u32, &[64], &[value; 256]);
        }

        let file = writer.to_bytes();
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (mut spec, chunks) = describe(&file, folder.path()).await;
        let (hub, ranges) = start_hub(file.clone()).await;
        let name = |text: &str| text.to_owned();
        spec.sources =
            vec![ModelSource::Hf { repo: name("owner/name"), revision: name("main"), file: name("m.gguf") }];

        let replica = ShardAssignment {
            fence: Fence { replica: ReplicaId(1), generation: Generation(1) },
            epoch: Epoch(1),
            model: spec.id.clone(),
            version: spec.version.clone(),
            layers: LayerRange { first: 1, end: 2 },
            peers: Vec::new(),
            peer_uuids: Vec::new(),
            group: None,
            chunks,
            holders: Vec::new(),
            regions: Vec::new(),
            gpus: Vec::new(),
            gpu_share: Default::default(),
        };

        let hello = Hello::new(ClusterId::new("test").expect("a valid name"));
        let cache = WeightCache {
            directory: CacheDirectory { path: folder.path().join("weights"), ..Default::default() },
            board: Arc::default(),
            settings: FetchSettings { hub, ..FetchSettings::default() },
            peers: PeerNetwork {
                network: Env::simulated(1).network,
                hello,
                region: "eu-1".parse().expect("a valid name"),
            },
        };

        let progress = watch::Sender::new(FetchProgress::default());
        let (files, _) = cache
            .fetch(DesiredShard { replica, spec }, None, WeightUse::Assigned, &progress)
            .await
            .expect("the layers");
        let Ok(OpenModel::Gguf(shard)) = files.open() else { panic!("no sound file") };
        assert_eq!(shard.tensor("blk.1.y").expect("its layer").1, [3; 256]);
        assert!(shard.tensor("blk.2.x").is_err());

        let start = file.len() - 5 * 256;
        let expected =
            [(0, start), (start + 512, start + 1024)].map(|(first, end)| format!("{first}-{}", end - 1));
        assert_eq!(*ranges.lock(), expected);
    }
}
