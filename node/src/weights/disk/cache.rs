//! The space of a weights directory: reserves it for downloads, evicts files, and lists or prunes them for admins.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::StandbyLink;
use helixflow_control::{CachedFile, Shortage, SpaceRequest, WeightUse};
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_model::{Bytes, WeightsId};
use helixflow_proto::v1::{NodeWeights, StoredWeights};

use super::files::{self, StoredFile, WeightPaths};
use super::manifest::{FileSpace, Manifest, Manifests, WeightsPin};
use super::space_claim::{BlockCache, SpaceClaim};
use crate::weights::error::FetchError;
use crate::weights::source::is_sha256;

/// A file without a manifest is not evicted for this long after its last use: a process that pins nothing may be loading it.
const UNPINNED_GRACE: Duration = Duration::from_secs(600);
/// The kubelet evicts pods below 10 % of free space.
const DEFAULT_RESERVE_PERCENT: u8 = 12;

/// A weights directory with its limits. Its methods block.
#[derive(Clone, Default)]
pub(crate) struct CacheDirectory {
    pub(crate) path: PathBuf,
    /// Size limit of the directory; the disk's size if `None`.
    pub(crate) limit: Option<Bytes>,
    /// The part of the disk that must stay free. The default only evicts, so that a disk which is fuller still takes a model.
    pub(crate) reserve_percent: Option<u8>,
    pub(crate) standby: StandbyLink,
    /// The node's KV caches, which may be on the same disk.
    pub(crate) blocks: Option<Arc<dyn BlockCache>>,
}

/// The contents of a locked directory.
struct Contents {
    lock: Manifests,
    models: Vec<(PathBuf, Manifest, WeightUse)>,
    files: Vec<(StoredFile, WeightUse)>,
    sizes: FileSpace,
}

impl Contents {
    fn stored(&self, files: &FileSpace) -> u64 {
        files.keys().filter_map(|hash| self.sizes.get(hash)).sum()
    }

    fn missing(&self, files: &FileSpace) -> u64 {
        files
            .iter()
            .map(|(hash, size)| size.saturating_sub(self.sizes.get(hash).copied().unwrap_or(0)))
            .fold(0, u64::saturating_add)
    }
}

impl CacheDirectory {
    fn usage(&self, manifest: &Manifest) -> WeightUse {
        let usage = self.standby.orders.borrow().usage(manifest.weights);
        let report = self.standby.report.borrow();
        let sleeps = report
            .iter()
            .flat_map(|report| &report.sleepers)
            .any(|sleeper| sleeper.model.as_str() == manifest.model && sleeper.version == manifest.version);
        if sleeps { WeightUse::Assigned } else { usage }
    }

    async fn read(&self) -> Result<Contents, FetchError> {
        files::create_dir(&self.path)?;
        let lock = Manifests::lock(&self.path).await?;
        let mut models = Vec::new();
        let mut usages = BTreeMap::new();
        for (path, manifest, is_pinned) in lock.all() {
            let usage = if is_pinned { WeightUse::Loading } else { self.usage(&manifest) };
            for hash in manifest.files.keys() {
                let highest = usages.entry(hash.clone()).or_insert(usage);
                *highest = usage.max(*highest);
            }
            models.push((path, manifest, usage));
        }

        let mut contents = Contents { lock, models, files: Vec::new(), sizes: FileSpace::new() };
        for file in files::stored(&self.path)?.into_iter().filter(|file| is_sha256(&file.hash)) {
            let usage = usages.get(&file.hash).copied().unwrap_or(WeightUse::Unknown);
            *contents.sizes.entry(file.hash.clone()).or_default() += file.size;
            contents.files.push((file, usage));
        }

        for (path, manifest, usage) in &contents.models {
            if *usage == WeightUse::Removed && contents.stored(&manifest.files) == 0 {
                drop(files::remove(path));
            }
        }

        Ok(contents)
    }

