//! File system helpers of the weights module: names, checksums, scratch directories.
#![expect(clippy::disallowed_methods, reason = "weights are large files that a simulation never touches")]

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helixflow_engine::gguf::{Segment, split_file};
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_proto::file_names::is_path;
use ring::digest::{Context, SHA256};
use rustix::fs::{Timespec, Timestamps, UTIME_NOW, futimens};

use crate::weights::error::FetchError;
use crate::weights::progress::{FetchStage, ProgressReporter};
use crate::weights::source::is_sha256;

/// Read buffer in bytes: large enough to hide the cost of a system call, small enough for the CPU cache.
const BUFFER_BYTES: usize = 256 * 1024;

/// Count of the links that this process has replaced, which gives each replacement its own temporary name.
static REPLACED_LINKS: AtomicU64 = AtomicU64::new(0);

/// The paths of one model's files in a weights directory.
#[derive(Clone, Debug)]
pub(crate) struct WeightPaths {
    pub(crate) complete: PathBuf,
    pub(crate) partial: PathBuf,
    /// The lock file is never removed: otherwise two processes could lock two files of the same name.
    pub(crate) lock: PathBuf,
    pub(crate) scratch: PathBuf,
    /// The checksum of a byte range, which is only known after its download.
    pub(crate) checksum: PathBuf,
}

impl WeightPaths {
    /// `sha256` must be validated, because file names contain it.
    pub(crate) fn new(dir: &Path, sha256: &str) -> Self {
        let path = |extension: &str| dir.join(format!("{sha256}.{extension}"));
        Self {
            complete: path("gguf"),
            partial: path("part"),
            lock: path("lock"),
            scratch: path("pip"),
            checksum: path("sum"),
        }
    }

    /// Returns the paths of a chunk of a model's file.
    pub(crate) fn chunk(dir: &Path, sha256: &str) -> Self {
        Self { complete: dir.join(format!("{sha256}.chunk")), ..Self::new(dir, sha256) }
    }
}

/// A file in the weights directory.
pub(crate) struct StoredFile {
    pub(crate) path: PathBuf,
    /// The file's name without its extension.
    pub(crate) hash: String,
    pub(crate) size: u64,
    /// The time since the file's last use.
    pub(crate) age: Duration,
}

/// Returns the files in a directory. Locks, checksums, links and files that vanish meanwhile are left out.
pub(crate) fn stored(dir: &Path) -> Result<Vec<StoredFile>, FetchError> {
    let entries = fs::read_dir(dir).map_err(|error| FetchError::file("read", dir, error))?;
    let file = |entry: fs::DirEntry| {
        let path = entry.path();
        let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        let hash = path.file_stem()?.to_str()?.to_owned();
        let age = metadata.modified().ok()?.elapsed().unwrap_or_default();
        let is_marker = path.extension().is_some_and(|extension| extension == "lock" || extension == "sum");
        (!is_marker).then_some(StoredFile { hash, size: metadata.len(), age, path })
    };
    Ok(entries.flatten().filter_map(file).collect())
}

/// Records that a file is used. Where that is not permitted, it only looks older.
pub(crate) fn mark_used(file: &File) {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let _ = futimens(file, &Timestamps { last_access: now, last_modification: now });
}

/// A temporary directory that is removed when this is dropped. Leftovers of a killed process are removed first.
pub(crate) struct ScratchDir {
    root: PathBuf,
    /// Each process uses its own subdirectory, so that a pip that outlives its killed parent cannot write among the
    /// files of the next process.
    pub(crate) path: PathBuf,
}

impl ScratchDir {
    pub(crate) fn create(root: &Path) -> Result<Self, FetchError> {
        remove_dir(root)?;
        let scratch = Self { root: root.to_owned(), path: root.join(std::process::id().to_string()) };
        create_dir(&scratch.path)?;
        Ok(scratch)
    }

    /// Returns the path of the downloaded wheel.
    pub(crate) fn wheel(&self) -> Result<PathBuf, FetchError> {
        let failed = |error| FetchError::file("read", &self.path, error);
        let mut files = RealDisk.list(&self.path).map_err(failed)?.into_iter();
        files
            .find(|path| path.extension().is_some_and(|extension| extension == "whl"))
            .ok_or_else(|| failed(io::Error::new(io::ErrorKind::NotFound, "pip downloaded no wheel")))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = remove_dir(&self.root) {
            tracing::warn!(%error, "temporary directory of a fetch could not be removed");
        }
    }
}

