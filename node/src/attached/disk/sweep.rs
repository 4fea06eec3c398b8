//! Keeps the disk tier within its quotas and its maximum age, and deletes the folders of removed models.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use helixflow_control::{BlockAge, DiskLimits, KvEvent, StandbyOrders};
use helixflow_proto::v1::KvCacheDisk;
use rustix::process::geteuid;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use walkdir::WalkDir;

use super::{DiskTier, TRASH, VERSION, if_present, short_hash};
use crate::attached::process::user::EngineUser;
use crate::background;

const MIN_PAUSE: Duration = Duration::from_secs(2);
/// A sweep reads the metadata of every file, so the pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 4;
/// The only file of vLLM that is not a block.
const DESCRIPTION: &str = "config.json";

/// One pass over all folders.
struct Sweep<'a> {
    tier: &'a DiskTier,
    user: Option<EngineUser>,
    stop: &'a CancellationToken,
    kept: KvCacheDisk,
}

impl DiskTier {
    /// Sweeps for as long as the tier has folders.
    pub(crate) async fn run(self: Arc<Self>, orders: watch::Receiver<StandbyOrders>) {
        let stop = CancellationToken::new();
        let _stop_on_drop = stop.clone().drop_guard();
        if !self.root.exists() {
            self.summary.send_replace(Some(Ok(KvCacheDisk::default())));
            self.opened.notified().await;
        }

        loop {
            let began = Instant::now();
            let this = Arc::clone(&self);
            let stop = stop.clone();
            let quotas = quotas(&orders.borrow());
            let swept = background::run(move || this.sweep(quotas.as_ref(), &stop)).await;
            let swept = swept
                .unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
                .map_err(|error| error.to_string());

            let pause = MIN_PAUSE.max(began.elapsed() * PAUSE_FACTOR);
            let before = self.summary.send_replace(Some(swept.clone()));
            match swept {
                Err(error) if !matches!(before, Some(Err(_))) => {
                    tracing::warn!(path = %self.root.display(), error, "cannot clean up the KV cache on disk");
                }
                Ok(_) if self.list().is_ok_and(|names| names.is_empty()) => self.opened.notified().await,
                _ => {}
            }

            sleep(pause).await;
        }
    }

    /// Without quotas from the coordinators, each folder keeps its last one.
    pub(super) fn sweep(
        &self,
        quotas: Option<&BTreeMap<String, u64>>,
        stop: &CancellationToken,
    ) -> io::Result<KvCacheDisk> {
        let _deleting = self.deleting.lock();
        let mut sweep = Sweep { tier: self, user: self.engine_user()?, stop, kept: KvCacheDisk::default() };
        let owner = sweep.user.as_ref().map_or(geteuid().as_raw(), |user| user.ids().0);
        let mut pools = BTreeMap::<String, Vec<String>>::new();
        for name in self.list()? {
            let pool = &name[..name.len() / 2];
            let metadata = self.root.join(&name).symlink_metadata()?;
            let is_wanted = metadata.uid() == owner && quotas.is_none_or(|quotas| quotas.contains_key(pool));
            if is_wanted || !self.remove_if_unused(&name)? {
                sweep.kept.is_exposed |= metadata.mode() & 0o077 != 0;
                pools.entry(pool.to_owned()).or_default().push(name);
            }
        }

        self.delete_trash()?;
        for (pool, names) in &pools {
            let last = || names.iter().filter_map(|name| Some(self.folders.lock().get(name)?.1.0)).max();
            sweep.limit(names, quotas.and_then(|quotas| quotas.get(pool).copied()).or_else(last))?;
        }

        self.delete_trash()?;
        let _no_new_folder = self.folders.lock();
        if self.list()?.is_empty() {
            self.tenants.clear()?;
            if_present(fs::remove_dir(self.root.join(TRASH)))?;
        }

        Ok(sweep.kept)
    }

    /// Discards a folder unless an engine has it, and returns whether it has done so.
    fn remove_if_unused(&self, name: &str) -> io::Result<bool> {
        let mut folders = self.folders.lock();
        let path = self.root.join(name);
        if folders.get(name).is_some_and(|(folder, _)| Arc::strong_count(folder) > 1) {
            return Ok(false);
        }

        folders.remove(name);
        self.discard(&path)?;
        self.discard(&path.with_extension(VERSION)).map(|()| true)
    }
}

