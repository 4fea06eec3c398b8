//! The checks of shared memory, of the disk, and of the engines' access to weights.

use std::path::Path;

use helixflow_model::Bytes;
use rustix::fs::{Access, statvfs};

use super::{EngineView, MachineReport};
use crate::config::NodeConfig;
use crate::weights::FetchSettings;

const SHARED_MEMORY: &str = "/dev/shm";
/// The shared memory that the workers of a tensor-parallel engine need. A container has 64 MiB by default.
const MIN_SHARED_MEMORY: Bytes = Bytes(1 << 30);
/// The free space below which hardly a large model fits.
const MIN_DISK: Bytes = Bytes(100 << 30);

fn free_space(path: &Path) -> Option<Bytes> {
    let disk = path.ancestors().find_map(|folder| statvfs(folder).ok())?;
    Some(Bytes(disk.f_bavail.saturating_mul(disk.f_frsize)))
}

pub(super) fn check_shared_memory(view: &EngineView<'_>, report: &mut MachineReport) {
    let path = Path::new(SHARED_MEMORY);
    match (view.access(path, Access::WRITE_OK), free_space(path).unwrap_or_default()) {
        (Err(error), _) => report.problems.push(format!(
            "shared memory: {} cannot write to {SHARED_MEMORY}: {error}; mount it with mode=1777",
            view.who()
        )),
        (_, free) if free < MIN_SHARED_MEMORY => report.warnings.push(format!(
            "shared memory: only {free} is free, too little for several GPUs: enlarge {SHARED_MEMORY}"
        )),
        (_, free) => report.passed.push(format!("shared memory: {free} free")),
    }
}

pub(super) fn check_disk(config: &NodeConfig, report: &mut MachineReport) {
    let folder = config.weights_dir();
    let Some(free) = std::path::absolute(&folder).ok().and_then(|folder| free_space(&folder)) else { return };
    if free < MIN_DISK {
        report.warnings.push(format!(
            "disk: only {free} is free for {}: for large models, set weights_dir to a larger disk",
            folder.display()
        ));
    } else {
        report.passed.push(format!("disk: {free} free for {}", folder.display()));
    }
}

/// The node itself opens its two directories to the engines' user, but none above them.
pub(super) fn check_readable(
    config: &NodeConfig,
    settings: &FetchSettings,
    view: &EngineView<'_>,
    report: &mut MachineReport,
) {
    let absolute =
        |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_default();
    let data_dir = absolute(&config.data_dir);

    let weights_dir = absolute(&config.weights_dir());
    let is_closed = |folder: &&Path| folder.exists() && view.access(folder, Access::EXEC_OK).is_err();
    let above = weights_dir.ancestors().skip(1).filter(|folder| !folder.starts_with(&data_dir));
    match above.chain(data_dir.ancestors().skip(1)).filter(is_closed).min() {
        Some(folder) => report.problems.push(format!(
            "weights: {} cannot enter {}: allow that with `chmod o+x`, or use another directory",
            view.who(),
            folder.display()
        )),
        None => report.passed.push(format!("weights: {} can read them", view.who())),
    }

    if let Some(cache) = settings.hub_cache.as_deref().filter(|cache| cache.exists()).filter(is_closed) {
        report.warnings.push(format!(
            "weights: {} cannot read {}, whose models the node uses in place: move that cache away",
            view.who(),
            cache.display()
        ));
    }
}
