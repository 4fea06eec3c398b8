//! A partial download: hashed while it is written, verified, then renamed to its final name.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;

use super::connections::Connections;
use crate::weights::disk::checksums::{ChecksumCache, FileVersion};
use crate::weights::disk::files::{self, Sha256, WeightPaths};
use crate::weights::disk::in_place::grant_read;
use crate::weights::disk::writeback::Writeback;
use crate::weights::error::FetchError;
use crate::weights::progress::{FetchStage, ProgressReporter};

/// The bytes that are copied between two reports of progress.
const COPY_BYTES: u64 = 32 << 20;

/// The parameters of fetching one file, which is a model's file or a chunk of it.
#[derive(Clone)]
pub(crate) struct FetchJob {
    pub(crate) paths: WeightPaths,
    pub(crate) sha256: String,
    /// Whether `sha256` is only a name: the hub has no hashes of byte ranges. Then the checksum is recorded after the download.
    pub(crate) is_range: bool,
    pub(crate) size: u64,
    /// The chunk's offset in the model's file.
    pub(crate) offset: u64,
    /// The size of the model's file.
    pub(crate) model_size: u64,
    /// Peak disk usage of the fetch in bytes, reported when the disk is full.
    pub(crate) disk_space: u64,
    pub(crate) checksums: ChecksumCache,
    /// The group of the engine's user, if that is not the node's.
    pub(crate) reader_group: Option<u32>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) reporter: ProgressReporter,
}

impl FetchJob {
    /// Returns whether this is a chunk and not the whole model file.
    pub(crate) const fn is_chunk(&self) -> bool {
        self.size < self.model_size
    }
}

/// A model's file that is being written.
pub(crate) struct PartialFile<'j> {
    job: &'j FetchJob,
    file: File,
    writeback: Writeback,
    digest: Sha256,
    pub(crate) written: u64,
    /// Whether the content comes from several responses, which may belong to different versions of the file.
    pub(crate) is_resumed: bool,
}

impl<'j> PartialFile<'j> {
    /// Creates an empty partial file. An existing one is truncated.
    pub(crate) fn create(job: &'j FetchJob) -> Result<Self, FetchError> {
        let file = files::open_partial(&job.paths.partial, false, job.disk_space)?;
        Ok(Self {
            job,
            file,
            writeback: Writeback::default(),
            digest: Sha256::new(),
            written: 0,
            is_resumed: false,
        })
    }

    /// Resumes the partial file of an earlier fetch, if it is not too long.
    pub(crate) fn resume(job: &'j FetchJob) -> Result<Self, FetchError> {
        let path = &job.paths.partial;
        if files::size(path).is_none_or(|size| size > job.size) {
            return Self::create(job);
        }

        let file = files::open_partial(path, true, job.disk_space)?;
        let (digest, written) = files::hash(&file, path, &job.reporter)?;
        Ok(Self { job, file, writeback: Writeback::default(), digest, written, is_resumed: written > 0 })
    }

    /// Returns whether the file has its full size.
    pub(crate) fn is_complete(&self) -> bool {
        self.written == self.job.size
    }

    /// Writes the whole file from a reader and finishes it. Removes the partial file if that fails.
    pub(crate) fn write_all_from(
        mut self,
        reader: impl Read,
        stage: FetchStage,
        read_error: impl Fn(io::Error) -> FetchError,
    ) -> Result<PathBuf, FetchError> {
        let path = &self.job.paths.partial;
        let written = files::read_blocks(reader, read_error, |block| self.append(block, stage));
        let result = written.and_then(|()| self.finish());
        if result.is_err() {
            files::remove(path)?;
        }

        result
    }

    /// Copies a file whose checksum is known for this version, and finishes the copy. Removes the partial file if that fails.
    pub(crate) fn copy_verified(
        mut self,
        source: &Path,
        version: &FileVersion,
    ) -> Result<PathBuf, FetchError> {
        let FetchJob { paths, sha256, size, disk_space, reporter, .. } = self.job;
        let copy = move || {
            let file = files::open(source)?;
            while self.written < *size {
                reporter.check_cancelled()?;

                // The kernel copies, or shares the blocks where the file system can.
                let copied = io::copy(&mut (&file).take(COPY_BYTES), &mut self.file)
                    .and_then(|bytes| self.writeback.record(&self.file, bytes).map(|()| bytes));
                match copied.map_err(|error| FetchError::write(&paths.partial, *disk_space, error))? {
                    0 => break,
                    bytes => self.written += bytes,
                }

                reporter.report(FetchStage::Copying, self.written);
            }

            if !self.is_complete() || FileVersion::of(source).as_ref() != Some(version) {
                // Another process that uses the source updates its timestamps, so only a checksum can tell.
                self.digest = files::hash(&files::open(&paths.partial)?, &paths.partial, reporter)?.0;
                return self.finish();
            }

            self.commit(sha256)
        };
        copy().or_else(|error| files::remove(&paths.partial).and(Err(error)))
    }