/// Returns the quotas by the hashes of their pools; `None` until a coordinator has sent them.
fn quotas(orders: &StandbyOrders) -> Option<BTreeMap<String, u64>> {
    orders
        .deployed
        .as_ref()
        .map(|_| orders.kv_cache_quotas.iter().map(|(pool, quota)| (short_hash(pool), *quota)).collect())
}

/// Returns a block's hash as KV events have it: the last 64 bits of its file's name.
fn block_hash(path: &Path) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_suffix(".bin")?;
    u64::from_str_radix(digits.get(digits.len().checked_sub(16)?..)?, 16).ok()
}

impl Sweep<'_> {
    /// Applies one quota to the folders of a pool. The files are read twice, since the paths of millions would take gigabytes.
    fn limit(&mut self, names: &[String], quota: Option<u64>) -> io::Result<()> {
        let mut blocks = Vec::new();
        for name in names {
            let own = self.scan(name, None)?;
            if own.is_empty() {
                self.tier.remove_if_unused(name)?;
            }
            blocks.extend(own);
        }

        let space = rustix::fs::statvfs(&self.tier.root)?;
        let [capacity, free] =
            [space.f_blocks, space.f_bavail].map(|count| count.saturating_mul(space.f_frsize));
        let expiry = self.tier.clock.now().saturating_sub(Duration::from_secs(self.tier.max_age_s.into()));
        let claimed = self.tier.claimed_bytes();
        let cutoff = DiskLimits { quota, capacity, free, claimed, expiry }.cutoff(&mut blocks);

        for (age, size) in blocks.into_iter().filter(|(age, _)| Some(*age) > cutoff) {
            let KvCacheDisk { files, bytes, oldest_unix_ms, .. } = &mut self.kept;
            *files += 1;
            *bytes += size;
            *oldest_unix_ms = Some(oldest_unix_ms.unwrap_or(i64::MAX).min(age.used.as_millis() as i64));
        }

        names.iter().filter(|_| cutoff.is_some()).try_for_each(|name| self.scan(name, cutoff).map(drop))
    }

    /// Deletes the blocks of a folder up to a cutoff, and returns the others with their sizes. An engine controls what is in the
    /// folder, so this runs as its user.
    fn scan(&self, name: &str, cutoff: Option<BlockAge>) -> io::Result<Vec<(BlockAge, u64)>> {
        let folder = self.tier.folders.lock().get(name).map(|(folder, _)| Arc::clone(folder));
        let walk = || {
            let mut kept = Vec::new();
            for entry in WalkDir::new(self.tier.root.join(name)).min_depth(1) {
                if self.stop.is_cancelled() {
                    return Err(io::ErrorKind::Interrupted.into());
                }

                let file = entry.and_then(|entry| {
                    let is_block = !entry.file_type().is_dir() && entry.file_name() != DESCRIPTION;
                    Ok(is_block.then(|| entry.metadata()).transpose()?.zip(Some(entry)))
                });
                let Some((metadata, entry)) = if_present(file.map_err(Into::into))? else { continue };

                // vLLM touches no file at a hit, so the start of every conversation would look oldest without the index.
                let known = folder.as_ref().zip(block_hash(entry.path()));
                let written = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
                let (used, offset) = known
                    .and_then(|(folder, hash)| folder.index.lock().last_use(hash))
                    .unwrap_or((written, 0));

                let age = BlockAge { used, offset: Reverse(offset) };
                if Some(age) > cutoff {
                    kept.push((age, metadata.len()));
                    continue;
                }

                if_present(fs::remove_file(entry.path()))?;

                // vLLM spreads its files over a million directories, which every sweep would read.
                if let Some(parent) = entry.path().parent().filter(|_| entry.depth() > 1) {
                    drop(fs::remove_dir(parent));
                }

                if let Some((folder, hash)) = known {
                    folder.index.lock().apply(&KvEvent::Removed(vec![hash]), folder.clock.now());
                }
            }

            Ok(kept)
        };
        self.user.as_ref().map_or_else(walk, |user| user.run(walk))
    }
}
