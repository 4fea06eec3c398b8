//! The files in `/dev/shm` that hold vLLM's host tier. A killed engine would leave them behind, with their memory and their prompts.
//!
//! They are unlinked once the engine has mapped them, after which the kernel frees them at any exit. Until then, a note in the
//! data directory names them for the node's next start.
#![expect(clippy::disallowed_methods, reason = "engines work with real files")]

use std::path::{Path, PathBuf};
use std::{fs, io};

use helixflow_model::Bytes;

const FOLDER: &str = "/dev/shm";
const NOTES: &str = "shared-memory";

/// The shared memory of one engine. Dropping it unlinks the files.
pub(crate) struct SharedMemory {
    /// The file that has the engine's id as its name.
    note: PathBuf,
}

impl SharedMemory {
    /// Checks that the machine has room for a host tier, which the engine would notice only after it has loaded its weights.
    pub(crate) fn reserve(data_dir: &Path, engine_id: &str, size: Bytes) -> io::Result<Self> {
        let space = rustix::fs::statvfs(FOLDER)?;
        let free = Bytes(space.f_bavail.saturating_mul(space.f_frsize));

        // A tmpfs without a limit reports no blocks.
        if free < size && space.f_blocks > 0 {
            return Err(io::Error::other(format!(
                "the KV cache needs {size} in {FOLDER}, which has {free} free: enlarge that file system, or lower kv_cache.host"
            )));
        }

        let memory = Self::of(data_dir, engine_id);
        fs::create_dir_all(data_dir.join(NOTES))?;
        fs::write(&memory.note, "").map(|()| memory)
    }

    /// Returns the shared memory of an engine that may be running already.
    pub(crate) fn of(data_dir: &Path, engine_id: &str) -> Self {
        Self { note: data_dir.join(NOTES).join(engine_id) }
    }

    /// Unlinks the files of the engines that an earlier process was starting, except for those with these ids.
    pub(crate) fn remove_leftovers(data_dir: &Path, spared: &[&str]) {
        for note in files(&data_dir.join(NOTES)) {
            if !spared.iter().any(|engine_id| note.file_name() == *engine_id) {
                drop(Self { note: note.path() });
            }
        }
    }

    /// Unlinks the file of each data-parallel rank.
    pub(crate) fn unlink(&self) {
        let prefix = format!("vllm_offload_{}", self.note.file_name().unwrap_or_default().display());
        for file in
            files(FOLDER.as_ref()).filter(|file| file.file_name().to_string_lossy().starts_with(&prefix))
        {
            if let Some(error) =
                fs::remove_file(file.path()).err().filter(|error| error.kind() != io::ErrorKind::NotFound)
            {
                tracing::warn!(path = %file.path().display(), %error, "cannot remove the shared memory of an engine");
            }
        }
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        self.unlink();
        drop(fs::remove_file(&self.note));
    }
}

fn files(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}
