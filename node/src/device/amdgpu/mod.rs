//! AMD GPUs through the sysfs files of the amdgpu driver: `class/drm`, and hwmon below it.
//!
//! The files are described in the kernel's documents "GPU sysfs interfaces" (amdgpu) and "hwmon sysfs interface".
//! Compute partitions are listed by the kernel's compute driver (amdkfd).
//!
//! Integrated GPUs are ignored: they have no limits of their own, and their power and heat are those of the CPU.

mod card;
mod gpu_metrics;
mod hwmon;
mod partitions;
mod sysfs;

use std::path::{Path, PathBuf};

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;

use super::driver::{Driver, Enumeration, Probe};
use card::Card;
use hwmon::Hwmon;

/// AMD's PCI vendor id.
const VENDOR_ID: &str = "0x1002";

/// Lists the driver's cards. `root` is `/sys`, or a test's own directory.
pub(super) fn open(root: &Path) -> Enumeration {
    let Ok(entries) = RealDisk.list(&root.join("class/drm")) else {
        let absent = Some("no AMD driver: the kernel lists no graphics devices".to_owned());
        return Enumeration { absent, ..Enumeration::default() };
    };

    // `card0` is a card, `card0-DP-1` one of its connectors.
    let is_card = |name: &str| name.strip_prefix("card").is_some_and(|rest| rest.parse::<u32>().is_ok());
    let is_amd_card = |entry: &PathBuf| {
        entry.file_name().and_then(|name| name.to_str()).is_some_and(is_card)
            && sysfs::read_text(&entry.join("device/vendor")).is_ok_and(|id| id == VENDOR_ID)
    };

    let is_integrated =
        |entry: &PathBuf| Hwmon::open(&entry.join("device")).is_some_and(|hwmon| hwmon.is_integrated());
    let (integrated, cards): (Vec<_>, Vec<_>) =
        entries.into_iter().filter(is_amd_card).partition(is_integrated);
    let absent =
        (cards.is_empty() && !integrated.is_empty()).then(|| "integrated AMD GPUs are not used".to_owned());
    Enumeration { gpus: cards.iter().map(|card| probe(card, root.to_owned())).collect(), absent }
}

fn probe(entry: &Path, root: PathBuf) -> Probe<Box<dyn Driver>> {
    let device = entry.join("device");
    let open = move || match Card::open(&device, &root) {
        Ok(card) => Ok(Box::new(card) as Box<dyn Driver>),
        Err(error) => Err(format!("cannot be read: {error}")),
    };
    Probe { name: format!("the AMD card {}", entry.display()), open: Box::new(open) }
}
