//! The clock journal: a write-ahead record of the clock locks and power limits that this node has set. Each is recorded
//! before it is set and removed after it is released.
//!
//! So the next start, or the command that a systemd unit runs after a stop, knows what a killed process left set. The
//! driver cannot tell: it has no call that reads a clock lock.
//!
//! Clock locks and power limits do not survive a reboot. Entries from before a reboot are dropped: whatever is set now
//! was set by another program.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_actors::boot_id;
use helixflow_env::Disk;
use helixflow_model::{GpuId, MilliWatts};
use serde::{Deserialize, Serialize};

/// The version of the file format. A file of another version is refused.
const FORMAT: u32 = 1;
/// The file's name in the node's data folder.
const NAME: &str = "clocks.json";

/// A setting of one GPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Setting {
    /// The clock is locked. An earlier lock cannot be read, so releasing this one leaves the clock unlocked.
    LockedClock,
    /// The power limit is changed.
    PowerLimit {
        /// The limit from before the change.
        #[serde(rename = "before")]
        original: MilliWatts,
        /// The limit that this node has set, and the one that it was about to set when this was written. Any other
        /// value was set by another program.
        #[serde(rename = "ours")]
        applied: Vec<MilliWatts>,
    },
}

impl Setting {
    /// Returns instructions for an operator to release it.
    pub(super) fn manual_release(&self, gpu: &GpuId) -> String {
        match self {
            Self::LockedClock => format!("reset its clock lock by hand (`nvidia-smi -rgc -i {gpu}`)"),
            Self::PowerLimit { original, .. } => {
                let watts = original.0 / 1000;
                format!(
                    "restore its power limit of {watts} W by hand (`nvidia-smi -i {gpu} -pl {watts}`; for an AMD GPU write the \
                     file `power1_cap`, in microwatts)"
                )
            }
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    format: u32,
    /// The boot in which the settings were made; absent if the kernel has no boot id, and in files of earlier builds.
    #[serde(rename = "boot", default, skip_serializing_if = "Option::is_none")]
    boot_id: Option<String>,
    #[serde(rename = "boards")]
    gpus: BTreeMap<GpuId, Setting>,
}

/// Why the journal cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The disk failed.
    #[error("cannot {action} {path}; check the disk's space and the folder's permissions")]
    Disk {
        /// `read` or `write`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The disk's error.
        source: io::Error,
    },
    /// The file is damaged or has another format.
    #[error(
        "{path} is damaged or has an unsupported format; reset clock locks by hand (`nvidia-smi -rgc`), restore lowered power \
         limits (`nvidia-smi -pl`, for AMD GPUs the file `power1_cap`), then delete the file"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The settings that were made since the machine's last boot.
#[derive(Debug)]
pub(super) struct Journal {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    boot_id: Option<String>,
    gpus: BTreeMap<GpuId, Setting>,
    /// How many entries of the file are from before the last boot.
    expired: usize,
}

impl Journal {
    /// Reads the journal in the node's data folder, without changing it. If there is no file, nothing is set.
    pub(super) fn open(disk: Arc<dyn Disk>, folder: &Path) -> Result<Self, JournalError> {
        let path = folder.join(NAME);
        let boot_id = boot_id(disk.as_ref());
        let file = match disk.read(&path) {
            Ok(bytes) => {
                parse(&bytes).map_err(|source| JournalError::Damaged { path: path.clone(), source })?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => File::default(),
            Err(source) => return Err(JournalError::Disk { action: "read", path, source }),
        };

        let is_expired = boot_id.is_some() && file.boot_id.is_some() && file.boot_id != boot_id;
        let (expired, gpus) = if is_expired { (file.gpus.len(), BTreeMap::new()) } else { (0, file.gpus) };
        Ok(Self { disk, path, boot_id, gpus, expired })
    }

    /// Removes entries from before the last boot from the file.
    pub(super) fn remove_expired(&mut self) {
        let expired = std::mem::take(&mut self.expired);
        if expired == 0 {
            return;
        }

        tracing::info!(gpus = expired, "clock limits from before the last reboot are no longer set");
        if let Err(error) = self.write(self.gpus.clone()) {
            tracing::warn!(%error, "expired entries could not be removed from the clock journal; they are ignored");
        }
    }

    /// Returns the file's path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the GPUs with a setting.
    pub(super) fn gpus(&self) -> Vec<GpuId> {
        self.gpus.keys().cloned().collect()
    }

    /// Returns a GPU's setting.
    pub(super) fn setting(&self, gpu: &GpuId) -> Option<Setting> {
        self.gpus.get(gpu).cloned()
    }

    /// Records a setting that is about to be made; durable on return. Blocks for about one disk flush, which is
    /// acceptable since clocks change seldom.
    pub(super) fn record(&mut self, gpu: &GpuId, setting: Setting) -> Result<(), JournalError> {
        if self.gpus.get(gpu) == Some(&setting) {
            return Ok(());
        }
        let mut gpus = self.gpus.clone();
        gpus.insert(gpu.clone(), setting);
        self.write(gpus)
    }

    /// Removes a GPU's setting.
    pub(super) fn clear(&mut self, gpu: &GpuId) -> Result<(), JournalError> {
        let mut gpus = self.gpus.clone();
        if gpus.remove(gpu).is_none() {
            return Ok(());
        }
        self.write(gpus)
    }

    fn write(&mut self, gpus: BTreeMap<GpuId, Setting>) -> Result<(), JournalError> {
        let failed = |source| JournalError::Disk { action: "write", path: self.path.clone(), source };
        let file = File { format: FORMAT, boot_id: self.boot_id.clone(), gpus };
        let bytes = serde_json::to_vec_pretty(&file).map_err(|error| failed(error.into()))?;
        self.disk.write_durably(&self.path, &bytes).map_err(failed)?;
        self.gpus = file.gpus;
        Ok(())
    }
}

fn parse(bytes: &[u8]) -> Result<File, Box<dyn std::error::Error + Send + Sync>> {
    let file: File = serde_json::from_slice(bytes)?;
    if file.format != FORMAT {
        return Err(format!("it has format {}, but this build reads format {FORMAT}", file.format).into());
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use helixflow_env::disk::MemoryDisk;

    use super::*;

    const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

    fn open(disk: &Arc<dyn Disk>) -> Result<Journal, JournalError> {
        Journal::open(Arc::clone(disk), Path::new("/node"))
    }

    fn disk() -> Arc<dyn Disk> {
        let disk = MemoryDisk::default();
        disk.create_dir_all(Path::new("/node")).expect("a folder");
        Arc::new(disk)
    }

    #[test]
    fn a_setting_is_known_to_the_next_start_until_it_is_cleared() {
        let disk = disk();
        let gpu = GpuId::new("GPU-1").expect("a valid id");
        let setting =
            Setting::PowerLimit { original: MilliWatts(700_000), applied: vec![MilliWatts(500_000)] };
        open(&disk).expect("an empty journal").record(&gpu, setting.clone()).expect("a write");
        let mut next = open(&disk).expect("the same journal");
        assert_eq!((next.gpus(), next.setting(&gpu)), (vec![gpu.clone()], Some(setting)));

        next.clear(&gpu).expect("a write");
        assert_eq!(open(&disk).expect("an empty journal").gpus(), []);
    }

    #[test]
    fn the_file_keeps_its_format() {
        let disk = disk();
        let gpu = GpuId::new("GPU-1").expect("a valid id");
        boot_as(&disk, "one\n");
        let setting = Setting::PowerLimit { original: MilliWatts(7), applied: vec![MilliWatts(5)] };
        open(&disk).expect("an empty journal").record(&gpu, setting).expect("a write");

        let file = disk.read(Path::new("/node/clocks.json")).expect("a file");
        let file: serde_json::Value = serde_json::from_slice(&file).expect("JSON");
        let gpus = serde_json::json!({ "GPU-1": { "power-limit": { "before": 7, "ours": [5] } } });
        assert_eq!(file, serde_json::json!({ "format": 1, "boot": "one", "boards": gpus }));
    }

    /// Gives the machine another boot id, as a reboot does.
    fn boot_as(disk: &Arc<dyn Disk>, id: &str) {
        disk.create_dir_all(Path::new("/proc/sys/kernel/random")).expect("a folder");
        disk.write_durably(Path::new(BOOT_ID), id.as_bytes()).expect("a write");
    }

    /// Returns a disk on which a node has recorded a clock lock in this boot.
    fn locked_in(boot_id: &str) -> Arc<dyn Disk> {
        let disk = disk();
        boot_as(&disk, boot_id);
        let gpu = GpuId::new("GPU-1").expect("a valid id");
        open(&disk).expect("an empty journal").record(&gpu, Setting::LockedClock).expect("a write");
        disk
    }

    #[test]
    fn settings_from_before_a_reboot_are_ignored_and_removed_by_the_next_start() {
        let disk = locked_in("one\n");
        assert_eq!(open(&disk).expect("the same boot").gpus().len(), 1);

        boot_as(&disk, "two\n");
        let file = || disk.read(Path::new("/node/clocks.json")).expect("a file");
        let before = file();
        let mut journal = open(&disk).expect("another boot");
        assert_eq!((journal.gpus(), file()), (vec![], before), "opening changes nothing");

        journal.remove_expired();
        boot_as(&disk, "one\n");
        assert_eq!(open(&disk).expect("an empty journal").gpus(), [], "the file has no entry any more");
    }

    #[test]
    fn settings_are_kept_if_either_boot_has_no_id() {
        for (earlier, now) in [("one", ""), ("", "two"), ("", "")] {
            let disk = locked_in(earlier);
            boot_as(&disk, now);
            let mut journal = open(&disk).expect("a journal");
            journal.remove_expired();
            assert_eq!(journal.gpus().len(), 1, "{earlier:?}, then {now:?}");
        }
    }

    #[test]
    fn a_damaged_journal_gives_an_error_with_the_next_steps() {
        let disk = disk();
        for text in ["{", r#"{"format": 2, "boards": {}}"#, r#"{"format": 1}"#] {
            disk.write_durably(Path::new("/node/clocks.json"), text.as_bytes()).expect("a write");
            let error = open(&disk).expect_err(text).to_string();
            for step in ["nvidia-smi -rgc", "nvidia-smi -pl", "clocks.json"] {
                assert!(error.contains(step), "{error}");
            }
        }
    }
}
