//! Cluster backups, keyed by timestamp. With content-defined chunking, an insertion changes only the blocks around it.

use std::collections::BTreeSet;

use bytes::Bytes;
use fastcdc::v2020::FastCDC;
use futures::{StreamExt, TryStreamExt, stream};
use helixflow_model::ClusterId;

use crate::store::{Block, Store, StoreError, TRANSFERS, Uploaded};

/// The usual size of a block; it is between a quarter and four times of this.
const BLOCK_BYTES: usize = 64 << 10;
/// A younger block that no backup names may belong to one that is being uploaded.
const UPLOAD_MS: i64 = 60 * 60 * 1000;
/// This object exists while an erasure removes young blocks.
const ERASING: &str = "erasing";

/// The backups of one cluster.
#[derive(Clone, Debug)]
pub struct Backups(Store);

impl Store {
    /// Returns the backups of a cluster.
    pub fn backups(&self, cluster: &ClusterId) -> Backups {
        Backups(self.within("backups").within(cluster.as_str()))
    }
}

fn name(unix_ms: i64) -> String {
    format!("{unix_ms:016}")
}

impl Backups {
    /// Returns when they were taken, in milliseconds since 1970, the oldest first.
    pub async fn times(&self) -> Result<Vec<i64>, StoreError> {
        let objects = self.0.within("times").list().await?;
        let times: BTreeSet<i64> =
            objects.iter().filter_map(|object| object.location.filename()?.parse().ok()).collect();
        Ok(times.into_iter().collect())
    }

    /// Uploads the blocks that the newest backup lacks. The new one exists once it has been read back whole.
    pub async fn put(&self, unix_ms: i64, backup: Bytes) -> Result<Uploaded, StoreError> {
        // It has the key of the certificate authority.
        self.0.make_private()?;

        let cuts = FastCDC::new(&backup, BLOCK_BYTES / 4, BLOCK_BYTES, BLOCK_BYTES * 4);
        let contents: Vec<Bytes> =
            cuts.map(|cut| backup.slice(cut.offset..cut.offset + cut.length)).collect();
        let blocks: Vec<Block> = contents.iter().map(|content| Block::of(content)).collect();

        // Only the blocks of the newest one are certain not to expire meanwhile.
        let newest = match self.times().await?.last() {
            Some(time) => self.blocks(*time).await.unwrap_or_default(),
            None => Vec::new(),
        };
        let mut bytes = self.upload(&blocks, &contents, &newest).await?;

        if self.read(blocks.clone()).await.is_err() {
            bytes += self.upload(&blocks, &contents, &[]).await?;
            self.read(blocks.clone()).await?;
        }

        bytes += self.0.within("times").put_json(&name(unix_ms), &blocks).await?.bytes;
        Ok(Uploaded { bytes })
    }

    /// Uploads a backup from outside the leader, whose erasures do not wait for it. Fails if an erasure interferes.
    pub async fn put_manual(&self, unix_ms: i64, backup: Bytes) -> Result<Uploaded, StoreError> {
        let uploaded = self.put(unix_ms, backup).await?;
        self.confirm(unix_ms).await.map(|()| uploaded)
    }

    /// Withdraws a new backup unless its blocks are safe. An erasure that begins later sees the backup and keeps them, one that is
    /// running has its marker, and one that has ended has left a gap.
    async fn confirm(&self, unix_ms: i64) -> Result<(), StoreError> {
        if !self.0.contains(ERASING).await? {
            match self.get(unix_ms).await {
                Err(StoreError::Missing(_)) => {}
                read => return read.map(drop),
            }
        }

        self.0.within("times").remove(&name(unix_ms)).await?;
        Err(StoreError::Erasing)
    }

    async fn upload(
        &self,
        blocks: &[Block],
        contents: &[Bytes],
        without: &[Block],
    ) -> Result<u64, StoreError> {
        let mut known: BTreeSet<&str> = without.iter().map(Block::name).collect();
        let missing = blocks.iter().zip(contents).filter(|(block, _)| known.insert(block.name()));
        let missing: Vec<_> =
            missing.map(|(block, content)| (block.name().to_owned(), content.clone())).collect();

        let put = |(name, content): (String, Bytes)| async move {
            self.0.within("blocks").put(&name, content).await
        };
        let uploads: Vec<Uploaded> =
            stream::iter(missing).map(put).buffer_unordered(TRANSFERS).try_collect().await?;
        Ok(uploads.iter().map(|uploaded| uploaded.bytes).sum())
    }

    /// Returns the backup of one of the [`Self::times`].
    pub async fn get(&self, unix_ms: i64) -> Result<Vec<u8>, StoreError> {
        self.read(self.blocks(unix_ms).await?).await
    }

    async fn blocks(&self, unix_ms: i64) -> Result<Vec<Block>, StoreError> {
        self.0.within("times").get_list(&name(unix_ms)).await
    }

    async fn read(&self, blocks: Vec<Block>) -> Result<Vec<u8>, StoreError> {
        let get = |block: Block| async move { self.0.get_block(&block).await.map(Vec::from) };
        stream::iter(blocks).map(get).buffered(TRANSFERS).try_concat().await
    }

