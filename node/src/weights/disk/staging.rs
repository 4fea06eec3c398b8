//! Folders of verified copies for a running engine. A container sees only what was mounted at its start, and an engine reads an adapter
//! again at any time, so the originals, which may be evicted or overwritten, will not do.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use helixflow_model::FolderFile;

use super::files::{self, Sha256};
use super::in_place::grant_read;
use super::writeback::Writeback;
use crate::weights::error::FetchError;

const ROOT: &str = "adapters";

/// A folder that the engine's user can read. Dropping it deletes it.
pub(crate) struct StagingFolder {
    pub(crate) path: PathBuf,
    group: Option<u32>,
}

impl StagingFolder {
    /// Deletes the folders of an earlier process, except for those with these names.
    pub(crate) fn clear(data_dir: &Path, spared: &[&str]) {
        for entry in fs::read_dir(data_dir.join(ROOT)).into_iter().flatten().flatten() {
            if !spared.iter().any(|name| entry.file_name() == *name) {
                drop(fs::remove_dir_all(entry.path()));
            }
        }
    }

    /// Returns the folder that an earlier process has created for an engine.
    pub(crate) fn reopen(data_dir: &Path, name: &str, group: Option<u32>) -> Self {
        let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
        Self { path: data_dir.join(ROOT).join(name), group }
    }

    pub(crate) fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Returns the folders within this one. Call it only for those that nothing else owns.
    pub(crate) fn children(&self) -> Vec<Self> {
        let entries = fs::read_dir(&self.path).into_iter().flatten().flatten();
        entries.map(|entry| Self { path: entry.path(), group: self.group }).collect()
    }

    /// Creates the folder of one engine.
    pub(crate) fn create(data_dir: &Path, name: &str, group: Option<u32>) -> io::Result<Self> {
        let root = data_dir.canonicalize()?.join(ROOT);
        create_readable(&root, group)?;
        create_readable(&root.join(name), group).map(|()| Self { path: root.join(name), group })
    }

    /// Copies files into a new folder within this one, and checks their hashes. Blocks.
    pub(crate) fn stage(
        &self,
        name: &str,
        source: &Path,
        manifest: &[FolderFile],
    ) -> Result<Self, FetchError> {
        let folder = Self { path: self.path.join(name), group: self.group };
        create_readable(&folder.path, self.group)
            .map_err(|error| FetchError::file("create", &folder.path, error))?;
        for FolderFile { path, size, sha256 } in manifest {
            let from = source.join(path);
            let to = folder.path.join(path);
            let mut copy = files::open_partial(&to, false, size.0)?;

            let mut digest = Sha256::new();
            let mut writeback = Writeback::default();
            let unwritable = |error| FetchError::write(&to, size.0, error);
            files::read_blocks(
                files::open(&from)?,
                |error| FetchError::file("read", &from, error),
                |block| {
                    digest.update(block);
                    copy.write_all(block).map_err(unwritable)?;
                    writeback.record(&copy, block.len() as u64).map_err(unwritable)
                },
            )?;

            if digest.finish() != *sha256 {
                return Err(FetchError::FolderChanged { path: from });
            }

            self.group.map_or(Ok(()), |gid| grant_read(&copy, gid)).map_err(unwritable)?;
        }

        Ok(folder)
    }
}

impl Drop for StagingFolder {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.path));
    }
}

fn create_readable(path: &Path, group: Option<u32>) -> io::Result<()> {
    DirBuilder::new().recursive(true).create(path)?;
    chown(path, None, group)?;
    fs::set_permissions(path, Permissions::from_mode(0o750))
}
