//! The hwmon sensors of one card. Their numbers differ between cards, so they are found by their labels.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_model::SensorValue;

use super::sysfs;

/// The hwmon folder of one card, and the file prefix of each label: `junction` may be `temp2`.
pub(super) struct Hwmon {
    folder: PathBuf,
    prefixes: BTreeMap<String, String>,
}

impl Hwmon {
    /// Opens the sensors of the card with this device folder; `None` if it has none.
    pub(super) fn open(device: &Path) -> Option<Self> {
        let folders = RealDisk.list(&device.join("hwmon")).ok()?;
        let folder = folders
            .into_iter()
            .find(|folder| sysfs::read_text(&folder.join("name")).is_ok_and(|name| name == "amdgpu"))?;

        let files = RealDisk.list(&folder).ok()?;
        let prefixes = files.iter().filter_map(|file| {
            let prefix = file.file_name()?.to_str()?.strip_suffix("_label")?;
            Some((sysfs::read_text(file).ok()?, prefix.to_owned()))
        });
        Some(Self { prefixes: prefixes.collect(), folder })
    }

    /// Returns the path of a file.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Reads a file, in the unit that the kernel documents.
    pub(super) fn read(&self, name: &str) -> SensorValue<i64> {
        sysfs::read_number(&self.file(name))
    }

    /// Reads an attribute of the sensor with this label, for instance `input` or `crit`.
    pub(super) fn read_labelled(&self, label: &str, attribute: &str) -> SensorValue<i64> {
        self.prefixes
            .get(label)
            .map_or(SensorValue::Unsupported, |prefix| self.read(&format!("{prefix}_{attribute}")))
    }

    /// Returns whether these are the sensors of graphics that are part of a processor: the driver gives those neither a
    /// critical temperature nor a power cap (`hwmon_attributes_visible` of the kernel).
    pub(super) fn is_integrated(&self) -> bool {
        let limits = self.prefixes.values().map(|prefix| format!("{prefix}_crit"));
        !limits.chain(["power1_cap".to_owned()]).any(|name| RealDisk.exists(&self.file(&name)))
    }

    /// Returns whether there is a sensor with this label.
    pub(super) fn has(&self, label: &str) -> bool {
        self.prefixes.contains_key(label)
    }
}