/// Opens a file for reading.
pub(crate) fn open(path: &Path) -> Result<File, FetchError> {
    open_plain(path).map_err(|error| FetchError::file("read", path, error))
}

/// Reads a range of a file, as far as the file is long enough.
pub(crate) fn read(path: &Path, range: Range<u64>) -> Result<Vec<u8>, FetchError> {
    let mut file = open(path)?;
    let mut content = Vec::new();
    let read = file.seek(SeekFrom::Start(range.start));
    let read = read.and_then(|_| file.take(range.end - range.start).read_to_end(&mut content));
    read.map(|_| content).map_err(|error| FetchError::file("read", path, error))
}

/// Returns the files in a folder and in its direct sub-folders, by their paths, with their sizes. Links are followed. Hidden files
/// are left out, and those whose names a model's description cannot contain.
pub(crate) fn list(folder: &Path) -> Result<BTreeMap<String, u64>, FetchError> {
    let names = |folder: &Path| -> io::Result<Vec<String>> {
        let names = fs::read_dir(folder)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter(|name| is_path(name) && !name.starts_with('.')).collect())
    };
    let mut paths = names(folder).map_err(|error| FetchError::file("read", folder, error))?;
    for name in paths.clone() {
        paths.extend(names(&folder.join(&name)).into_iter().flatten().map(|inner| format!("{name}/{inner}")));
    }

    Ok(paths.into_iter().filter_map(|path| Some((path.clone(), size(&folder.join(path))?))).collect())
}

/// Opens a model's file at an offset. A model in several files is read as one.
pub(crate) fn open_model(path: &Path, offset: u64) -> Result<Box<dyn Read>, FetchError> {
    let failed = |error| FetchError::file("read", path, error);
    let Some(segments) = split_file(path)? else {
        let mut file = open(path)?;
        file.seek(SeekFrom::Start(offset)).map_err(failed)?;
        return Ok(Box::new(file));
    };

    let mut skipped = offset;
    let mut whole: Box<dyn Read> = Box::new(io::empty());
    for segment in segments {
        let length = segment.size() as u64;
        let start = skipped.min(length);
        skipped -= start;
        whole = match segment {
            _ if start == length => whole,
            Segment::Bytes(bytes) => {
                let mut bytes = Cursor::new(bytes);
                bytes.set_position(start);
                Box::new(whole.chain(bytes))
            }
            Segment::Part { path, range } => {
                let mut file = open(&path)?;
                file.seek(SeekFrom::Start(range.start as u64 + start)).map_err(failed)?;
                Box::new(whole.chain(file.take(length - start)))
            }
        };
    }

    Ok(whole)
}

/// Returns the size of a model's file, of all parts together if there are several.
pub(crate) fn model_size(path: &Path) -> Result<u64, FetchError> {
    let segments = split_file(path)?;
    let sum = |segments: Vec<Segment>| segments.iter().map(|segment| segment.size() as u64).sum();
    Ok(segments.map_or_else(|| size(path).unwrap_or(0), sum))
}

/// Opens a file for reading, for a caller with errors of its own.
pub(crate) fn open_plain(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// Opens a partial file for reading and writing; truncates it unless `keep` is set.
pub(crate) fn open_partial(path: &Path, keep: bool, disk_space: u64) -> Result<File, FetchError> {
    let opened = OpenOptions::new().create(true).truncate(!keep).read(true).write(true).open(path);
    opened.map_err(|error| FetchError::write(path, disk_space, error))
}

/// Makes `link` a symbolic link to `file`, or replaces it. Within the directory of `file` the link is relative, so that the
/// directory can be moved or mounted elsewhere.
pub(crate) fn link(file: &Path, link: &Path) -> Result<(), FetchError> {
    let inside = file.parent().and_then(|dir| link.strip_prefix(dir).ok());
    let relative = inside.map(|inside| "../".repeat(inside.components().count().saturating_sub(1)));
    let target = relative
        .map_or_else(|| file.to_owned(), |up| Path::new(&up).join(file.file_name().unwrap_or_default()));
    let failed = |error| FetchError::file("link", link, error);

    // Replicas that start together create the same links, from several threads or processes.
    match symlink(&target, link) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => return created.map_err(failed),
    }

    if fs::read_link(link).is_ok_and(|current| current == target) {
        return Ok(());
    }

    let number = REPLACED_LINKS.fetch_add(1, Ordering::Relaxed);
    let temporary = link.with_added_extension(format!("{}-{number}.link", std::process::id()));
    remove(&temporary)?;
    symlink(target, &temporary).and_then(|()| fs::rename(&temporary, link)).map_err(failed)
}