    /// Returns the free and the total bytes of the disk.
    fn space(&self) -> Result<(u64, u64), FetchError> {
        let disk = rustix::fs::statvfs(&self.path)
            .map_err(|error| FetchError::file("find the free space of", &self.path, error.into()))?;
        Ok((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
    }

    /// Evicts files until the wanted ones fit, and reserves their space for the pin.
    pub(crate) async fn reserve(
        &self,
        wanted: &FileSpace,
        pin: Option<&mut WeightsPin>,
        may_evict: WeightUse,
    ) -> Result<(), FetchError> {
        let contents = self.read().await?;
        let mut own = pin.as_ref().map(|pin| pin.manifest.files.clone()).unwrap_or_default();
        own.extend(wanted.clone());

        let loading = contents.models.iter().filter(|(.., usage)| *usage == WeightUse::Loading);
        let reserved = loading
            .flat_map(|(_, manifest, _)| manifest.files.clone())
            .filter(|(hash, _)| !own.contains_key(hash))
            .collect();

        let (free, total) = self.space()?;
        let percent = |default: u8| total / 100 * u64::from(self.reserve_percent.unwrap_or(default));
        let request = SpaceRequest {
            missing: contents.missing(wanted),
            stored: contents.stored(&own),
            reserved: contents.missing(&reserved),
            limit: self.limit.map_or(u64::MAX, |limit| limit.0),
            free,
            cached_blocks: self.blocks.as_ref().map_or(0, |blocks| blocks.size_beside(&self.path)),
            hard_reserve: percent(0),
            soft_reserve: percent(DEFAULT_RESERVE_PERCENT),
            may_evict,
        };

        if request.missing > 0 {
            let others: Vec<_> =
                contents.files.iter().filter(|(file, _)| !own.contains_key(&file.hash)).collect();
            let describe = |(file, usage): &&(StoredFile, WeightUse)| {
                let is_recent = *usage == WeightUse::Unknown && file.age < UNPINNED_GRACE;
                CachedFile {
                    size: file.size,
                    age: file.age,
                    usage: if is_recent { WeightUse::Loading } else { *usage },
                }
            };

            for index in request
                .evictions(&others.iter().map(describe).collect::<Vec<_>>())
                .map_err(|shortage| self.error(shortage))?
            {
                self.evict(others[index])?;
            }
        }

        let Some(pin) = pin else { return Ok(()) };
        pin.manifest.files = own;
        contents.lock.write(pin);

        // Deleting millions of blocks takes minutes, for which other downloads need not wait.
        drop(contents);

        if let Some(blocks) = self.blocks.as_ref().filter(|_| request.missing > 0) {
            let directory = self.path.clone();
            let claim = SpaceClaim { directory, files: wanted.clone(), reserve: request.soft_reserve };
            blocks.make_room(pin.claim.insert(Arc::new(claim)));
        }

        Ok(())
    }

    fn error(&self, shortage: Shortage) -> FetchError {
        match (shortage, self.reserve_percent) {
            (Shortage::Busy, _) => FetchError::SpaceReserved,
            (Shortage::Limit(needed), _) => {
                FetchError::LimitTooLow { limit: self.limit.unwrap_or_default(), needed: Bytes(needed) }
            }
            (Shortage::Disk(needed), Some(percent @ 1..)) => {
                FetchError::BelowReserve { percent, needed: Bytes(needed) }
            }
            (Shortage::Disk(needed), _) => {
                FetchError::DiskFull { path: self.path.clone(), needed: Bytes(needed) }
            }
        }
    }

    /// Returns the freed bytes.
    fn evict(&self, (file, usage): &(StoredFile, WeightUse)) -> Result<u64, FetchError> {
        let paths = WeightPaths::new(&self.path, &file.hash);
        // A process that downloads the file holds its lock.
        let Ok(_lock) = RealDisk.lock(&paths.lock) else { return Ok(0) };

        files::remove(&file.path)?;
        files::remove(&paths.checksum)?;
        tracing::info!(file = %file.path.display(), size = %Bytes(file.size), state = usage.as_str(), "weights evicted");
        Ok(file.size)
    }

    fn is_complete(&self, manifest: &Manifest) -> bool {
        manifest.is_whole && manifest.files.keys().all(|hash| files::stored_path(&self.path, hash).is_some())
    }

    /// Returns the weights of deployed models of which the directory has all files.
    pub(crate) async fn complete_weights(&self) -> Result<BTreeSet<WeightsId>, FetchError> {
        let models = self.read().await?.models.into_iter();
        Ok(models
            .filter(|(_, manifest, usage)| *usage != WeightUse::Removed && self.is_complete(manifest))
            .map(|(_, manifest, _)| manifest.weights)
            .collect())
    }

    /// Lists the weights of a model, or of all if its name is empty.
    pub(crate) async fn list(&self, model: &str) -> Result<NodeWeights, FetchError> {
        let contents = self.read().await?;
        let unknown = contents
            .files
            .iter()
            .filter(|(_, usage)| *usage == WeightUse::Unknown)
            .map(|(file, _)| file.size)
            .sum();

        let mut rows = vec![(WeightUse::Unknown, String::new(), String::new(), unknown, false)];
        rows.extend(contents.models.iter().map(|(_, manifest, usage)| {
            (
                *usage,
                manifest.model.clone(),
                manifest.version.clone(),
                contents.stored(&manifest.files),
                self.is_complete(manifest),
            )
        }));

        rows.retain(|(_, name, _, bytes, complete)| {
            (*bytes > 0 || *complete) && (model.is_empty() || name == model)
        });
        rows.sort();

        let models = rows.into_iter().map(|(usage, model, version, bytes, complete)| StoredWeights {
            model,
            version,
            bytes,
            state: usage.as_str().to_owned(),
            complete,
        });

        Ok(NodeWeights {
            models: models.collect(),
            used_bytes: contents.sizes.values().sum(),
            free_bytes: self.space()?.0,
            ..NodeWeights::default()
        })
    }

    /// Deletes the files of a model, or else those of removed models, or of all. Assigned ones stay. Returns the freed bytes.
    pub(crate) async fn prune(&self, model: &str, all: bool) -> Result<u64, FetchError> {
        let contents = self.read().await?;
        let is_chosen = |(file, usage): &&(StoredFile, WeightUse)| {
            let owners =
                || contents.models.iter().filter(|(_, manifest, _)| manifest.files.contains_key(&file.hash));
            match usage {
                WeightUse::Assigned | WeightUse::Loading => false,
                _ if model.is_empty() => all || *usage == WeightUse::Removed,
                _ => {
                    owners().any(|(_, manifest, _)| manifest.model == model)
                        && owners().all(|(_, manifest, usage)| {
                            manifest.model == model || *usage == WeightUse::Removed
                        })
                }
            }
        };
        contents.files.iter().filter(is_chosen).map(|file| self.evict(file)).sum()
    }
}

#[cfg(test)]
mod tests {
    use helixflow_control::DesiredShard;
    use helixflow_model::{ModelId, ModelSpec};
    use helixflow_proto::v1::Assignment;

    use super::*;

    /// Reserves ten bytes for a model whose name and hash consist of a digit.
    async fn reserve(cache: &CacheDirectory, digit: &str) -> Result<(DesiredShard, WeightsPin), FetchError> {
        let spec = ModelSpec {
            sha256: digit.repeat(64),
            ..ModelSpec::fixture(ModelId::new(digit).unwrap(), Bytes(10))
        };

        let wire = Assignment {
            fence: Some(Default::default()),
            end_layer: 1,
            model: Some(spec.clone().into()),
            ..Default::default()
        };
        let shard = DesiredShard { replica: (&wire).try_into().unwrap(), spec };
        let mut pin = Manifests::lock(&cache.path).await?.pin(&shard);
        cache.reserve(&[(digit.repeat(64), 10)].into(), Some(&mut pin), WeightUse::Assigned).await?;
        Ok((shard, pin))
    }

    #[tokio::test]
    async fn downloads_reserve_their_space_and_a_removed_model_goes_before_an_older_assigned_one() {
        let dir = tempfile::tempdir().unwrap();
        let cache = CacheDirectory {
            path: dir.path().into(),
            limit: Some(Bytes(25)),
            reserve_percent: Some(0),
            ..Default::default()
        };
        let (assigned, first) = reserve(&cache, "a").await.unwrap();
        let second = reserve(&cache, "b").await.unwrap();
        assert!(matches!(reserve(&cache, "c").await, Err(FetchError::SpaceReserved)));

        let paths = ["a".repeat(64), "b".repeat(64), "notes".to_owned()]
            .map(|name| WeightPaths::new(dir.path(), &name).complete);
        paths.iter().for_each(|path| files::write(path, &[0; 10]).unwrap());
        cache.standby.orders.send_modify(|orders| {
            orders.assigned = vec![assigned];
            orders.deployed = Some([].into());
        });
        assert_eq!(cache.prune("", true).await.unwrap(), 0);
        drop((first, second));
        reserve(&cache, "c").await.unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true]);

        let error =
            reserve(&CacheDirectory { limit: Some(Bytes(9)), ..cache.clone() }, "d").await.unwrap_err();
        assert!(error.to_string().contains("raise it in the node's configuration"), "{error}");
        let error = reserve(&CacheDirectory { reserve_percent: Some(101), ..cache }, "d").await.unwrap_err();
        assert!(error.to_string().contains("lower weights_reserve_percent"), "{error}");
    }