    /// Removes what a restore to a time from `keep_from` on does not need. The newest backup always stays.
    pub async fn prune(&self, keep_from_unix_ms: i64, now_unix_ms: i64) -> Result<(), StoreError> {
        // A leader that died during an erasure has left it.
        self.0.remove(ERASING).await?;

        let mut expired = self.times().await?;
        let kept =
            expired.split_off(expired.partition_point(|time| *time <= keep_from_unix_ms).saturating_sub(1));
        for time in expired {
            self.0.within("times").remove(&name(time)).await?;
        }

        self.remove_blocks(kept, now_unix_ms - UPLOAD_MS).await
    }

    /// Removes every block that no backup names, however young. Only [`Self::put_manual`] may run meanwhile.
    pub async fn remove_unused(&self) -> Result<(), StoreError> {
        self.0.put(ERASING, Bytes::new()).await?;
        let removed = async { self.remove_blocks(self.times().await?, i64::MAX).await }.await;
        self.0.remove(ERASING).await.and(removed)
    }

    /// Removes the blocks from before a time that none of these backups needs.
    async fn remove_blocks(&self, kept: Vec<i64>, before_unix_ms: i64) -> Result<(), StoreError> {
        let mut needed = BTreeSet::new();
        let mut lists = stream::iter(kept).map(|time| self.blocks(time)).buffer_unordered(TRANSFERS);
        while let Some(list) = lists.next().await {
            // Nothing can be restored from a damaged list.
            let blocks = if matches!(list, Err(StoreError::Damaged(_))) { Vec::new() } else { list? };
            needed.extend(blocks.iter().map(|block| block.name().to_owned()));
        }

        let blocks = self.0.within("blocks");
        for object in blocks.list().await? {
            let is_old = object.last_modified.timestamp_millis() < before_unix_ms;
            if let Some(name) = object.location.filename().filter(|name| is_old && !needed.contains(*name)) {
                blocks.remove(name).await?;
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Long after any file of this test was written.
    const LATER: i64 = i64::MAX;

    /// Bytes that do not compress much.
    fn noise(seed: u32, lines: u32) -> Vec<u8> {
        (0..lines)
            .flat_map(|line| hex::decode(Block::of(format!("{seed} {line}").as_bytes()).name()).unwrap())
            .collect()
    }

    fn open(folder: &tempfile::TempDir) -> Backups {
        let store = Store::open(&format!("file://{}", folder.path().display())).unwrap();
        store.backups(&ClusterId::new("eu/alpha").unwrap())
    }

    #[tokio::test]
    async fn a_backup_with_an_insertion_uploads_the_blocks_around_it() {
        let folder = tempfile::tempdir().unwrap();
        let backups = open(&folder);
        let first = noise(1, 64 << 10);
        let second = [&first[..1 << 20], b"a new tenant", &first[1 << 20..]].concat();

        let whole = backups.put(1, first.clone().into()).await.unwrap();
        let added = backups.put(2, second.clone().into()).await.unwrap();
        let mode = folder.path().join("backups/eu%2Falpha").metadata().unwrap().permissions();
        assert_eq!(std::os::unix::fs::PermissionsExt::mode(&mode) & 0o777, 0o700);
        assert!(added.bytes < whole.bytes / 8, "{added:?} after {whole:?}");
        assert!(backups.get(1).await.unwrap() == first && backups.get(2).await.unwrap() == second);
    }

    #[tokio::test]
    async fn retention_keeps_what_each_time_within_it_needs() {
        let folder = tempfile::tempdir().unwrap();
        let backups = open(&folder);
        for time in [10, 20, 30] {
            backups.put(time, noise(time as u32, 10).into()).await.unwrap();
        }

        let blocks = async || backups.0.within("blocks").list().await.unwrap().len();
        backups.prune(25, 0).await.unwrap();
        assert_eq!((backups.times().await.unwrap(), blocks().await), (vec![20, 30], 3), "young blocks stay");

        backups.prune(99, LATER).await.unwrap();
        assert_eq!((backups.times().await.unwrap(), blocks().await), (vec![30], 1));
        assert_eq!(backups.get(30).await.unwrap(), noise(30, 10));
    }

    #[tokio::test]
    async fn a_manual_backup_is_withdrawn_if_an_erasure_has_taken_its_blocks_or_still_runs() {
        let folder = tempfile::tempdir().unwrap();
        let backups = open(&folder);
        let content = Bytes::from(noise(1, 10));
        let blocks = [Block::of(&content)];
        backups.upload(&blocks, std::slice::from_ref(&content), &[]).await.unwrap();
        backups.remove_unused().await.unwrap();
        backups.0.within("times").put_json(&name(1), &blocks).await.unwrap();
        assert!(matches!(backups.confirm(1).await, Err(StoreError::Erasing)));

        backups.0.put(ERASING, Bytes::new()).await.unwrap();
        assert!(matches!(backups.put_manual(2, content.clone()).await, Err(StoreError::Erasing)));
        backups.prune(0, 0).await.unwrap();
        backups.put_manual(3, content).await.unwrap();
        assert_eq!(backups.times().await.unwrap(), [3]);
    }

    #[tokio::test]
    async fn a_damaged_block_is_refused_and_the_next_backup_replaces_it() {
        let folder = tempfile::tempdir().unwrap();
        let backups = open(&folder);
        let content = Bytes::from(noise(1, 10));
        backups.put(1, content.clone()).await.unwrap();
        backups.0.within("blocks").put(Block::of(&content).name(), "other".into()).await.unwrap();
        assert!(matches!(backups.get(1).await, Err(StoreError::Damaged(_))));

        backups.put(2, content.clone()).await.unwrap();
        assert_eq!(backups.get(2).await.unwrap(), content);
    }
}
