//! Engines in containers of Docker or Podman.
//!
//! A container is no child of the process that starts it, so it is removed by its label: by its guard, by the node if the guard was
//! killed, and by the node's unit or its next start if both were.

mod mounts;
mod run;
mod runtime;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use helixflow_model::DeviceKind;
use sha2::{Digest, Sha256};

use crate::attached::config::EngineConfig;
use crate::background;
pub(crate) use mounts::model_mounts;
pub(crate) use run::ContainerRun;
pub(crate) use run::INFINIBAND;
pub(crate) use runtime::ContainerRuntime;
pub use runtime::LabelledContainers;

/// Returns the label of a node's containers. Several nodes may share a machine, but not a data directory.
pub(crate) fn node_label(data_dir: &Path) -> String {
    let path = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
    format!("helixflow.node={}", hex::encode(&Sha256::digest(path.as_os_str().as_encoded_bytes())[..8]))
}

/// Returns the CDI devices of the Docker that runs an engine on NVIDIA GPUs. Podman has no other way to pass them, and is not asked.
pub(crate) async fn cdi_devices(config: &EngineConfig, gpus: Option<DeviceKind>) -> BTreeSet<String> {
    match ContainerRuntime::of(config)
        .filter(|runtime| gpus == Some(DeviceKind::Nvidia) && !runtime.is_podman())
    {
        Some(runtime) => background::run(move || runtime.cdi_devices()).await.unwrap_or_default(),
        None => BTreeSet::new(),
    }
}

/// Removes the containers that an earlier run of a node has left, except for those with these labels. Returns their number. Blocks.
pub(crate) fn remove_containers(
    engines: &[EngineConfig],
    data_dir: &Path,
    spared: &[String],
) -> io::Result<usize> {
    let runtimes: BTreeSet<ContainerRuntime> = engines.iter().filter_map(ContainerRuntime::of).collect();
    let remove = |runtime: ContainerRuntime| runtime.with_label(node_label(data_dir)).remove_except(spared);

    // A runtime that fails must not keep the next one from being asked.
    let removed: Vec<_> = runtimes.into_iter().map(remove).collect();
    removed.into_iter().sum()
}