/// Writes a small file, or replaces it.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<(), FetchError> {
    RealDisk.write_durably(path, bytes).map_err(|error| FetchError::write(path, bytes.len() as u64, error))
}

/// Creates a directory and its missing parents.
pub(crate) fn create_dir(path: &Path) -> Result<(), FetchError> {
    fs::create_dir_all(path).map_err(|error| FetchError::file("create", path, error))
}

/// Removes a file if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), FetchError> {
    ignore_missing(fs::remove_file(path)).map_err(|error| FetchError::file("remove", path, error))
}

fn remove_dir(path: &Path) -> Result<(), FetchError> {
    ignore_missing(fs::remove_dir_all(path)).map_err(|error| FetchError::file("remove", path, error))
}

fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Returns the size of a file, or `None` if there is none.
pub(crate) fn size(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|metadata| metadata.len())
}

/// Returns the size of a file, or of all files under a directory. Files that vanish meanwhile count as 0.
pub(crate) fn bytes_under(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_under(&entry.path())).sum(),
        Err(_) => size(path).unwrap_or(0),
    }
}

/// Returns the absolute path, canonical unless the file is one of several, which are found by their names.
pub(crate) fn absolute(path: &Path) -> Result<PathBuf, FetchError> {
    let is_split = split_file(path).is_ok_and(|segments| segments.is_some());
    let absolute = if is_split { std::path::absolute(path) } else { fs::canonicalize(path) };
    absolute.map_err(|error| FetchError::file("find", path, error))
}

/// Passes everything that a reader returns to `process`, block by block.
pub(crate) fn read_blocks(
    reader: impl Read,
    read_error: impl Fn(io::Error) -> FetchError,
    mut process: impl FnMut(&[u8]) -> Result<(), FetchError>,
) -> Result<(), FetchError> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    loop {
        let block = reader.fill_buf().map_err(&read_error)?;
        let length = block.len();
        if length == 0 {
            return Ok(());
        }

        process(block)?;
        reader.consume(length);
    }
}

/// Computes a SHA-256 with `ring`, which also has assembly for processors without instructions for it.
pub(crate) struct Sha256(Context);

impl Sha256 {
    pub(crate) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    /// Returns the hash of these bytes in hexadecimal.
    pub(crate) fn of(bytes: &[u8]) -> String {
        hex::encode(ring::digest::digest(&SHA256, bytes))
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the hash in hexadecimal, and begins a new one.
    pub(crate) fn finish(&mut self) -> String {
        hex::encode(std::mem::replace(self, Self::new()).0.finish())
    }
}

/// Hashes the rest of a file; returns the hasher and the number of bytes.
pub(crate) fn hash(
    file: &File,
    path: &Path,
    reporter: &ProgressReporter,
) -> Result<(Sha256, u64), FetchError> {
    let mut digest = Sha256::new();
    let mut read = 0;
    let read_error = |error| FetchError::file("read", path, error);
    read_blocks(file, read_error, |block| {
        reporter.check_cancelled()?;
        digest.update(block);
        read += block.len() as u64;
        reporter.report(FetchStage::Checking, read);
        Ok(())
    })?;

    Ok((digest, read))
}

/// Returns the path of a complete file or chunk; `None` if this node does not have it.
pub(crate) fn stored_path(dir: &Path, sha256: &str) -> Option<PathBuf> {
    let candidates =
        is_sha256(sha256).then(|| [WeightPaths::chunk(dir, sha256), WeightPaths::new(dir, sha256)])?;
    candidates.into_iter().map(|paths| paths.complete).find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_create_and_replace_the_same_links_at_the_same_time() {
        const REPLICAS: usize = 8;

        let dir = tempfile::tempdir().unwrap();
        let together = std::sync::Barrier::new(REPLICAS);
        let links: Vec<_> = (0..200).map(|number| dir.path().join(number.to_string())).collect();
        for target in ["old", "new"] {
            let replica = || {
                let create = |path: &PathBuf| {
                    together.wait();
                    link(&dir.path().join(target), path).err()
                };
                let errors: Vec<_> = links.iter().filter_map(create).collect();
                assert!(errors.is_empty(), "{errors:?}");
            };
            std::thread::scope(|scope| (0..REPLICAS).for_each(|_| drop(scope.spawn(replica))));
            assert!(links.iter().all(|path| fs::read_link(path).unwrap() == Path::new(target)));
        }

        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), links.len());
    }
}
