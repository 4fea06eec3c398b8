//! The file in which a node keeps the faults of its GPUs, so that its restart does not return a broken GPU to service.
//!
//! A reboot resets every GPU, so the faults of an earlier boot are dropped.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_control::GpuHold;
use helixflow_env::Disk;
use helixflow_model::GpuId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const NAME: &str = "gpu-faults.json";
/// The kernel's boot id: random for each boot (`random(4)`), the same in every container.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Returns the id of the machine's present boot, if its kernel has one.
pub fn boot_id(disk: &dyn Disk) -> Option<String> {
    let bytes = disk.read(Path::new(BOOT_ID)).ok()?;
    let id = String::from_utf8(bytes).ok()?.trim().to_owned();
    (!id.is_empty()).then_some(id)
}

#[derive(Default, Serialize, Deserialize)]
struct Contents {
    boot: Option<String>,
    gpus: BTreeMap<GpuId, Vec<GpuHold>>,
    /// Whether the last write has failed.
    #[serde(skip)]
    is_unsaved: bool,
}

/// The stored faults of a node's GPUs.
pub struct HoldFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    contents: Mutex<Contents>,
}

impl HoldFile {
    /// Reads the file in a node's data folder, without changing it. A damaged one must not keep the node from starting.
    pub fn open(disk: Arc<dyn Disk>, folder: &Path) -> Self {
        let path = folder.join(NAME);
        let boot = boot_id(disk.as_ref());

        let parse = |bytes: Vec<u8>| {
            let parsed = serde_json::from_slice::<Contents>(&bytes);
            parsed.inspect_err(|error| tracing::warn!(%error, "{NAME} is damaged; earlier faults of the GPUs are forgotten")).ok()
        };
        let stored = disk.read(&path).ok().and_then(parse).filter(|stored| stored.boot == boot);
        let contents = stored.unwrap_or_else(|| Contents { boot, ..Contents::default() });

        Self { disk, path, contents: Mutex::new(contents) }
    }

    /// Returns the faults of one GPU.
    pub fn holds(&self, gpu: &GpuId) -> Vec<GpuHold> {
        self.contents.lock().gpus.get(gpu).cloned().unwrap_or_default()
    }

    /// Stores the faults of one GPU, if they have changed. With `retries`, a write that has failed is tried again.
    pub(super) fn store(&self, gpu: &GpuId, holds: &[GpuHold], retries: bool) {
        let mut contents = self.contents.lock();
        let is_changed = contents.gpus.get(gpu).map_or(&[][..], Vec::as_slice) != holds;
        if !(is_changed || (retries && contents.is_unsaved)) {
            return;
        }

        contents.gpus.insert(gpu.clone(), holds.to_vec());
        let bytes = serde_json::to_vec(&*contents).unwrap_or_default();
        let written = self.disk.write_durably(&self.path, &bytes);

        if let Err(error) = &written
            && !contents.is_unsaved
        {
            tracing::warn!(%error, "cannot store the faults of the GPUs, so a restart would forget them; check the disk");
        }
        contents.is_unsaved = written.is_err();
    }
}

#[cfg(test)]
mod tests {
    use helixflow_control::{GpuControl, GpuInput};
    use helixflow_env::disk::MemoryDisk;
    use helixflow_model::{ClockControl, FaultEvent, GpuLimits, GpuReading};

    use super::*;

    fn boot(disk: &dyn Disk, id: &str) {
        disk.create_dir_all(Path::new(BOOT_ID).parent().unwrap()).unwrap();
        disk.write_durably(Path::new(BOOT_ID), id.as_bytes()).unwrap();
    }

    #[test]
    fn a_fault_outlasts_a_restart_but_not_a_reboot_or_a_damaged_file() {
        let mut control = GpuControl::new(GpuLimits::default(), ClockControl::MonitorOnly);
        let reading = GpuReading { faults: vec![FaultEvent { code: 79, count: 1 }], ..GpuReading::default() };
        control.step(&GpuInput { reading: Some(reading), ..GpuInput::default() });
        assert_eq!(control.holds().len(), 1);

        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let gpu = GpuId::new("GPU-0").unwrap();
        let open = || HoldFile::open(Arc::clone(&disk), Path::new("/"));

        boot(disk.as_ref(), "first");
        open().store(&gpu, control.holds(), false);
        assert_eq!(open().holds(&gpu), control.holds());

        boot(disk.as_ref(), "second");
        assert_eq!(open().holds(&gpu), []);

        disk.write_durably(&Path::new("/").join(NAME), b"{").unwrap();
        assert_eq!(open().holds(&gpu), []);
    }
}
