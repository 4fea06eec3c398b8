//! A cache of the checksums of large files, so that an unchanged file is hashed once.
//!
//! A file counts as unchanged while its inode, size, modification time and change time are, as in Git's index. The cache is
//! only an optimisation: an entry that cannot be read or written is ignored.
#![expect(clippy::disallowed_methods, reason = "weights are large files that a simulation never touches")]

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use helixflow_model::WeightChunk;
use serde::{Deserialize, Serialize};

use super::files;
use crate::weights::error::FetchError;
use crate::weights::progress::{FetchStage, ProgressReporter};
use crate::weights::settings::FetchSettings;

/// The coarsest timestamps of any file system. A file that was modified within this time could change again without a new timestamp.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);
/// A use is not recorded this soon after another, so that nodes which start together do not outdate each other's entries.
const USE_RESOLUTION: Duration = Duration::from_secs(60);
/// The most entries of a directory; the oldest are removed.
const MAX_ENTRIES: usize = 16_384;

/// The checksums of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksums {
    pub(crate) sha256: String,
    /// The file's chunks, if they were hashed too.
    pub(crate) chunks: Vec<WeightChunk>,
}

/// The identity and the version of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileVersion {
    device: u64,
    inode: u64,
    size: u64,
    /// The modification time and the change time, in seconds and nanoseconds.
    times: [i64; 4],
}

impl FileVersion {
    /// Returns `None` unless every later change of the file will give another version.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let file = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        let times = [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()];
        let is_settled = file.modified().ok()?.elapsed().ok()? >= TIMESTAMP_RESOLUTION;
        is_settled.then(|| Self { device: file.dev(), inode: file.ino(), size: file.len(), times })
    }

    fn entry(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}-{}.json", self.device, self.inode))
    }
}

/// The directories of entries. All are read, and the first writable one is written.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChecksumCache(Vec<PathBuf>);

impl ChecksumCache {
    /// Returns the user's cache, behind that of a weights directory if there is one.
    pub(crate) fn new(weights_dir: Option<&Path>, settings: &FetchSettings) -> Self {
        Self(
            weights_dir
                .map(|dir| dir.join("checksums"))
                .into_iter()
                .chain(settings.checksums.clone())
                .collect(),
        )
    }

    pub(crate) fn get(&self, version: &FileVersion) -> Option<Checksums> {
        self.0.iter().find_map(|dir| {
            let (known, checksums): (FileVersion, _) =
                serde_json::from_slice(&fs::read(version.entry(dir)).ok()?).ok()?;
            (known == *version).then_some(checksums)
        })
    }

    /// Stores the checksums of a file, unless it has changed since it had this version.
    pub(crate) fn insert(&self, path: &Path, version: Option<FileVersion>, checksums: &Checksums) {
        let Some(version) = version.filter(|version| FileVersion::of(path).as_ref() == Some(version)) else {
            return;
        };
        let Ok(entry) = serde_json::to_vec(&(&version, checksums)) else { return };

        // A torn entry is no valid JSON.
        let write = |dir: &&PathBuf| {
            fs::create_dir_all(dir).and_then(|()| fs::write(version.entry(dir), &entry)).is_ok()
        };
        if let Some(dir) = self.0.iter().find(write) {
            prune(dir, MAX_ENTRIES);
        }
    }

    /// Returns the SHA-256 of a file, which is only read if it is new or has changed.
    pub(crate) fn sha256(&self, path: &Path, reporter: &ProgressReporter) -> Result<String, FetchError> {
        let version = FileVersion::of(path);
        if let Some((version, known)) =
            version.as_ref().and_then(|version| Some((version, self.get(version)?)))
        {
            reporter.report(FetchStage::Checking, version.size);
            return Ok(known.sha256);
        }

        let sha256 = files::hash(&files::open(path)?, path, reporter)?.0.finish();
        self.insert(path, version, &Checksums { sha256: sha256.clone(), chunks: Vec::new() });
        Ok(sha256)
    }

    /// Records the checksum of a file that this process has just written.
    pub(crate) fn insert_written(&self, path: &Path, sha256: &str) {
        touch(path);
        self.insert(
            path,
            FileVersion::of(path),
            &Checksums { sha256: sha256.to_owned(), chunks: Vec::new() },
        );
    }

    /// Records that a file of a weights directory is used, which delays its eviction, and keeps its entry valid. A link is never
    /// evicted, and its target belongs to someone else.
    pub(crate) fn mark_used(&self, path: &Path) {
        let Some(file) = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file) else { return };
        let age = file.modified().ok().and_then(|time| time.elapsed().ok());
        if !age.is_some_and(|age| (TIMESTAMP_RESOLUTION..USE_RESOLUTION).contains(&age)) {
            let known = FileVersion::of(path).and_then(|version| self.get(&version));
            touch(path);
            known.inspect(|checksums| self.insert(path, FileVersion::of(path), checksums));
        }
    }
}

/// Sets the modification time to the latest one that has a [`FileVersion`]. Where that is not permitted, the file only looks older.
fn touch(path: &Path) {
    drop(File::open(path).and_then(|file| file.set_modified(SystemTime::now() - TIMESTAMP_RESOLUTION)));
}

fn prune(dir: &Path, limit: usize) {
    let mut entries: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().collect();
    if entries.len() > limit {
        entries.sort_by_cached_key(|entry| entry.metadata().and_then(|file| file.modified()).ok());
        entries.iter().take(entries.len() - limit / 2).for_each(|entry| drop(fs::remove_file(entry.path())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_age(path: &Path, seconds: u64) {
        File::open(path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(seconds)).unwrap();
    }

    #[test]
    fn an_entry_survives_a_use_but_no_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let cache = ChecksumCache::new(Some(dir.path()), &FetchSettings::default());
        let known = || {
            FileVersion::of(&path).and_then(|version| cache.get(&version)).map(|checksums| checksums.sha256)
        };
        let checksums = Checksums { sha256: "a".to_owned(), chunks: Vec::new() };
        fs::write(&path, "one").unwrap();

        assert_eq!(
            FileVersion::of(&path).filter(|_| path
                .metadata()
                .unwrap()
                .modified()
                .unwrap()
                .elapsed()
                .unwrap()
                < TIMESTAMP_RESOLUTION),
            None
        );

        set_age(&path, 1000);
        cache.insert(&path, FileVersion::of(&path), &checksums);
        cache.mark_used(&path);
        assert!(path.metadata().unwrap().modified().unwrap().elapsed().unwrap() < Duration::from_secs(500));
        assert_eq!(known().as_deref(), Some("a"));

        let before = FileVersion::of(&path);
        fs::write(&path, "two").unwrap();
        cache.mark_used(&path);
        assert_eq!(known(), None);

        set_age(&path, 10);
        cache.insert(&path, before, &checksums);
        assert_eq!(known(), None, "the file changed while it was hashed");
    }

    #[test]
    fn the_oldest_entries_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |age: u64| dir.path().join(age.to_string());
        for age in 1..=5 {
            fs::write(path(age), "").unwrap();
            set_age(&path(age), 100 * age);
        }

        prune(dir.path(), 4);
        assert_eq!([1, 2, 3, 4, 5].map(|age| path(age).exists()), [true, true, false, false, false]);
    }
}