    /// Verifies size and checksum, syncs the file to disk and renames it to its final name.
    pub(crate) fn finish(mut self) -> Result<PathBuf, FetchError> {
        let FetchJob { paths, sha256, is_range, size, .. } = self.job;
        if !self.is_complete() {
            return Err(FetchError::SizeMismatch { expected: *size, actual: self.written });
        }

        let actual = self.digest.finish();
        if *is_range {
            files::write(&paths.checksum, actual.as_bytes())?;
        } else if actual != *sha256 {
            files::remove(&paths.partial)?;
            return Err(FetchError::HashMismatch { expected: sha256.clone(), actual });
        }

        self.commit(&actual)
    }

    fn commit(&self, sha256: &str) -> Result<PathBuf, FetchError> {
        let FetchJob { paths, disk_space, checksums, .. } = self.job;

        // If this fails, the engine's start tries again and reports the error.
        drop(self.job.reader_group.map(|gid| grant_read(&self.file, gid)));
        self.file.sync_all().map_err(|error| FetchError::write(&paths.partial, *disk_space, error))?;

        let renamed = RealDisk.rename_durably(&paths.partial, &paths.complete);
        renamed.map_err(|error| FetchError::file("rename a download to", &paths.complete, error))?;
        checksums.insert_written(&paths.complete, sha256);
        Ok(paths.complete.clone())
    }

    /// Appends the next bytes of the file.
    pub(crate) fn append(&mut self, bytes: &[u8], stage: FetchStage) -> Result<(), FetchError> {
        let FetchJob { paths, size, disk_space, reporter, .. } = self.job;
        reporter.check_cancelled()?;
        let written = self.written + bytes.len() as u64;
        if written > *size {
            return Err(FetchError::SizeMismatch { expected: *size, actual: written });
        }

        let result =
            self.file.write_all(bytes).and_then(|()| self.writeback.record(&self.file, bytes.len() as u64));
        result.map_err(|error| FetchError::write(&paths.partial, *disk_space, error))?;
        self.digest.update(bytes);
        self.written = written;
        reporter.report(stage, written);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "a test with real files")]

    use std::time::SystemTime;

    use helixflow_model::Bytes;
    use tokio::sync::watch;

    use super::*;
    use crate::weights::disk::writeback::SYNC_BYTES;
    use crate::weights::progress::{FetchProgress, run_on_thread};

    fn job(paths: WeightPaths, sha256: String, size: u64, reporter: ProgressReporter) -> FetchJob {
        FetchJob {
            connections: Default::default(),
            reader_group: Default::default(),
            checksums: ChecksumCache::default(),
            paths,
            sha256,
            is_range: false,
            size,
            offset: 0,
            model_size: size,
            disk_space: size,
            reporter,
        }
    }

    #[tokio::test]
    async fn a_download_is_synced_while_it_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let sha256 = Sha256::of(b"");
        let paths = WeightPaths::new(dir.path(), &sha256);
        let size = 3 * SYNC_BYTES;

        // This device accepts writes and refuses syncs, so each sync shows as an error.
        std::os::unix::fs::symlink("/dev/null", &paths.partial).unwrap();

        let download = move |reporter| async move {
            let job = job(paths, sha256, size, reporter);
            let half = vec![0; SYNC_BYTES as usize / 2];
            let mut partial = PartialFile::create(&job)?;
            Ok::<_, FetchError>([(); 4].map(|()| partial.append(&half, FetchStage::Downloading).is_err()))
        };
        let synced = run_on_thread(&watch::channel(FetchProgress::default()).0, Bytes(size), download).await;
        assert_eq!(synced.unwrap(), [false, true, false, true]);
    }

    #[tokio::test]
    async fn a_source_whose_timestamps_have_changed_is_judged_by_its_checksum() {
        for (content, is_accepted) in [("right", true), ("wrong", false)] {
            let dir = tempfile::tempdir().unwrap();
            let sha256 = Sha256::of(b"right");
            let source = dir.path().join("source");
            let paths = WeightPaths::new(dir.path(), &sha256);
            File::create(&source).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();

            let version = FileVersion::of(&source).unwrap();
            std::fs::write(&source, content).unwrap();

            let copy = move |reporter| async move {
                let job = job(paths, sha256, 5, reporter);
                PartialFile::create(&job)?.copy_verified(&source, &version)
            };
            let copied = run_on_thread(&watch::channel(FetchProgress::default()).0, Bytes(5), copy).await;
            assert_eq!(copied.is_ok(), is_accepted, "{copied:?}");
        }
    }
}
