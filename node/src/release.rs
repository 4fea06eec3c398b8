//! Stops the engines and releases the clock limits that a dead node has left. systemd runs this after each stop, but not for a restart.

use std::path::Path;
use std::sync::Arc;

use helixflow_env::Env;

use crate::attached::{SharedMemory, remove_containers, remove_firewall, stop_engines};
use crate::config::NodeConfig;
use crate::device::{self, DriverProgram, GpuOptions, HardwareGpus, Timeouts};
use crate::error::NodeError;
use crate::run;
use crate::weights::StagingFolder;

/// Releases the clock limits of the node with this configuration, and returns on how many GPUs. `program` is the driver
/// process.
///
/// If no limit is set, no driver is opened. Fails if the node still runs: it releases its limits when it stops.
pub async fn release_clocks(
    config: &NodeConfig,
    env: &Env,
    program: DriverProgram,
) -> Result<usize, NodeError> {
    let folder = &config.data_dir;
    if device::count_limited_gpus(Arc::clone(&env.disk), folder)? == 0 {
        return Ok(0);
    }

    let _lock = run::lock(&config.data_dir, env)?;
    let limited = device::count_limited_gpus(Arc::clone(&env.disk), folder)?;

    let options = GpuOptions { keeps_limits: false, is_read_only: config.read_only_gpus };
    let gpus = HardwareGpus::open(program, Timeouts::DEFAULT, Arc::clone(&env.disk), folder, options).await?;
    match gpus.release().await.into_iter().next() {
        None => Ok(limited),
        Some(active) => Err(active.into()),
    }
}

/// Stops the engines of the node with this data directory, and returns their number. Fails if the node still runs.
pub fn stop_leftover_engines(data_dir: &Path, env: &Env) -> Result<usize, NodeError> {
    if !env.disk.exists(data_dir) {
        return Ok(0);
    }

    let _lock = run::lock(data_dir, env)?;
    let count = stop_engines(data_dir).map_err(NodeError::Engines)?;

    StagingFolder::clear(data_dir, &[]);
    SharedMemory::remove_leftovers(data_dir, &[]);
    remove_firewall(data_dir).map_err(NodeError::Firewall)?;
    Ok(count)
}

/// Removes the containers of the node with this configuration, and returns their number. Fails if the node still runs.
pub fn remove_leftover_containers(config: &NodeConfig, env: &Env) -> Result<usize, NodeError> {
    if config.engines.iter().all(|engine| engine.image.is_none()) {
        return Ok(0);
    }
    let _lock = run::lock(&config.data_dir, env)?;
    remove_containers(&config.engines, &config.data_dir, &[]).map_err(NodeError::Containers)
}