    /// Blocks that fill any disk, and the claim that they were given.
    #[derive(Default)]
    struct HugeCache(parking_lot::Mutex<std::sync::Weak<SpaceClaim>>);

    impl BlockCache for HugeCache {
        fn size_beside(&self, _: &std::path::Path) -> u64 {
            u64::MAX / 2
        }

        fn make_room(&self, claim: &Arc<SpaceClaim>) {
            *self.0.lock() = Arc::downgrade(claim);
        }
    }

    #[tokio::test]
    async fn a_download_claims_the_space_of_cached_blocks_until_it_has_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let blocks = Arc::<HugeCache>::default();
        let cache = CacheDirectory {
            path: dir.path().into(),
            reserve_percent: Some(101),
            blocks: Some(Arc::<HugeCache>::clone(&blocks)),
            ..Default::default()
        };
        let needed = || SpaceClaim::needed_bytes(blocks.0.lock().upgrade().as_deref().into_iter());
        let store =
            |size| files::write(&WeightPaths::new(dir.path(), &"a".repeat(64)).complete, &vec![0; size]);

        let download = reserve(&cache, "a").await.unwrap();
        let at_start = needed();
        store(4).unwrap();
        assert_eq!(needed(), at_start - 4);

        store(10).unwrap();
        assert_eq!(needed(), 0, "the files are complete");

        store(4).unwrap();
        drop(download);
        assert_eq!(needed(), 0, "the download has ended");
    }
}
